//! Protects: a trial fails if its body fails, panics or hangs, or if CI is missing a tool. It leaves no
//! process behind.

use std::{env, fs, panic, process::Command, time::Duration};

use anyhow::{Context, Result, anyhow};
use weir_chaos_tests::harness::{
    process::{Process, is_running},
    tools::Missing,
    trial::Trial,
};

fn sleeper(trial: &Trial) -> Result<Process> {
    let mut command = Command::new("sleep");
    command.arg("600");
    Process::spawn(trial, "sleep", command, &trial.dir().join("sleep.log"))
}

fn check(
    limit: Duration,
    body: impl FnOnce(&Trial) -> Result<()> + Send + 'static,
    expected: &str,
) {
    let (error, kept) = Trial::attempt("trial-of-trials", limit, body).unwrap_err();
    let pid: u32 = fs::read_to_string(kept.join("pid"))
        .unwrap()
        .parse()
        .unwrap();
    fs::remove_dir_all(kept).unwrap();
    let text = format!("{error:#}");
    assert!(text.contains(expected), "{text}");
    assert!(!is_running(pid), "process {pid} was left behind");
}

fn start(trial: &Trial) -> Result<Process> {
    let process = sleeper(trial)?;
    fs::write(trial.dir().join("pid"), process.pid().to_string())?;
    Ok(process)
}

#[test]
fn a_trial_that_fails_leaves_no_process() {
    let long = Duration::from_secs(60);
    let fails = |trial: &Trial| {
        let _process = start(trial)?;
        Err(anyhow!("no such luck"))
    };
    check(long, fails, "no such luck");
    let panics = |trial: &Trial| {
        let _process = start(trial)?;
        panic!("at the {}", "disco")
    };
    check(long, panics, "at the disco");
}

/// Runs itself in a child process, with and without `CI`.
#[test]
fn a_missing_tool_skips_a_trial_locally_and_fails_it_in_ci() {
    const CHILD: &str = "WEIR_TRIAL_CHILD";
    const NAME: &str = "a_missing_tool_skips_a_trial_locally_and_fails_it_in_ci";
    if env::var_os(CHILD).is_some() {
        let missing_tool = |_: &Trial| Err(Missing("no luck\nat all".into())).context("the rig");
        return Trial::run("trial-of-tools", Duration::from_secs(60), missing_tool);
    }
    let dir = tempfile::tempdir().unwrap();
    let list = dir.path().join("skipped");
    let run = |ci: Option<&str>| {
        let mut test = Command::new(env::current_exe().unwrap());
        test.args(["--exact", &format!("trials::{NAME}")]);
        test.env(CHILD, "1").env("WEIR_SKIPPED_TESTS", &list);
        test.env_remove("CI").envs(ci.map(|ci| ("CI", ci)));
        let output = test.output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains("running 1 test"), "{printed}");
        output.status.success()
    };
    assert!(run(None), "a skipped test must pass");
    let named = format!("trials::{NAME}: the rig: no luck at all\n");
    assert_eq!(fs::read_to_string(&list).unwrap(), named);
    assert!(!run(Some("true")), "a skipped test must fail in CI");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_hung_trial_is_killed_and_reports_its_last_step() {
        let body = |trial: &Trial| {
            let mut process = start(trial)?;
            trial.step("waiting for ever");
            process.wait(Duration::from_secs(500)).map(drop)
        };
        check(Duration::from_secs(2), body, "in \"waiting for ever\"");
    }
}
