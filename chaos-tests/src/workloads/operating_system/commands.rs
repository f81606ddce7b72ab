//! The commands that an operator runs on the release, which is the system of the first night.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{
    cost::{Cost, Meter},
    system::{COMMAND_TIMEOUT, System},
};
use crate::harness::{
    fleet::{Fleet, Options},
    object_storage::ObjectStorage,
};

const RELEASE: &str = "1.0";

/// Runs commands on a cluster to which a system has been pushed. Each method checks the outcome of
/// its command, and returns the cost.
#[derive(Clone, Copy)]
pub struct Operator<'a> {
    pub system: &'a System,
    pub fleet: &'a Fleet,
}

type Command<'a> = fn(Operator<'a>) -> Result<Cost>;

impl<'a> Operator<'a> {
    /// The commands in their order. The first needs both nights, and those after the second need
    /// the pin.
    pub const COMMANDS: [(&'static str, Command<'a>); 9] = [
        ("`weir ref diff`", Self::explain_rebuild),
        ("`weir ref pin`", Self::pin),
        ("`weir ref verify`", |operator| operator.verify(&[])),
        ("`weir ref verify --read`", |operator| {
            operator.verify(&["--read"])
        }),
        ("`weir ref export`", Self::export),
        ("`weir import`", Self::import),
        ("`weir archive sync`", Self::archive),
        ("`weir restore`", Self::restore),
        ("`weir revert`", Self::revert),
    ];

    fn explain_rebuild(self) -> Result<Cost> {
        let (printed, cost) = self.run(&["ref", "diff", "image.bst", "--json"])?;
        let document = last_document(&printed)?;
        let causes = document["causes"].as_array().context("no causes")?;
        let mut named = Vec::from_iter(causes.iter().filter_map(|value| value["element"].as_str()));
        named.sort_unstable();
        let updated = &self.system.updated;
        ensure!(named == *updated, "the causes are {named:?}: {updated:?}");
        Ok(cost)
    }

    fn pin(self) -> Result<Cost> {
        let file = self.path("release.keys");
        let keys = self.system.keys[0].values();
        fs::write(&file, String::from_iter(keys.map(|key| format!("{key}\n"))))?;
        let words = ["ref", "pin", "--keys", &file, "--name", RELEASE];
        self.run_for_all(&words, "refs are pinned")
    }

    fn verify(self, flags: &[&str]) -> Result<Cost> {
        let words = [&["ref", "verify", "--pin", RELEASE], flags].concat();
        self.run_for_all(&words, "refs are intact")
    }

    fn export(self) -> Result<Cost> {
        let words = ["ref", "export", &self.path("export"), "--pin", RELEASE];
        self.run_for_all(&words, "refs, ")
    }

    /// Imports the export into a new cluster like this one, and then deletes both.
    fn import(self) -> Result<Cost> {
        let trial = self.fleet.trial();
        let own = self.fleet.options();
        let options = Options {
            directory: "imported",
            nodes: self.fleet.nodes().len(),
            program: own.program.clone(),
            tls: own.tls,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let export = self.path("export");
        let ca = fleet.certificate("ca.pem").display().to_string();
        let mut words = vec!["import", &export, &fleet.node(0).client];
        words.extend(["--ca", &ca].into_iter().filter(|_| own.tls));
        let (printed, cost) = measure(&fleet, &words)?;
        self.ensure_all(&printed, "refs are set")?;
        drop(fleet);
        fs::remove_dir_all(trial.dir().join("imported"))?;
        fs::remove_dir_all(export)?;
        Ok(cost)
    }

    /// Archives the release to a new bucket, and then detaches that.
    fn archive(self) -> Result<Cost> {
        let storage = ObjectStorage::start(self.fleet.trial())?;
        let set = ["archive".into(), "set".into(), storage.url()];
        let set = [&set[..], &storage.args()].concat();
        let (_, before) = self.run(&Vec::from_iter(set.iter().map(String::as_str)))?;
        let cost = self.run_for_all(&["archive", "sync"], "refs are archived")?;
        self.run(&["archive", "remove", "--force"])?;
        // The first round begins as soon as the archive is set.
        Ok(Cost {
            seconds: before.seconds + cost.seconds,
            server_cpu_seconds: before.server_cpu_seconds + cost.server_cpu_seconds,
            ..cost
        })
    }

    /// Removes the release, and restores it from a backup.
    fn restore(self) -> Result<Cost> {
        let backup = self.path("backup.json");
        self.run(&["backup", &backup])?;
        self.run(&["ref", "unpin", "--name", RELEASE])?;
        self.run(&["ref", "rm", "--keys", &self.path("release.keys")])?;
        let (printed, cost) = self.run(&["restore", &backup, "--release", RELEASE, "--json"])?;
        let restored = last_document(&printed)?["restored"].as_u64();
        ensure!(restored == Some(self.elements()), "{printed}");
        Ok(cost)
    }

    /// Unpins the release, and reverts everything that CI has pushed.
    fn revert(self) -> Result<Cost> {
        self.run(&["ref", "unpin", "--name", RELEASE])?;
        let words = "revert --by anonymous --since 1d --yes --json";
        let (printed, cost) = self.run(&Vec::from_iter(words.split(' ')))?;
        let removed = last_document(&printed)?["removed_refs"].as_u64();
        ensure!(removed >= Some(self.elements()), "{printed}");
        Ok(cost)
    }

    /// Runs a command whose output must have the number of elements, followed by `phrase`.
    fn run_for_all(self, words: &[&str], phrase: &str) -> Result<Cost> {
        let (printed, cost) = self.run(words)?;
        self.ensure_all(&printed, phrase).map(|()| cost)
    }

    fn ensure_all(self, printed: &str, phrase: &str) -> Result<()> {
        let expected = format!("{} {phrase}", self.elements());
        ensure!(printed.contains(&expected), "no {expected:?} in {printed}");
        Ok(())
    }

    fn run(self, words: &[&str]) -> Result<(String, Cost)> {
        let words = [words, &["--node", &self.fleet.node(0).admin]].concat();
        measure(self.fleet, &words)
    }

    fn elements(self) -> u64 {
        self.system.keys[0].len() as u64
    }

    /// Returns the path of a file that is deleted with the cluster.
    fn path(self, name: &str) -> String {
        self.fleet.node(0).dir.join(name).display().to_string()
    }
}

fn measure(fleet: &Fleet, words: &[&str]) -> Result<(String, Cost)> {
    let meter = Meter {
        servers: &fleet.running_pids(),
        links: &[],
        fleet: Some(fleet),
    };
    meter.measure(|| fleet.weir(0, words, COMMAND_TIMEOUT))
}

/// Returns the last JSON document of an output that also has progress lines.
fn last_document(printed: &str) -> Result<Value> {
    let line = printed.lines().rfind(|line| line.starts_with('{'));
    Ok(serde_json::from_str(line.context("no JSON was printed")?)?)
}
