//! Protects: the Builds page counts what the client's own summary counts, also behind a balancer
//! that sends each request to the next node.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        process::run,
        round_robin::{RoundRobin, listed_builds},
        support::ensure_contains,
        tools::require,
        wait::eventually,
    },
    workloads::buildstream::{BuildStream, Machine, Project, Release, Remotes, SourceKind},
};

const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn the_builds_page_matches_the_counts_of_buildstream_and_ccache() {
    Trial::run("build-counts", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, Options::plain())?;
        let balancer = RoundRobin::start(&fleet)?;
        let mut expected = build_with_buildstream(trial, &balancer.url)?;
        ensure_contains(&fleet.get(0, "/ui/builds")?.1, "BuildStream: ")?;
        ensure_contains(&fleet.get(0, "/ui/")?.1, "BuildStream: ")?;
        // There are three hits and three misses. A miss counts twice if its two keys reach two nodes.
        fleet.wait_status(0, "the hit rate of elements", |status| {
            status["last_hour"]["hits"] == 3
                && matches!(status["last_hour"]["lookups"].as_u64(), Some(6..=9))
        })?;
        expected.insert(0, compile_with_ccache(trial, &balancer.url)?);
        eventually("the clients' counts", STEP_TIMEOUT, || {
            let listed = listed_builds(&fleet)?;
            ensure!(listed == expected, "{listed:?}, not {expected:?}");
            Ok(())
        })
    });
}

/// Builds twice, and returns the hits, misses and pushes of each run, newest first.
fn build_with_buildstream(trial: &Trial, url: &str) -> Result<Vec<[u64; 3]>> {
    let bst = BuildStream::install(trial, Release::Two)?;
    let project = Project::for_trial(trial, SourceKind::Local, 6_900)?;
    let mut counts = Vec::new();
    for (name, words) in [
        (
            "first",
            &["--no-strict", "build", "--deps", "all", "app.bst"][..],
        ),
        ("second", &["build", "--deps", "all", "app.bst"]),
    ] {
        let machine = Machine::new(trial, &bst, name, &Remotes::everything(url))?;
        let queues = machine.bst(&project, words)?;
        let [pulled, missed] = queues.counts("Pull")?;
        let [pushed, _] = queues.counts("Push")?;
        counts.insert(0, [pulled, missed, pushed]);
    }
    ensure!(counts == [[3, 0, 0], [0, 3, 3]], "{counts:?}");
    Ok(counts)
}

/// Compiles a file three times, and returns ccache's own counts of remote reads and writes.
fn compile_with_ccache(trial: &Trial, url: &str) -> Result<[u64; 3]> {
    let dir = trial.dir().join("ccache");
    fs::create_dir(&dir)?;
    fs::write(dir.join("main.c"), "int main(void) { return 0; }\n")?;
    require("ccache", "ccache")?;
    let mut shell = Command::new("sh");
    let script = "for _ in 1 2 3; do ccache cc -c main.c; done; ccache --print-stats";
    shell.args(["-ec", script]).current_dir(&dir);
    shell.env("CCACHE_DIR", &dir).env("CCACHE_REMOTE_ONLY", "1");
    shell.env(
        "CCACHE_REMOTE_STORAGE",
        format!("{url}/kv/ccache|connect-timeout=10000"),
    );
    let printed = run(trial, "ccache", shell, &dir.join("log"), STEP_TIMEOUT)?;
    let count = |name: &str| -> Result<u64> {
        let start = format!("remote_storage_{name}\t");
        let line = printed.lines().find_map(|line| line.strip_prefix(&start));
        Ok(line.with_context(|| format!("no {start}"))?.parse()?)
    };
    let counts = [count("read_hit")?, count("read_miss")?, count("write")?];
    ensure!(!counts.contains(&0), "{printed}");
    Ok(counts)
}
