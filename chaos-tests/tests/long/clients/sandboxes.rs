//! Sandboxes of BuildStream 2 in which compilers use the action cache of a cluster, as `recc` does.
//!
//! Protects: with the configuration that `weir client-config` prints, a result from the sandbox of
//! one machine is a hit in the sandbox of another, through a different node.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        process::run,
        program,
        tools::require,
    },
    workloads::buildstream::{BuildStream, Machine, Project, Release, Remotes, SourceKind},
};

/// Timeout of a trial, which runs `bst` four times.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// An element that stores the output of a command whose output differs on every run.
const ELEMENT: &str = "kind: manual
build-depends:
- base.bst
sandbox:
  remote-apis-socket:
    path: /tmp/cache.sock
    action-cache-enable-update: true
variables:
  strip-binaries: ''
config:
  install-commands:
  - mkdir -p '%{install-root}'
  - chaos cached unix:/tmp/cache.sock /input '%{install-root}/out' cat /proc/sys/kernel/random/uuid
";

/// Copies a program and its libraries into the root directory of a sandbox.
fn stage(trial: &Trial, program: &Path, root: &Path) -> Result<()> {
    let name = program
        .file_name()
        .context("the program has no file name")?;
    fs::copy(program, root.join("bin").join(name))?;
    let mut ldd = Command::new(require("ldd", "libc-bin")?);
    ldd.arg(program);
    let listed = run(
        trial,
        "ldd",
        ldd,
        &trial.dir().join("ldd.log"),
        STEP_TIMEOUT,
    )?;
    let libraries = listed
        .split_whitespace()
        .filter(|word| word.starts_with('/'));
    // The loader needs its cache to find a library outside its default directories.
    for file in libraries.chain(["/etc/ld.so.cache"]) {
        let to = root.join(&file[1..]);
        fs::create_dir_all(to.parent().context("the file has no directory")?)?;
        fs::copy(file, to)?;
    }
    Ok(())
}

/// Returns the sandbox section that `weir client-config` prints, uncommented.
fn config(fleet: &Fleet, node: usize) -> Result<String> {
    let admin = &fleet.node(node).admin;
    let printed = fleet.weir(node, &["client-config", "--node", admin], STEP_TIMEOUT)?;
    let (_, lines) = printed
        .split_once("# remote-execution:\n")
        .context("the output has no section for sandboxes")?;
    let lines = lines.lines().map(|line| line.trim_start_matches("# "));
    let lines: Vec<_> = lines.collect();
    Ok(format!("remote-execution:\n{}\n", lines.join("\n")))
}

#[test]
fn a_result_from_one_sandbox_is_found_in_another() {
    Trial::run("sandboxes", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 2009)?;
        let base = dir.join("files/base");
        stage(trial, &program::chaos()?, &base)?;
        fs::write(base.join("input"), "input\n")?;
        fs::write(dir.join("elements/app.bst"), ELEMENT)?;

        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let build = |name, config: &str| {
            let machine = Machine::new(trial, &bst, name, &Remotes::none())?;
            machine.paste(config)?;
            machine.build(&project, "app.bst")?;
            machine.checkout(&project, "app.bst")
        };
        let [one, two] = [config(&fleet, 0)?, config(&fleet, 1)?];
        let made = build("first", &one)?;
        fleet.kill(0);
        let found = build("second", &two)?;
        tree::same(&made, &found)
    });
}
