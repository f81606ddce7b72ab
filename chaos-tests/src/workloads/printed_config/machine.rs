//! A client machine, set up by following the instructions that `weir client-config` prints.

use std::{
    cell::Cell,
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;

use super::Tool;
use crate::{
    Trial,
    faults::rig::Namespace,
    harness::{fleet::Fleet, process::run, program},
};

/// A bound for a hang. Gradle compiles its scripts for about a minute.
const BUILD_LIMIT: Duration = Duration::from_secs(400);

/// The output of `weir client-config --json`.
#[derive(Deserialize)]
pub(super) struct Printed {
    destination: String,
    needs: Vec<Need>,
    pub(super) config: String,
}

#[derive(Deserialize)]
struct Need {
    kind: String,
    name: String,
}

/// How a machine reaches its cache.
pub(super) struct Access<'a> {
    pub(super) fleet: &'a Fleet,
    pub(super) ca: PathBuf,
    pub(super) token: &'a str,
    /// The machine's network, if it is not that of the calling thread.
    pub(super) network: Option<Arc<Namespace>>,
}

/// A home directory with a workspace. All machines have the same path, because some tools hash
/// it, so only one can exist at a time.
pub(super) struct Machine<'a> {
    trial: Trial,
    tool: &'a Tool,
    name: String,
    home: PathBuf,
    network: Option<Arc<Namespace>>,
    variables: Vec<(String, String)>,
    /// The configuration, if it is for a shell.
    profile: String,
    runs: Cell<u32>,
}

