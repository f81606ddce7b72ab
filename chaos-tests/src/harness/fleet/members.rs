//! Membership commands of an operator: init, join, drain, remove and replace.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};

use super::Fleet;

/// Timeout of commands that do not wait for blobs to move.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout of commands that wait for blobs to move. It exceeds their own timeout.
const MOVE_TIMEOUT: Duration = Duration::from_secs(330);

/// How long a command is retried. This is longer than an election or a restart.
const RETRY_TIMEOUT: Duration = Duration::from_secs(40);

/// Pause between two rounds of retries.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

const OPEN_RULES: &str = "[[rule]]\nwho = \"anyone\"\nmay = \"admin\"\n";

impl Fleet {
    /// Runs `weir init`, which creates the cluster on this node.
    pub fn init(&mut self, number: usize) -> Result<()> {
        self.init_with(number, &[])
    }

    /// Like [`init`](Self::init), with additional arguments. Unless they choose the access rules,
    /// the clients of the test need no credentials.
    pub fn init_with(&mut self, number: usize, arguments: &[&str]) -> Result<()> {
        let mut words = self.with_config("init", number);
        words.extend(arguments.iter().copied().map(String::from));
        let choices = ["--access", "--private", "--public", "--restore"];
        let is_chosen = arguments.iter().any(|argument| choices.contains(argument));
        if !is_chosen && !self.options.default_rules {
            // On loopback, this process is the operator whom a cluster without rules admits.
            let is_open = self.has_testbed() || self.options.open;
            let file = self.node(number).dir.join("first-rules.toml");
            fs::write(&file, if is_open { OPEN_RULES } else { "" })?;
            words.extend(["--access".into(), file.display().to_string()]);
        }
        // The log of a command leaves these out, and a scenario may have chosen them at random.
        self.events
            .enter("settings", serde_json::json!(self.options.cluster));
        for setting in &self.options.cluster {
            words.extend(["--setting".into(), setting.clone()]);
        }
        self.weir(number, &words, COMMAND_TIMEOUT)?;
        self.set_member(number, true);
        Ok(())
    }

    /// Runs `weir join` with these arguments, which specify how the node is admitted.
    pub fn join_with(&mut self, number: usize, arguments: &[&str]) -> Result<()> {
        let mut words = self.with_config("join", number);
        words.extend(arguments.iter().copied().map(String::from));
        self.weir(number, &words, COMMAND_TIMEOUT)?;
        self.set_member(number, true);
        Ok(())
    }

    /// Runs `weir join` through a healthy member. The node's data directory must be empty. The node
    /// replaces any member with the same name.
    pub fn join(&mut self, number: usize) -> Result<()> {
        self.retry_on_members(Some(number), |fleet, through| {
            if fleet.options.secure {
                return fleet.join_by_token(number, through);
            }
            let mut words = fleet.with_config("join", number);
            words.extend(["--node".into(), fleet.node(through).admin.clone()]);
            fleet.weir(number, &words, COMMAND_TIMEOUT)
        })?;
        self.set_member(number, true);
        Ok(())
    }

    /// Adds a new node in this zone, waits until it serves, and returns its number.
    pub fn add(&mut self, zone: &str) -> Result<usize> {
        let number = self.make_in(zone)?;
        self.join(number)?;
        self.start_all(&[number])?;
        Ok(number)
    }

    /// Runs `weir settings set` through any member.
    pub fn set(&self, setting: &str) -> Result<()> {
        self.run_on_member(None, &["settings", "set", setting], MOVE_TIMEOUT)
    }

    /// Replaces the retention rules with `weir retention set`.
    pub fn set_retention(&self, rules: &str) -> Result<()> {
        let file = self.trial().dir().join("retention.toml");
        fs::write(&file, rules)?;
        let file = file.display().to_string();
        self.run_on_member(None, &["retention", "set", &file], MOVE_TIMEOUT)
    }

