//! BuildStream's full set-up: artifacts, sources, `storage-service`, casd as the executor, and
//! recc.

use std::{fs, thread};

use anyhow::{Result, ensure};

use super::{
    COMMAND_TIMEOUT, Tool,
    team::{Role, Team},
};
use crate::{
    Trial,
    harness::{
        routes::Route,
        support::{ensure_contains, write_file},
        wait::eventually,
    },
};

/// Checks that builds survive losing their node and exceeding the retention limit, that recc gets
/// hits only from the same compiler, and that a developer who may only pull can build the same
/// project.
pub fn check_full_setup(trial: &Trial) -> Result<()> {
    let tool = Tool::buildstream_with_recc(trial)?;
    let mut team = Team::start(trial, &tool, Route::Dns, 200)?;
    let weir = |team: &Team<'_>, words: &[&str]| team.cluster.fleet.weir(1, words, COMMAND_TIMEOUT);
    let rules = write_file(
        trial,
        "retention.toml",
        "[[rule]]\nname = 'all'\nkeep = '30d'\n",
    )?;
    weir(&team, &["retention", "set", &rules])?;
    // This leaves less space for retained refs than the compiler needs.
    weir(&team, &["settings", "set", "build_reserve=90%"])?;

    team.prefer(0)?;
    let ci = team.machine(Role::Ci)?;
    let log = ci.next_log();
    let (first, printed) = thread::scope(|scope| {
        let build = scope.spawn(move || ci.build_with_log("first"));
        eventually("the remote build", 5 * COMMAND_TIMEOUT, || {
            ensure_contains(&fs::read_to_string(&log)?, "Waiting for the remote build")
        })?;
        team.cluster.fleet.kill(0);
        build.join().expect("the build does not panic")
    })?;
    ensure_contains(&printed, "Src-push Queue: processed 2")?;
    ensure_contains(&weir(&team, &["status"])?, "cached but not retained")?;

    let ci = team.machine(Role::Ci)?;
    ensure!(ci.build_with_log("second")?.0 == first, "recc got no hit");
    ci.prepare("echo >> base/usr/bin/gcc")?;
    ensure!(
        ci.build_with_log("second")?.0 != first,
        "recc got the hit of another compiler"
    );
    drop(ci);

    let developer = team.machine(Role::Developer)?;
    ensure!(
        developer.build_with_log("second")?.0 == first,
        "the developer got no hit"
    );
    developer.build_with_log("third").map(drop)
}