impl<'a> Machine<'a> {
    pub(super) fn new(
        access: &Access<'_>,
        tool: &'a Tool,
        name: &str,
        printed: &Printed,
    ) -> Result<Machine<'a>> {
        let trial = access.fleet.trial();
        let home = trial.dir().join("machines/home");
        ensure!(!home.exists(), "the previous machine is still in use");
        let mut machine = Machine {
            trial: trial.clone(),
            tool,
            name: name.to_owned(),
            home,
            network: access.network.clone(),
            variables: Vec::new(),
            profile: String::new(),
            runs: Cell::new(0),
        };
        for (path, text) in &tool.files {
            append(&machine.path(path), text.as_bytes())?;
        }
        match printed.destination.contains("shell") {
            true => machine.profile = printed.config.clone(),
            false => append(
                &machine.path(&printed.destination),
                printed.config.as_bytes(),
            )?,
        }
        for need in &printed.needs {
            machine.provide(access, need)?;
        }
        append(&machine.toolchain(), b"")?;
        if !tool.setup.is_empty() {
            machine.prepare(&tool.setup)?;
        }
        Ok(machine)
    }

    /// Builds the project from this input, and returns its output. A warning is an error.
    pub(super) fn build(&self, input: &str) -> Result<Vec<u8>> {
        let (output, log) = self.build_with_log(input)?;
        let is_warning = |line: &&str| {
            let lower = line.to_lowercase().replace(" 0 errors", "");
            let words = ["warn", "error", "could not", "failed to", "unable to"];
            words.iter().any(|word| lower.contains(word))
        };
        let warning = log.lines().find(is_warning);
        ensure!(warning.is_none(), "{}: {warning:?} in\n{log}", self.name);
        Ok(output)
    }

    /// Returns the output of a build that may warn, or `None` if it fails. Only a hang is an error.
    pub(super) fn try_build(&self, input: &str) -> Result<Option<Vec<u8>>> {
        let begun = std::time::Instant::now();
        match self.build_with_log(input) {
            Err(error) if begun.elapsed() >= BUILD_LIMIT => Err(error),
            Err(error) => {
                self.trial.step(format!("{error:#}"));
                Ok(None)
            }
            Ok((output, _)) => Ok(Some(output)),
        }
    }

    /// Builds the project from this input, and returns its output and what the tool has printed.
    pub(super) fn build_with_log(&self, input: &str) -> Result<(Vec<u8>, String)> {
        self.trial.step(format!("{}: build {input}", self.name));
        fs::write(
            self.path(self.tool.input),
            format!("#include <system.h>\nint {input};\n"),
        )?;
        let log = self.run(self.tool.build)?;
        let output = fs::read(self.path(self.tool.output)).context(self.tool.output)?;
        ensure!(!output.is_empty(), "the output is empty");
        Ok((output, log))
    }

    /// The file that stands for the compiler in the projects that have none.
    pub(super) fn toolchain(&self) -> PathBuf {
        self.path(self.tool.input).with_file_name("toolchain")
    }

    /// Runs a shell script in the workspace, and returns what it printed.
    pub(super) fn run(&self, script: &str) -> Result<String> {
        self.prepare(&format!("{}{script}", self.profile))
    }

    /// Like [`Self::run`], but without the configuration for the shell.
    pub(super) fn prepare(&self, script: &str) -> Result<String> {
        let dirs = [self.home.join("bin")].into_iter();
        let dirs = dirs.chain(self.tool.path.iter().cloned());
        let system = ["/usr/bin", "/bin", "/usr/sbin", "/sbin"].map(PathBuf::from);
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", script])
            .current_dir(self.path(""))
            .env_clear()
            .env("PATH", env::join_paths(dirs.chain(system))?)
            .env("HOME", &self.home)
            .envs([
                ("USER", "builder"),
                ("LC_ALL", "C.UTF-8"),
                ("NO_COLOR", "1"),
            ])
            .envs(self.tool.variables.iter().cloned())
            .envs(self.variables.iter().cloned());
        let log = self.next_log();
        self.runs.set(self.runs.get() + 1);
        let _inside = self.network.as_ref().map(|it| it.enter()).transpose()?;
        run(&self.trial, self.tool.name, shell, &log, BUILD_LIMIT)
    }

    /// The file that gets the output of the next script.
    pub(super) fn next_log(&self) -> PathBuf {
        self.trial
            .dir()
            .join(format!("{}-{}.log", self.name, self.runs.get() + 1))
    }

    fn provide(&mut self, access: &Access<'_>, need: &Need) -> Result<()> {
        let issued = |name| fs::read(access.fleet.certificate(name));
        let path = self.path(&need.name);
        let file_name = need.name.rsplit('/').next().unwrap_or_default();
        match (need.kind.as_str(), file_name) {
            ("variable", "WEIR_TOKEN") => {
                let variable = (need.name.clone(), access.token.to_owned());
                self.variables.push(variable);
            }
            ("program", "weir") => {
                fs::create_dir_all(self.home.join("bin"))?;
                symlink(program::weir(&self.trial)?, self.home.join("bin/weir"))?;
            }
            ("file", "token") => append(&path, format!("{}\n", access.token).as_bytes())?,
            ("file", "ca.pem") => append(&path, &fs::read(&access.ca)?)?,
            ("file", "client.crt") => append(&path, &issued("ci.crt")?)?,
            ("file", "client.key") => append(&path, &issued("ci.key")?)?,
            // The tool's setup fills them.
            ("file", "nix.key" | "nix.pub") => append(&path, b"")?,
            // A printed command makes it from these two.
            ("file", "client.p12") => {
                append(&self.path("client.crt"), &issued("ci.crt")?)?;
                append(&self.path("client.key"), &issued("ci.key")?)?;
            }
            (kind, _) => bail!("no {kind} {} can be provided", need.name),
        }
        Ok(())
    }

    /// A path that is relative to the workspace, or starts with `~/`.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        match path.strip_prefix("~/") {
            Some(below) => self.home.join(below),
            None => self.home.join("workspace").join(path),
        }
    }
}

impl Drop for Machine<'_> {
    /// Stops the tool's server, and moves the home directory out of the way. If either fails, the
    /// next machine does.
    fn drop(&mut self) {
        if !self.tool.stop.is_empty() {
            let _ = self.prepare(self.tool.stop);
        }
        let _ = fs::rename(&self.home, self.home.with_file_name(&self.name));
    }
}

fn append(file: &Path, bytes: &[u8]) -> Result<()> {
    fs::create_dir_all(file.parent().context("a file is in a directory")?)?;
    let before = fs::read(file).unwrap_or_default();
    Ok(fs::write(file, [&before, bytes].concat())?)
}
