//! Runs `weir` commands in the namespaces of nodes.

use std::{
    process::{Command, ExitStatus},
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use serde_json::json;

use super::Fleet;
use crate::{chaos::mutants, harness::process::Process};

/// What a command prints to ask for consent, and the option that gives it.
const CONSENTS: [(&str, &str); 2] = [
    ("repeat the command with --yes", "--yes"),
    ("or add --unverified", "--unverified"),
];

impl Fleet {
    /// Runs a `weir` command in a node's namespace, and returns its output. Like an operator who
    /// means the change, it repeats a command that asks for consent.
    pub fn weir(
        &self,
        number: usize,
        words: &[impl AsRef<str>],
        timeout: Duration,
    ) -> Result<String> {
        let mut words = Vec::from_iter(words.iter().map(AsRef::as_ref));
        loop {
            let (status, text) = self.spawn_weir(number, &words)?.end(timeout)?;
            let is_asked = |pair: &&(&str, &str)| text.contains(pair.0) && !words.contains(&pair.1);
            match CONSENTS.iter().find(is_asked) {
                _ if status.success() => return Ok(text),
                Some((_, option)) => words.push(option),
                None => bail!("weir {}: {status}: {text}", words.join(" ")),
            }
        }
    }

    /// Runs a `weir` command that must fail, and checks that its output contains this reason,
    /// ignoring case.
    pub fn weir_rejected(
        &self,
        number: usize,
        words: &[impl AsRef<str>],
        reason: &str,
        timeout: Duration,
    ) -> Result<()> {
        let (status, text) = self.spawn_weir(number, words)?.end(timeout)?;
        ensure!(
            !status.success(),
            "the command unexpectedly succeeded: {text}"
        );
        let has_reason = text.to_lowercase().contains(&reason.to_lowercase());
        ensure!(has_reason, "the output does not contain {reason:?}: {text}");
        Ok(())
    }

    /// Like [`weir`](Self::weir), but does not wait for the command to exit.
    pub fn spawn_weir(&self, number: usize, words: &[impl AsRef<str>]) -> Result<RunningCommand> {
        let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
        let node = self.node(number);
        // The event log omits the settings that all commands of this fleet share.
        let is_own = |word: &&&str| !(word.starts_with("--set") || self.has_setting(word));
        let logged: Vec<_> = words.iter().filter(is_own).collect();
        self.events
            .enter("weir", json!({"at": node.name, "words": logged}));
        let mut command = Command::new(self.program(number));
        command.args(&words);
        if let Some(time) = &self.options.time {
            time.apply_to(&mut command);
        }
        command.env_remove("WEIR_CONFIG").env_remove("WEIR_NODE");
        // Mutants apply only to nodes, because tests rely on the output of commands.
        command.env_remove(mutants::VARIABLE);
        let count = self.commands.get() + 1;
        self.commands.set(count);
        let log = self.dir().join(format!("weir-{count}.log"));
        Ok(RunningCommand {
            process: node.namespace.spawn(&self.trial, "weir", &command, &log)?,
        })
    }

    fn has_setting(&self, word: &str) -> bool {
        let options = &self.options;
        let mut all = options.settings.iter().chain(&options.cluster);
        all.any(|setting| setting == word)
    }
}

/// A running `weir` command.
pub struct RunningCommand {
    process: Process,
}

impl RunningCommand {
    pub fn has_ended(&mut self) -> Result<bool> {
        Ok(self.process.status()?.is_some())
    }

    /// Waits for the command to exit, and returns its exit status and output.
    pub fn end(mut self, timeout: Duration) -> Result<(ExitStatus, String)> {
        let status = self.process.wait(timeout)?;
        Ok((status, self.process.output()))
    }
}
