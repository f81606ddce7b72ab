//! Takes a build tool through the changes that its machines see in daily use, while the cache is
//! healthy. In each state, a developer has to get what CI has pushed.

use std::{fs, thread};

use anyhow::{Context, Result, ensure};

use super::{
    COMMAND_TIMEOUT, Tool,
    machine::{Machine, write_token},
    table::{BUILDS, FAILS, HIT, NOT_APPLICABLE, Table},
    team::{Role, Team},
    tool::{Renewal, SIGNING_KEY, SLOW_INPUT},
};
use crate::harness::{support::ensure_contains, wait::eventually};

const TABLE: Table<7> = Table {
    heading: "## What each tool does in daily use",
    columns: [
        (HIT, "no tool may miss after a second set-up"),
        (HIT, "no tool may miss with a new token"),
        (HIT, "A token that is renewed"),
        (HIT, "another PATH gets no hits"),
        (HIT, "no tool may lose the results of two runners"),
        (HIT, "no tool may remember a miss"),
        (HIT, "no tool may miss with a new signing key"),
    ],
};

/// The input that CI builds first.
const FIRST: &str = "first";

/// Gives a machine another `PATH`, locale, time zone and user, and a compiler that it does not use.
const OTHER_ENVIRONMENT: &str = r#"mkdir -p ~/other
    printf '#!/bin/sh\necho clang version 99\n' > ~/other/clang; chmod +x ~/other/clang
    unset LC_ALL; export PATH="$PATH:$HOME/other" LANG=C.utf8 TZ=Asia/Tokyo USER=somebody CC=cc"#;

/// What a script prints when it has reached [`Renewal::BetweenCalls`].
const WAITING: &str = "waiting for a new token";

/// The output of a build, or `None` if it has failed.
type Output = Option<Vec<u8>>;

pub(super) fn check_row<'a>(team: &mut Team<'a>, name: &str, tool: &'a Tool) -> Result<()> {
    team.prefer(0)?;
    let mut developer = team.machine(Role::Developer)?;
    let mut runner = team.second_runner()?;
    let first = [Some(runner.build(FIRST)?)];

    developer.set_up_again()?;
    let twice = pull(&developer, tool, FIRST, &first)?;
    developer
        .run(tool.check_own_settings)
        .context("one of the user's own settings was lost")?;

    developer.use_token(&team.replace_token(Role::Developer)?)?;
    developer.set_up_again()?;
    let new_token = pull(&developer, tool, FIRST, &first)?;

    ensure!(
        pull(&developer, tool, "late", &first)? == BUILDS,
        "a cache miss did not cause a build"
    );
    let filled = pull(&developer, tool, "late", &[runner.try_build("late")?])?;

    let pushed = build_while_renewing(team, &mut runner, tool)?;
    let renewed = pull(&developer, tool, SLOW_INPUT, &[pushed])?;
    drop(developer);

    let pushed = build_at_once([team.machine(Role::Ci)?, runner], tool, "both")?;
    let mut developer = team.machine(Role::Developer)?;
    developer.environment = OTHER_ENVIRONMENT;
    let elsewhere = pull(&developer, tool, FIRST, &first)?;
    developer.environment = "";
    let at_once = pull(&developer, tool, "both", &pushed)?;
    drop(developer);

    let new_key = with_new_signing_key(team, tool)?;
    let cells = [
        twice, new_token, renewed, elsewhere, at_once, filled, new_key,
    ];
    TABLE.check(team, name, &cells)
}

/// Builds an input without local results, and returns whether the output is one that CI has pushed.
/// It leaves out the upload, so a tool's server keeps running as it does for a developer.
fn pull(
    developer: &Machine<'_>,
    tool: &Tool,
    input: &str,
    pushed: &[Output],
) -> Result<&'static str> {
    if pushed.contains(&None) {
        return Ok(FAILS);
    }
    let script = format!("{}\n{}", tool.clean, tool.build_from(input));
    Ok(match developer.try_script(input, &script)? {
        None => FAILS,
        output if pushed.contains(&output) => HIT,
        Some(_) => BUILDS,
    })
}

/// Builds [`SLOW_INPUT`], and replaces the token and its file meanwhile. Nothing can change the
/// variables of a running build.
fn build_while_renewing(
    team: &mut Team<'_>,
    runner: &mut Machine<'_>,
    tool: &Tool,
) -> Result<Output> {
    runner.use_token(&team.replace_token(Role::Ci)?)?;
    runner.set_up_again()?;
    let build = tool.build_and_upload(SLOW_INPUT);
    let (script, signal) = match tool.renewal {
        Renewal::DuringTask(signal) => (build, signal),
        Renewal::BetweenCalls { reuse_seconds } => {
            let before = tool.build_from(FIRST);
            let wait = format!("until [ -e ~/renewed ]; do sleep 0.1; done; sleep {reuse_seconds}");
            (format!("{before}echo {WAITING}; {wait}\n{build}"), WAITING)
        }
    };
    let log = runner.next_log();
    let file = runner.token_file();
    let done = runner.path("~/renewed");
    let (output, token) = thread::scope(|scope| {
        let running = &mut *runner;
        let build = scope.spawn(move || running.try_script(SLOW_INPUT, &script));
        let renewed = eventually("the build to start", 5 * COMMAND_TIMEOUT, || {
            ensure_contains(&fs::read_to_string(&log)?, signal)
        })
        .and_then(|()| team.replace_token(Role::Ci))
        .and_then(|token| write_token(&file, &token).map(|()| token));
        // The script also has to end if the renewal has failed.
        fs::write(done, "")?;
        anyhow::Ok((build.join().expect("a build does not panic")?, renewed?))
    })?;
    runner.use_token(&token)?;
    runner.set_up_again()?;
    Ok(output)
}

/// Builds one input on two runners at once. They also start their uploads together.
fn build_at_once(runners: [Machine<'_>; 2], tool: &Tool, input: &str) -> Result<Vec<Output>> {
    // Both machines have the trial's directory three levels above their workspace.
    let script = format!(
        "{}echo >> ../../../built; until [ $(wc -l < ../../../built) -ge 2 ]; do sleep 0.1; done\n{}",
        tool.build_from(input),
        tool.upload
    );
    thread::scope(|scope| {
        let builds = runners.map(|runner| {
            let script = &script;
            scope.spawn(move || {
                let output = runner.try_script(input, script);
                // The other runner must not wait for one that has failed.
                runner.prepare("echo >> ../../../built").and(output)
            })
        });
        let outputs = builds
            .into_iter()
            .map(|handle| handle.join().expect("a build does not panic"));
        outputs.collect()
    })
}

/// Gives all later machines a new signing key, and makes CI rebuild a cached input with it. Returns
/// the outcome for a developer.
fn with_new_signing_key(team: &mut Team<'_>, tool: &Tool) -> Result<&'static str> {
    let key = team.cluster.fleet.trial().dir().join(SIGNING_KEY);
    if !key.exists() {
        return Ok(NOT_APPLICABLE);
    }
    fs::remove_file(key)?;
    let pushed = team.machine(Role::Ci)?.try_build(FIRST)?;
    pull(&team.machine(Role::Developer)?, tool, FIRST, &[pushed])
}
