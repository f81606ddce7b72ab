//! Bazel 9 with the action cache of a cluster, over gRPC and HTTP.
//!
//! Protects: a clean machine gets every result that another machine has stored, through any node;
//! the counts on the Builds page match Bazel's; and killing a node does not fail a build.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    faults::rig::namespace::loopback_only,
    harness::{
        fleet::{Fleet, Options},
        process::Process,
        round_robin::{RoundRobin, listed_builds},
        tools::require,
        wait::until,
    },
    workloads::bazel::{self, Version},
};

const TIMEOUT: Duration = Duration::from_secs(900);
const BUILD_TIMEOUT: Duration = Duration::from_secs(240);

/// The numbers of small generated files and of compiled objects.
const FILES: usize = 200;
const OBJECTS: usize = 40;

/// A machine with Bazel that has not built yet.
struct Builder<'a> {
    trial: &'a Trial,
    bazel: PathBuf,
    project: PathBuf,
    name: &'static str,
}

fn write_project(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir)?;
    fs::write(dir.join("MODULE.bazel"), "")?;
    fs::write(dir.join("seed"), "seed\n")?;
    for number in 0..OBJECTS {
        let text = format!("int part{number}(void) {{ return {number}; }}\n");
        fs::write(dir.join(format!("part{number}.c")), text)?;
    }
    let build = format!(
        r#"
[genrule(
    name = "file%d" % i,
    srcs = ["seed"],
    outs = ["file%d.txt" % i],
    cmd = "(cat $(SRCS); echo %d) > $@" % i,
) for i in range({FILES})]

# Not cc_library, whose rules Bazel fetches from the internet.
[genrule(
    name = "object%d" % i,
    srcs = ["part%d.c" % i],
    outs = ["part%d.o" % i],
    cmd = "cc -c -o $@ $(SRCS)",
) for i in range({OBJECTS})]
"#
    );
    fs::write(dir.join("BUILD"), build)?;
    Ok(())
}

impl Builder<'_> {
    /// Starts a build of all targets with this remote cache.
    fn begin(&self, cache: &str) -> Result<Process> {
        let home = self.trial.dir().join(self.name);
        fs::create_dir_all(&home)?;
        let mut command = Command::new(&self.bazel);
        command
            .current_dir(&self.project)
            .env("HOME", &home)
            .args([
                "--max_idle_secs=5",
                "build",
                "//...",
                "--curses=no",
                "--remote_local_fallback",
            ])
            .args(["--spawn_strategy=local", "--symlink_prefix=/"])
            .arg(format!("--remote_cache={cache}"));
        Process::spawn(self.trial, self.name, command, &home.with_extension("log"))
    }

    /// Waits for the end of a build. Returns the number of results that came from the cache.
    fn end(&self, mut build: Process) -> Result<usize> {
        let status = build.wait(BUILD_TIMEOUT)?;
        ensure!(status.success(), "bazel: {status}\n{}", build.tail());
        // INFO: 241 processes: 240 remote cache hit, 1 internal.
        let output = build.output();
        let summary = output.lines().find(|line| line.contains(" processes: "));
        let summary = summary.with_context(|| format!("no summary in {output}"))?;
        self.trial.step(format!("{}: {summary}", self.name));
        let hits = summary.split([',', ':']).find_map(|part| {
            let count = part.strip_suffix(" remote cache hit")?;
            count.trim().parse().ok()
        });
        Ok(hits.unwrap_or(0))
    }
}

#[test]
fn every_machine_gets_the_results_of_the_others_while_nodes_are_killed() {
    Trial::run("bazel", TIMEOUT, |trial| {
        require("cc", "gcc libc6-dev")?;
        let bazel = bazel::install(trial, Version::Nine)?.join("bazel");
        let _network = loopback_only()?;
        let project = trial.dir().join("project");
        write_project(&project)?;
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let balancer = RoundRobin::start(&fleet)?;
        let http = fleet.urls();
        let grpc = |node: usize| http[node].replacen("http", "grpc", 1);
        let builder = |name| Builder {
            trial,
            bazel: bazel.clone(),
            project: project.clone(),
            name,
        };
        let all = FILES + OBJECTS;
        let mut counts = Vec::new();
        for (name, expected) in [("first", 0), ("balanced", all)] {
            let machine = builder(name);
            let hits = machine.end(machine.begin(&balancer.url.replacen("http", "grpc", 1))?)?;
            ensure!(hits == expected, "{name} had {hits} hits");
            counts.insert(0, [hits, all - hits, all - hits].map(|count| count as u64));
        }
        let listed = listed_builds(&fleet)?;
        ensure!(listed == counts, "the Builds page has {listed:?}");

        fleet.kill(0);
        let second = builder("second");
        let hits = second.end(second.begin(&grpc(1))?)?;
        ensure!(hits >= all, "{hits} of {all} results were found by gRPC");
        fleet.start_node(0)?;

        let third = builder("third");
        let build = third.begin(&http[2])?;
        until("the build to run actions", BUILD_TIMEOUT, || {
            Ok(build.output().contains("Analyzed").then_some(()))
        })?;
        fleet.kill(1);
        let hits = third.end(build)?;
        ensure!(hits > 0, "nothing was found by HTTP");
        Ok(())
    });
}
