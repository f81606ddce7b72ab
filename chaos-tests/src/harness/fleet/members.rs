//! Membership commands of an operator: init, join, drain, remove and replace.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};

use super::Fleet;

/// Limit of commands that do not wait for blobs to move.
const COMMAND_LIMIT: Duration = Duration::from_secs(60);

/// Limit of commands that do; their own timeout is shorter.
const MOVE_LIMIT: Duration = Duration::from_secs(330);

/// Time for retries of a command; elections and restarts are shorter.
const PATIENCE: Duration = Duration::from_secs(40);

/// Pause between two rounds of retries.
const REST: Duration = Duration::from_secs(1);

impl Fleet {
    /// `weir init`: founds the cluster on this node.
    pub fn init(&mut self, number: usize) -> Result<()> {
        self.init_with(number, &[])
    }

    /// As [`init`](Self::init), with more arguments.
    pub fn init_with(&mut self, number: usize, arguments: &[&str]) -> Result<()> {
        let mut words = self.with_config("init", number);
        words.extend(arguments.iter().copied().map(String::from));
        for setting in &self.options.cluster {
            words.extend(["--setting".into(), setting.clone()]);
        }
        self.weir(number, &words, COMMAND_LIMIT)?;
        self.set_member(number, true);
        Ok(())
    }

    /// `weir join` with these arguments, which say how it is let in.
    pub fn join_with(&mut self, number: usize, arguments: &[&str]) -> Result<()> {
        let mut words = self.with_config("join", number);
        words.extend(arguments.iter().copied().map(String::from));
        self.weir(number, &words, COMMAND_LIMIT)?;
        self.set_member(number, true);
        Ok(())
    }

    /// `weir join` through a member that serves; the node's data directory
    /// must be empty. Takes the place of a member of the same name.
    pub fn join(&mut self, number: usize) -> Result<()> {
        self.through_any(Some(number), |fleet, through| {
            if fleet.options.secure {
                return fleet.join_by_token(number, through);
            }
            let mut words = fleet.with_config("join", number);
            words.extend(["--node".into(), fleet.node(through).admin.clone()]);
            fleet.weir(number, &words, COMMAND_LIMIT)
        })?;
        self.set_member(number, true);
        Ok(())
    }

    /// A new node in a zone joins; waits until it serves. Returns its number.
    pub fn add(&mut self, zone: &str) -> Result<usize> {
        let number = self.make_in(zone)?;
        self.join(number)?;
        self.start_all(&[number])?;
        Ok(number)
    }

    /// `weir settings set`, through any member.
    pub fn set(&self, setting: &str) -> Result<()> {
        self.ask(None, &["settings", "set", setting], MOVE_LIMIT)
    }

    /// `weir retention set`: replaces the retention rules.
    pub fn set_retention(&self, rules: &str) -> Result<()> {
        let file = self.trial().dir().join("retention.toml");
        fs::write(&file, rules)?;
        let file = file.display().to_string();
        self.ask(None, &["retention", "set", &file], MOVE_LIMIT)
    }

    /// Sets these rules with a new comment, because only a changed document starts a retention
    /// pass.
    pub fn start_retention_pass(&self, rules: &str) -> Result<()> {
        self.set_retention(&format!("# {}\n{rules}", rand::random::<u64>()))
    }

    /// `weir scrub --now`: a node begins to read all its copies.
    pub fn scrub(&self, number: usize) -> Result<()> {
        let node = self.node(number);
        let words = ["scrub", &node.name, "--now", "--node", &node.own_admin];
        self.weir(number, &words, COMMAND_LIMIT).map(drop)
    }

    /// `weir node drain`, and waits until the node holds nothing that others
    /// lack.
    pub fn drain(&mut self, number: usize) -> Result<()> {
        let name = self.node(number).name.clone();
        let words = ["node", "drain", &name, "--wait", "--timeout", "300s"];
        self.ask(Some(number), &words, MOVE_LIMIT)
    }

    /// `weir node remove` of a node that has drained; its process is left
    /// alone.
    pub fn remove(&mut self, number: usize) -> Result<()> {
        let name = self.node(number).name.clone();
        self.ask_to_remove(number, &["node", "remove", &name])?;
        self.set_member(number, false);
        Ok(())
    }

    /// `weir node remove --dead`: the node does not run, and copies that only it held
    /// are given up.
    pub fn remove_dead(&mut self, number: usize) -> Result<()> {
        let name = self.node(number).name.clone();
        self.ask_to_remove(number, &["node", "remove", &name, "--dead"])?;
        self.set_member(number, false);
        Ok(())
    }

    /// Replaces a node by an empty one of the same name, as on a new machine. Waits
    /// until it serves.
    pub fn replace(&mut self, number: usize) -> Result<()> {
        self.kill(number);
        self.erase(number)?;
        self.join(number)?;
        self.start_node(number)?;
        self.wait_serving(number)
    }

    /// As [`ask`](Self::ask), for removals: an attempt that seemed to fail may have
    /// removed the member all the same, and the next finds that there is none.
    fn ask_to_remove(&self, about: usize, words: &[&str]) -> Result<()> {
        self.through_any(Some(about), |fleet, asked| {
            let admin = fleet.node(asked).own_admin.clone();
            let words = [words, &["--node", &admin]].concat();
            match fleet.weir(asked, &words, COMMAND_LIMIT) {
                Err(error) if error.to_string().contains("no member is named") => Ok(String::new()),
                other => other,
            }
        })
    }

    /// Runs a command through a member other than the one that it is about, in its own
    /// namespace.
    fn ask(&self, about: Option<usize>, words: &[&str], limit: Duration) -> Result<()> {
        self.through_any(about, |fleet, asked| {
            let admin = fleet.node(asked).own_admin.clone();
            fleet.weir(asked, &[words, &["--node", &admin]].concat(), limit)
        })
    }

    /// Tries a command through other members in turn until one succeeds: one may be cut
    /// off, or there may be no leader for a moment.
    fn through_any(
        &self,
        about: Option<usize>,
        order: impl Fn(&Fleet, usize) -> Result<String>,
    ) -> Result<()> {
        let start = Instant::now();
        let mut last = anyhow!("no other member runs");
        loop {
            let others = self.healthy().into_iter();
            let others = others.filter(|other| Some(*other) != about);
            for other in others {
                match order(self, other) {
                    Ok(_) => return Ok(()),
                    // It does not know the command.
                    Err(error) if error.to_string().contains("exit status: 2") => {
                        return Err(error);
                    }
                    Err(error) => last = error,
                }
            }
            if start.elapsed() > PATIENCE {
                return Err(last);
            }
            thread::sleep(REST);
        }
    }

    /// Arguments of a command that takes the configuration of a node.
    pub fn with_config(&self, command: &str, number: usize) -> Vec<String> {
        let config = self.node(number).config().display().to_string();
        let mut words = vec![command.to_owned(), "--config".into(), config];
        for setting in self
            .options
            .settings
            .iter()
            .chain(&self.node(number).acme_settings)
        {
            words.extend(["--set".into(), setting.clone()]);
        }
        words
    }
}