    /// Sets these rules with a new comment, because only a changed document starts a retention
    /// pass.
    pub fn start_retention_pass(&self, rules: &str) -> Result<()> {
        self.set_retention(&format!("# {}\n{rules}", rand::random::<u64>()))
    }

    /// Runs `weir scrub --now`, which makes a node start reading all its replicas.
    pub fn scrub(&self, number: usize) -> Result<()> {
        let node = self.node(number);
        let words = ["scrub", &node.name, "--now", "--node", &node.own_admin];
        self.weir(number, &words, COMMAND_TIMEOUT).map(drop)
    }

    /// Runs `weir node drain`, and waits until other nodes have all of this node's blobs.
    pub fn drain(&mut self, number: usize) -> Result<()> {
        let name = self.node(number).name.clone();
        let words = ["node", "drain", &name, "--wait", "--timeout", "300s"];
        self.run_on_member(Some(number), &words, MOVE_TIMEOUT)
    }

    /// Runs `weir node remove` for a drained node. Its process is not stopped.
    pub fn remove(&mut self, number: usize) -> Result<()> {
        let name = self.node(number).name.clone();
        self.run_removal(number, &["node", "remove", &name])?;
        self.set_member(number, false);
        Ok(())
    }

    /// Runs `weir node remove --dead` for a stopped node. Blobs that only this node held are lost.
    pub fn remove_dead(&mut self, number: usize) -> Result<()> {
        let name = self.node(number).name.clone();
        self.run_removal(number, &["node", "remove", &name, "--dead"])?;
        self.set_member(number, false);
        Ok(())
    }

    /// Replaces a node with an empty one of the same name, as on a new machine, and waits until it
    /// serves.
    pub fn replace(&mut self, number: usize) -> Result<()> {
        self.kill(number);
        self.erase(number)?;
        self.join(number)?;
        self.start_node(number)?;
        self.wait_serving(number)
    }

    /// Like [`run_on_member`](Self::run_on_member), for removals. An attempt that appeared to fail may still have
    /// removed the member, so an unknown member counts as success.
    fn run_removal(&self, except: usize, words: &[&str]) -> Result<()> {
        self.retry_on_members(Some(except), |fleet, member| {
            let admin = fleet.node(member).own_admin.clone();
            let words = [words, &["--node", &admin]].concat();
            match fleet.weir(member, &words, COMMAND_TIMEOUT) {
                Err(error) if error.to_string().contains("no member is named") => Ok(String::new()),
                other => other,
            }
        })
    }

    /// Runs a command through any member other than `except`, in that member's namespace.
    fn run_on_member(
        &self,
        except: Option<usize>,
        words: &[&str],
        timeout: Duration,
    ) -> Result<()> {
        self.retry_on_members(except, |fleet, member| {
            let admin = fleet.node(member).own_admin.clone();
            fleet.weir(member, &[words, &["--node", &admin]].concat(), timeout)
        })
    }

    /// Tries a command through each healthy member other than `except`, until it succeeds. A member may
    /// be partitioned, or the cluster may briefly have no leader.
    fn retry_on_members(
        &self,
        except: Option<usize>,
        attempt: impl Fn(&Fleet, usize) -> Result<String>,
    ) -> Result<()> {
        let start = Instant::now();
        let mut last = anyhow!("no other member is running");
        loop {
            let others = self.healthy().into_iter();
            let others = others.filter(|other| Some(*other) != except);
            for other in others {
                match attempt(self, other) {
                    Ok(_) => return Ok(()),
                    // A usage error would recur on every retry.
                    Err(error) if error.to_string().contains("exit status: 2") => {
                        return Err(error);
                    }
                    Err(error) => last = error,
                }
            }
            if start.elapsed() > RETRY_TIMEOUT {
                return Err(last);
            }
            thread::sleep(RETRY_PAUSE);
        }
    }

    /// Returns the arguments for a command that takes a node's configuration.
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
