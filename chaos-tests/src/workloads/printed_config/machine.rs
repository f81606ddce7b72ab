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
use parking_lot::Mutex;
use serde::Deserialize;

use super::Tool;
use crate::{
    Trial,
    faults::rig::Namespace,
    harness::{
        fleet::Fleet,
        local_proxy::{Launch, LocalProxy},
        process::run,
        program,
    },
};

/// Timeout that only catches hangs. Gradle takes about a minute to compile its scripts.
const BUILD_TIMEOUT: Duration = Duration::from_secs(400);

/// Runs a script in the workspace of the directory `$1`, after mounting that directory on `$2`.
const MOUNT_AND_RUN: &str = r#"mount --bind "$1" "$2"; cd "$2/home/workspace"; exec sh -ec "$3""#;

/// The port that `weir client-config --proxy` names. Each machine has a network of its own.
const PROXY_PORT: u16 = 8978;

const TOKEN_FILE: &str = "~/.config/weir/token";

/// The output of `weir client-config --json`.
#[derive(Clone, Deserialize)]
pub(super) struct Printed {
    destination: String,
    needs: Vec<Need>,
    pub(super) config: String,
}

#[derive(Clone, Deserialize)]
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
    /// `true` for a machine that exists at the same time as another. It needs its own network.
    pub(super) is_second: bool,
    /// The cache's URL, if the machine runs `weir proxy` for it on the default port.
    pub(super) proxied_url: Option<&'a str>,
}

/// A home directory with a workspace. All machines use the same path, because some tools hash it.
/// Only one machine can exist at a time, plus a second one whose scripts see that path through a
/// bind mount.
pub(super) struct Machine<'a> {
    trial: Trial,
    tool: &'a Tool,
    name: String,
    home: PathBuf,
    printed: Printed,
    network: Option<Arc<Namespace>>,
    variables: Vec<(String, String)>,
    /// Shell commands that change the environment of all later scripts.
    pub(super) environment: &'static str,
    /// The printed configuration, if it belongs in a shell profile.
    profile: String,
    runs: Cell<u32>,
    pub(super) proxy: Option<Arc<Mutex<LocalProxy>>>,
}

