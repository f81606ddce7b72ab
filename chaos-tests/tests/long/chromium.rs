//! Headless Chromium, driven by the Python scripts beside this file.

use std::{path::PathBuf, process::Command, time::Duration};

use anyhow::Result;
use weir_chaos_tests::{
    Trial,
    harness::{process::run, program, pypi, tools},
};

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(400);

const PLAYWRIGHT: &[&str] = &["playwright==1.66.1"];

pub(crate) struct Chromium {
    trial: Trial,
    program: PathBuf,
    python: PathBuf,
}

impl Chromium {
    pub(crate) fn install(trial: &Trial) -> Result<Self> {
        let program = tools::require("chromium", "chromium")?;
        let programs = pypi::programs(trial, "playwright", PLAYWRIGHT, |python| {
            Ok(python.install(PLAYWRIGHT, |_| {})?)
        })?;
        Ok(Self {
            trial: trial.clone(),
            program,
            python: programs.join("python3"),
        })
    }

    /// Runs `NAME.py`, which saves its screenshots in `target/NAME`.
    pub(crate) fn run(&self, name: &str, arguments: &[&str]) -> Result<()> {
        let mut script = Command::new(&self.python);
        script
            .arg("-B")
            .arg(program::workspace().join(format!("chaos-tests/tests/long/{name}.py")))
            .arg(&self.program)
            .arg(program::target_dir()?.join(name))
            .args(arguments);
        let log = self.trial.dir().join("browser.log");
        run(&self.trial, "the browser", script, &log, SCRIPT_TIMEOUT).map(drop)
    }
}
