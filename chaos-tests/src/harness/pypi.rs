//! Programs from PyPI, each in its own virtual environment.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Result;

use crate::{
    Trial,
    harness::{
        installed::{self, DOWNLOAD_TIMEOUT, install_error},
        process::run,
        program,
        tools::Missing,
    },
};

/// Timeout for creating an empty virtual environment on a machine that is busy with a build.
const VENV_TIMEOUT: Duration = Duration::from_secs(180);

/// A virtual environment that is being created.
pub struct Environment<'a> {
    trial: &'a Trial,
    dir: &'a Path,
    log: PathBuf,
}

/// Returns the `bin` directory of an environment with these packages. If they are not installed
/// yet, calls `make` to install them; see [`installed::directory`].
pub fn programs(
    trial: &Trial,
    directory: &str,
    packages: &[&str],
    make: impl FnOnce(&Environment<'_>) -> Result<()>,
) -> Result<PathBuf> {
    let dir = installed::directory(trial, directory, packages, |dir| {
        let log = trial.dir().join(format!("{directory}-install.log"));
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
        // Version managers choose Python by the file `.python-version` in this directory.
        create.current_dir(program::workspace());
        create.args(["-m", "venv"]).arg(self.dir);
        let created = run(
            self.trial,
            "python3 -m venv",
            create,
            &self.log,
            VENV_TIMEOUT,
        );
        let reason = "python3 cannot create a virtual environment: apt-get install python3-venv";
        created.map(drop).map_err(|_| Missing(reason.into()))
    }

    /// Installs packages. `change` can add arguments or environment variables to `pip install`.
    pub fn install(
        &self,
        packages: &[&str],
        change: impl FnOnce(&mut Command),
    ) -> Result<(), Missing> {
        let mut pip = Command::new(self.dir.join("bin/pip"));
        pip.args(["install", "--quiet"]).args(packages);
        change(&mut pip);
        let installed = run(self.trial, "pip install", pip, &self.log, DOWNLOAD_TIMEOUT);
        installed
            .map(drop)
            .map_err(|error| install_error(packages, &error))
    }
}
