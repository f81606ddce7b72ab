//! Programs from PyPI, each with a Python environment of its own.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Result;

use crate::{
    Trial,
    harness::{
        installed::{self, DOWNLOAD_LIMIT, refused},
        process::run,
        tools::Missing,
    },
};

/// Creating an empty virtual environment, on a machine busy with a build.
const VENV_LIMIT: Duration = Duration::from_secs(180);

/// A Python environment that is being made.
pub struct Environment<'a> {
    trial: &'a Trial,
    dir: &'a Path,
    log: PathBuf,
}

/// Has an environment with these packages, and returns its folder of programs. `make` installs
/// them where they are not installed yet; see [`installed::folder`].
pub fn programs(
    trial: &Trial,
    folder: &str,
    packages: &[&str],
    make: impl FnOnce(&Environment<'_>) -> Result<()>,
) -> Result<PathBuf> {
    let dir = installed::folder(trial, folder, packages, |dir| {
        let log = trial.dir().join(format!("{folder}-install.log"));
        let environment = Environment { trial, dir, log };
        environment.create()?;
        make(&environment)
    })?;
    Ok(dir.join("bin"))
}

/// Installs sccache, and returns the directory of its program.
pub fn sccache(trial: &Trial) -> Result<PathBuf> {
    let packages = ["sccache==0.16.0"];
    programs(trial, "sccache-0.16.0", &packages, |environment| {
        Ok(environment.install(&packages, |_| {})?)
    })
}

impl Environment<'_> {
    fn create(&self) -> Result<(), Missing> {
        let mut create = Command::new("python3");
        create.args(["-m", "venv"]).arg(self.dir);
        let created = run(self.trial, "python3 -m venv", create, &self.log, VENV_LIMIT);
        let why = "python3 makes no environment: apt-get install python3-venv";
        created.map(drop).map_err(|_| Missing(why.into()))
    }

    /// Installs packages, with more arguments or variables of `pip install`.
    pub fn install(
        &self,
        packages: &[&str],
        change: impl FnOnce(&mut Command),
    ) -> Result<(), Missing> {
        let mut pip = Command::new(self.dir.join("bin/pip"));
        pip.args(["install", "--quiet"]).args(packages);
        change(&mut pip);
        let installed = run(self.trial, "pip install", pip, &self.log, DOWNLOAD_LIMIT);
        installed
            .map(drop)
            .map_err(|error| refused(packages, &error))
    }

    /// Runs a line of Python in it.
    pub fn python(&self, code: &str) -> Result<()> {
        let mut python = Command::new(self.dir.join("bin/python3"));
        python.args(["-c", code]);
        run(self.trial, "python3", python, &self.log, VENV_LIMIT).map(drop)
    }
}
