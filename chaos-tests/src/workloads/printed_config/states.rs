//! Takes a build tool through every role and every state of the cache, and compares what happens
//! with its row of the table in the manual.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, ensure};

use super::{
    Tool, daily_use,
    machine::Machine,
    table::{BUILDS, FAILS, HIT, Table},
    team::{Role, Team},
};
use crate::{
    Trial,
    faults::rig::{Link, testbed::both},
    harness::{routes::Route, wait::eventually},
};

/// Timeout that only catches hangs. It includes the installation.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(2_400);

/// The capacity of each node, which is small so that the node fills quickly.
const CAPACITY_MIB: u64 = 24;

/// The input that CI builds first.
const CACHED: &str = "cached";

const IF_DECLARED: &str = "builds if declared";

const TABLE: Table<8> = Table {
    heading: "## What each tool does when something is wrong",
    columns: [
        (HIT, "no tool may miss on another node"),
        (BUILDS, "no tool may fail for a changed input"),
        (BUILDS, "only if the project declares it"),
        (BUILDS, "fail with a token that may only pull"),
        (HIT, "node that is down"),
        (HIT, "silent"),
        (HIT, "fail while the cache is full"),
        (BUILDS, "fail while no node responds"),
    ],
};

/// Checks the rows of both tables whose first cell is `name`. A wrong output or a hang is always an
/// error.
pub fn check_states(trial: &'static str, name: &'static str, install: fn(&Trial) -> Result<Tool>) {
    check_both_tables(Route::Dns, trial, name, install);
}

/// Like [`check_states`], with `weir proxy` on each machine.
pub fn check_states_through_proxy(
    trial: &'static str,
    name: &'static str,
    install: fn(&Trial) -> Result<Tool>,
) {
    check_both_tables(Route::WeirProxy, trial, name, install);
}

fn check_both_tables(
    route: Route,
    trial: &'static str,
    name: &'static str,
    install: fn(&Trial) -> Result<Tool>,
) {
    Trial::run(trial, TRIAL_TIMEOUT, move |trial| {
        let tool = install(trial)?;
        let mut team = Team::start(trial, &tool, route, CAPACITY_MIB)?;
        daily_use::check_row(&mut team, name, &tool)?;
        check_row(team, name, &tool)
    });
}

/// Like [`check_states`], without the table of daily use.
pub fn check_cache_states(
    trial: &'static str,
    name: &'static str,
    install: fn(&Trial) -> Result<Tool>,
) {
    Trial::run(trial, TRIAL_TIMEOUT, move |trial| {
        let tool = install(trial)?;
        check_row(
            Team::start(trial, &tool, Route::Dns, CAPACITY_MIB)?,
            name,
            &tool,
        )
    });
}

fn check_row<'a>(mut team: Team<'a>, name: &str, tool: &'a Tool) -> Result<()> {
    team.prefer(0)?;
    let cached = team.machine(Role::Ci)?.build(CACHED)?;
    let mut run = Run {
        team,
        outputs: BTreeSet::from([cached.clone()]),
        cached,
    };
    let mut cells = run.while_healthy(tool)?;
    cells.extend(run.during_faults()?);
    TABLE.check(&run.team, name, &cells)
}

struct Run<'a> {
    team: Team<'a>,
    cached: Vec<u8>,
    /// All outputs so far. A real build adds one.
    outputs: BTreeSet<Vec<u8>>,
}

impl Run<'_> {
    fn while_healthy(&mut self, tool: &Tool) -> Result<Vec<&'static str>> {
        self.team.prefer(1)?;
        let developer = self.team.machine(Role::Developer)?;
        let mut cells = vec![
            self.build(&developer, CACHED)?,
            self.build(&developer, "changed")?,
        ];
        let declared = format!("echo newer > '{}'", developer.toolchain().display());
        let (changes, cell) = match tool.compiler_changes {
            [] => (&[&*declared][..], IF_DECLARED),
            changes => (changes, BUILDS),
        };
        drop(developer);
        for change in changes {
            let developer = self.team.machine(Role::Developer)?;
            developer.prepare(change)?;
            ensure!(
                self.build(&developer, CACHED)? == BUILDS,
                "no new output after: {change}"
            );
        }
        let denied = self.team.machine(Role::PullOnlyCi)?;
        cells.extend([cell, self.build(&denied, "denied")?]);
        Ok(cells)
    }

    fn during_faults(&mut self) -> Result<[&'static str; 4]> {
        self.team.prefer(0)?;
        self.team.cluster.fleet.kill(0);
        self.wait_for_quorum()?;
        let killed = self.in_both_roles("killed")?;

        let fleet = &self.team.cluster.fleet;
        let testbed = fleet.testbed()?;
        let first = fleet.namespace_number(0)?;
        let cuts = (0..testbed.namespaces())
            .flat_map(|namespace| both(first, namespace))
            .map(|pair| (pair, Link::CUT));
        let silence = testbed.switch().add_layer("silent node", cuts);
        let silent = self.in_both_roles("silent")?;
        self.team.cluster.fleet.testbed()?.switch().lift(silence);
        self.team.cluster.fleet.start_all(&[0])?;
        self.team.cluster.fleet.wait_members()?;

        for size in [1 << 20, 128 << 10, 16 << 10, 2 << 10, 256, 32] {
            eventually("a full cache", super::COMMAND_TIMEOUT, || {
                while self.team.upload(size)? {}
                Ok(())
            })?;
        }
        let full = self.in_both_roles("full")?;

        self.team.cluster.fleet.kill_all(&[0, 1, 2])?;
        Ok([killed, silent, full, self.in_both_roles("down")?])
    }

    fn wait_for_quorum(&self) -> Result<()> {
        let fleet = &self.team.cluster.fleet;
        eventually("a quorum", super::COMMAND_TIMEOUT, || {
            fleet.weir(1, &["ref", "list"], super::COMMAND_TIMEOUT)
        })
        .map(drop)
    }

    /// Returns the outcome for a developer who builds the cached input, or `FAILS` if CI fails to
    /// build a new input.
    fn in_both_roles(&mut self, new_input: &str) -> Result<&'static str> {
        let developer = self.team.machine(Role::Developer)?;
        let pulled = self.build(&developer, CACHED)?;
        drop(developer);
        let ci = self.team.machine(Role::Ci)?;
        Ok(if self.build(&ci, new_input)? == FAILS {
            FAILS
        } else {
            pulled
        })
    }

    fn build(&mut self, machine: &Machine<'_>, input: &str) -> Result<&'static str> {
        let Some(output) = machine.try_build(input)? else {
            return Ok(FAILS);
        };
        if input == CACHED && output == self.cached {
            return Ok(HIT);
        }
        ensure!(
            self.outputs.insert(output),
            "the input {input:?} gives the output of another build"
        );
        Ok(BUILDS)
    }
}
