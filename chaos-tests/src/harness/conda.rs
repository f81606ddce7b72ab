//! Programs from conda-forge, installed with micromamba.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::{
    Trial,
    harness::{
        installed::{self, DOWNLOAD_TIMEOUT, install_error},
        process::run,
        tools::{Missing, find},
    },
};

/// Arguments that select conda-forge, and ignore the user's configured channels.
const CHANNEL: [&str; 3] = ["--override-channels", "--channel", "conda-forge"];

/// A conda environment that is being created.
pub struct Environment<'a> {
    trial: &'a Trial,
    pub prefix: &'a Path,
    log: PathBuf,
}

/// Returns the prefix of an environment with these packages. If it does not exist yet, this
/// creates it and calls `finish`; see [`installed::directory`].
pub fn environment(
    trial: &Trial,
    name: &str,
    packages: &[&str],
    finish: impl FnOnce(&Environment<'_>) -> Result<()>,
) -> Result<PathBuf> {
    installed::directory(trial, name, packages, |prefix| {
        let log = trial.dir().join(format!("{name}-install.log"));
        let environment = Environment { trial, prefix, log };
        environment.install("create", packages)?;
        finish(&environment)
    })
}

impl Environment<'_> {
    /// Adds one package and none of its dependencies.
    pub(crate) fn add_without_dependencies(&self, package: &str) -> Result<()> {
        // `--no-deps` still fails if a dependency does not exist. A URL skips the solver.
        let mut search = micromamba()?;
        search.args(["search", "--json", package]).args(CHANNEL);
        let log = self.log.with_extension("json");
        let found = run(self.trial, "micromamba", search, &log, DOWNLOAD_TIMEOUT);
        let found = found.map_err(|error| install_error(&[package], &error))?;
        let found: Value = serde_json::from_str(&found).context("micromamba search")?;
        let url = found["result"]["pkgs"][0]["url"].as_str();
        let url = url.ok_or_else(|| Missing(format!("conda-forge has no {package}")))?;
        Ok(self.install("install", &[url])?)
    }

    /// Adds packages from PyPI to an environment with pip.
    pub(crate) fn add_from_pypi(&self, packages: &[&str]) -> Result<()> {
        let mut pip = Command::new(self.prefix.join("bin/pip"));
        pip.args(["install", "--quiet"]).args(packages);
        let installed = run(self.trial, "pip install", pip, &self.log, DOWNLOAD_TIMEOUT);
        installed.map_err(|error| install_error(packages, &error))?;
        Ok(())
    }

    fn install(&self, verb: &str, packages: &[&str]) -> Result<(), Missing> {
        let mut command = micromamba()?;
        command.args([verb, "--yes", "--prefix"]).arg(self.prefix);
        command.args(CHANNEL).args(packages);
        let installed = run(
            self.trial,
            "micromamba",
            command,
            &self.log,
            DOWNLOAD_TIMEOUT,
        );
        installed.map_err(|error| install_error(packages, &error))?;
        Ok(())
    }
}

/// Returns the path of micromamba.
pub(crate) fn installer() -> Result<PathBuf, Missing> {
    let advice = "micromamba is missing: install it from https://mamba.readthedocs.io";
    find("micromamba").ok_or_else(|| Missing(advice.into()))
}

fn micromamba() -> Result<Command, Missing> {
    installer().map(Command::new)
}
