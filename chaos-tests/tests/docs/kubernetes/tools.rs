//! helm, kubectl and the upgrade script, isolated from the user's clusters and configuration.

use std::{
    env,
    ffi::OsString,
    fs,
    path::PathBuf,
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
};

use anyhow::{Result, bail, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        conda,
        process::{self, Process},
    },
};

use super::UPGRADE;
use crate::{TIMEOUT, root};

/// Helm 3 applies on the client, and Helm 4 on the server.
pub(super) const HELM_3: &str = "3.19.0";
pub(super) const HELM_4: &str = "4.2.0";

pub(super) struct Tools {
    pub(super) trial: Trial,
    /// Directories that are searched before the `PATH`.
    pub(super) directories: Vec<PathBuf>,
}

impl Tools {
    pub(super) fn with_helm(trial: &Trial, version: &str) -> Result<Self> {
        let mut tools = Self {
            trial: trial.clone(),
            directories: Vec::new(),
        };
        let package = format!("kubernetes-helm={version}");
        tools.install(&format!("helm-{version}"), &[&package])?;
        Ok(tools)
    }

    pub(super) fn install(&mut self, name: &str, packages: &[&str]) -> Result<()> {
        let programs = conda::environment(&self.trial, name, packages, |_| Ok(()))?.join("bin");
        self.directories.push(programs);
        Ok(())
    }

    /// Returns the only kubeconfig that the programs see. It exists once there is a control plane.
    pub(super) fn kubeconfig(&self) -> PathBuf {
        self.trial.dir().join("kubeconfig")
    }

    /// Returns a command that runs in the root of the repository. `line` is split at whitespace.
    pub(super) fn command(&self, line: &str) -> Result<Command> {
        let inherited = env::var_os("PATH").unwrap_or_default();
        let directories = self.directories.iter().cloned();
        let path: OsString = env::join_paths(directories.chain(env::split_paths(&inherited)))?;
        let mut command = Command::new("env");
        command.args(line.split_whitespace()).current_dir(root());
        command.env_clear().env("PATH", path);
        command.env("HOME", self.trial.dir());
        command.env("KUBECONFIG", self.kubeconfig());
        Ok(command)
    }

    /// Starts a server, whose log is named after its program.
    pub(super) fn spawn(&self, program: &str, arguments: &str) -> Result<Process> {
        let command = self.command(&format!("{program} {arguments}"))?;
        let log = self.trial.dir().join(format!("{program}.log"));
        Process::spawn(&self.trial, program, command, &log)
    }

    /// Returns the standard output and standard error of a command that must succeed.
    pub(super) fn run(&self, line: &str) -> Result<String> {
        let log = self.new_file("txt");
        process::run(&self.trial, line, self.command(line)?, &log, TIMEOUT)
    }

    /// Returns only the standard output of a command that must succeed.
    pub(super) fn output(&self, line: &str) -> Result<String> {
        let output = self.command(line)?.output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{line}: {stderr}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Checks that a command fails, and that its output contains `reason`.
    pub(super) fn rejects(&self, line: &str, reason: &str) -> Result<()> {
        let output = self.command(line)?.output()?;
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8_lossy(&printed);
        if output.status.success() || !printed.contains(reason) {
            bail!(
                "{line} should fail with {reason:?}; {}: {printed}",
                output.status
            );
        }
        Ok(())
    }

    /// Runs the upgrade script, and returns the pods that it replaced.
    pub(super) fn upgrade(&self, arguments: &str) -> Result<Vec<String>> {
        let printed = self.run(&format!("{UPGRADE} --timeout 600 {arguments}"))?;
        let pods = printed
            .lines()
            .filter_map(|line| line.strip_prefix("replacing "));
        Ok(pods.map(str::to_owned).collect())
    }

    /// Returns the JSON output of `kubectl get`.
    pub(super) fn get(&self, what: &str) -> Result<Value> {
        let text = self.output(&format!("kubectl get {what} --output json"))?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Writes a new file, and returns its path.
    pub(super) fn file(&self, content: impl ToString) -> Result<String> {
        let file = self.new_file("yaml");
        fs::write(&file, content.to_string())?;
        Ok(file.display().to_string())
    }

    fn new_file(&self, extension: &str) -> PathBuf {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        self.trial.dir().join(format!("{number}.{extension}"))
    }
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}