impl<'a> Machine<'a> {
    pub(super) fn new(
        access: &Access<'_>,
        tool: &'a Tool,
        name: &str,
        printed: &Printed,
    ) -> Result<Machine<'a>> {
        let trial = access.fleet.trial();
        let home = trial.dir().join(if access.is_second {
            "second-machines/home"
        } else {
            "machines/home"
        });
        ensure!(!home.exists(), "the previous machine is still in use");
        let mut machine = Machine {
            trial: trial.clone(),
            tool,
            name: name.to_owned(),
            home,
            printed: printed.clone(),
            network: access.network.clone(),
            variables: Vec::new(),
            environment: "",
            profile: String::new(),
            runs: Cell::new(0),
            proxy: None,
        };
        for (path, text) in &tool.files {
            append(&machine.path(path), text.as_bytes())?;
        }
        machine.paste()?;
        for need in &printed.needs {
            machine.provide(access, need)?;
        }
        if let Some(url) = access.proxied_url {
            write_token(&machine.token_file(), access.token)?;
            let mut launch = Launch::new(trial, url)?;
            (launch.port, launch.network) = (PROXY_PORT, access.network.clone());
            let launch = launch
                .with("--ca", &access.ca)
                .with("--token-file", machine.token_file());
            machine.proxy = Some(Arc::new(Mutex::new(launch.start()?)));
        }
        append(&machine.toolchain(), b"")?;
        machine.prepare(&format!("{}\n{}", tool.setup, tool.printed_commands))?;
        Ok(machine)
    }

    /// Follows the printed instructions again, without undoing them first.
    pub(super) fn set_up_again(&mut self) -> Result<()> {
        if !self.tool.has_unique_sections {
            self.paste()?;
        }
        self.prepare(self.tool.printed_commands).map(drop)
    }

    fn paste(&mut self) -> Result<()> {
        let Printed {
            destination,
            config,
            ..
        } = &self.printed;
        if destination.contains("shell") {
            self.profile += config
        } else {
            append(&self.path(destination), config.as_bytes())?
        }
        Ok(())
    }

    fn set_variable(&mut self, name: &str, value: &str) {
        self.variables.push((name.to_owned(), value.to_owned()));
    }

    /// Gives later scripts this token: in a file if the configuration supports that, and otherwise
    /// in `WEIR_TOKEN`.
    pub(super) fn use_token(&mut self, token: &str) -> Result<()> {
        self.variables.retain(|(name, _)| name != "WEIR_TOKEN");
        if self.printed.config.contains("WEIR_TOKEN_FILE") {
            let file = self.shared_home().join(&TOKEN_FILE[2..]);
            self.set_variable("WEIR_TOKEN_FILE", &file.to_string_lossy());
        } else if !self.printed.config.contains(TOKEN_FILE) {
            self.set_variable("WEIR_TOKEN", token);
        }
        write_token(&self.token_file(), token)
    }

    pub(super) fn token_file(&self) -> PathBuf {
        self.path(TOKEN_FILE)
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
        self.try_script(input, &self.tool.build_and_upload(input))
    }

    /// Like [`Self::try_build`], with the caller's own steps.
    pub(super) fn try_script(&self, input: &str, script: &str) -> Result<Option<Vec<u8>>> {
        let started = std::time::Instant::now();
        match self.output_of(input, script) {
            Err(error) if started.elapsed() >= BUILD_TIMEOUT => {
                Err(error.context("the build hangs"))
            }
            Err(error) => {
                self.trial.step(format!("{error:#}"));
                Ok(None)
            }
            Ok((output, _)) => Ok(Some(output)),
        }
    }

    /// Builds the project from this input, and returns its output and what the tool has printed.
    pub(super) fn build_with_log(&self, input: &str) -> Result<(Vec<u8>, String)> {
        self.output_of(input, &self.tool.build_and_upload(input))
    }

    fn output_of(&self, input: &str, script: &str) -> Result<(Vec<u8>, String)> {
        self.trial.step(format!("{}: build {input}", self.name));
        // The output may be behind a link that is valid only where the script runs.
        let log = self.run(&format!("{script}\ncat {} > ~/output", self.tool.output))?;
        let output = fs::read(self.path("~/output"))?;
        ensure!(!output.is_empty(), "the output is empty");
        Ok((output, log))
    }

    /// Returns the file that represents the compiler in projects without a real one.
    pub(super) fn toolchain(&self) -> PathBuf {
        self.path(self.tool.input).with_file_name("toolchain")
    }

    /// Runs a shell script in the workspace, and returns what it printed.
    pub(super) fn run(&self, script: &str) -> Result<String> {
        self.prepare(&format!("{}{script}", self.profile))
    }

    /// Like [`Self::run`], but without the configuration for the shell.
    pub(super) fn prepare(&self, script: &str) -> Result<String> {
        let home = self.shared_home();
        let dirs = [home.join("bin")].into_iter();
        let dirs = dirs.chain(self.tool.path.iter().cloned());
        let system = ["/usr/bin", "/bin", "/usr/sbin", "/sbin"].map(PathBuf::from);
        let mut shell = Command::new(if home == self.home { "sh" } else { "unshare" });
        if home == self.home {
            shell.arg("-ec");
        } else {
            let machines = [&self.home, &home].map(|path| path.with_file_name(""));
            shell
                .args(["--mount", "sh", "-ec", MOUNT_AND_RUN, "sh"])
                .args(machines);
        }
        shell
            .arg(format!("{}\n{script}", self.environment))
            .current_dir(self.path(""))
            .env_clear()
            .env("PATH", env::join_paths(dirs.chain(system))?)
            .env("HOME", &home)
            .envs([
                ("USER", "builder"),
                ("LC_ALL", "C.UTF-8"),
                ("NO_COLOR", "1"),
            ])
            .envs(self.tool.variables.iter().cloned())
            .envs(self.variables.iter().cloned());
        let log = self.next_log();
        self.runs.set(self.runs.get() + 1);
        let _inside = self
            .network
            .as_ref()
            .map(|namespace| namespace.enter())
            .transpose()?;
        run(&self.trial, self.tool.name, shell, &log, BUILD_TIMEOUT)
    }

    /// Returns the home directory as the scripts of every machine see it.
    fn shared_home(&self) -> PathBuf {
        self.trial.dir().join("machines/home")
    }

    /// Returns the log file of the next script.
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
            ("variable", "WEIR_TOKEN") => self.set_variable(&need.name, access.token),
            ("program", "weir") => {
                fs::create_dir_all(self.home.join("bin"))?;
                symlink(program::weir(&self.trial)?, self.home.join("bin/weir"))?;
            }
            ("file", "token") => write_token(&path, access.token)?,
            ("file", "ca.pem") => append(&path, &fs::read(&access.ca)?)?,
            ("file", "client.crt") => append(&path, &issued("ci.crt")?)?,
            ("file", "client.key") => append(&path, &issued("ci.key")?)?,
            // The tool's setup commands write the contents.
            ("file", "nix.key" | "nix.pub") => append(&path, b"")?,
            // A printed command creates this file from the certificate and the key.
            ("file", "client.p12") => {
                append(&self.path("client.crt"), &issued("ci.crt")?)?;
                append(&self.path("client.key"), &issued("ci.key")?)?;
            }
            (kind, _) => bail!("cannot provide the {kind} {}", need.name),
        }
        Ok(())
    }

    /// Resolves a path that is relative to the workspace or starts with `~/`.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        match path.strip_prefix("~/") {
            Some(below) => self.home.join(below),
            None => self.home.join("workspace").join(path),
        }
    }
}

impl Drop for Machine<'_> {
    /// Stops the tool's server, and moves the home directory out of the way. Errors are ignored
    /// here, because they make the next machine fail.
    fn drop(&mut self) {
        if !self.tool.stop.is_empty() {
            let _ = self.prepare(self.tool.stop);
        }
        let _ = fs::rename(&self.home, self.home.with_file_name(&self.name));
    }
}

/// Replaces a token file atomically, because a running tool may be reading it.
pub(super) fn write_token(file: &Path, token: &str) -> Result<()> {
    let new = file.with_extension("new");
    append(&new, format!("{token}\n").as_bytes())?;
    Ok(fs::rename(new, file)?)
}

fn append(file: &Path, bytes: &[u8]) -> Result<()> {
    fs::create_dir_all(file.parent().context("the file has no parent directory")?)?;
    let before = fs::read(file).unwrap_or_default();
    Ok(fs::write(file, [&before, bytes].concat())?)
}
