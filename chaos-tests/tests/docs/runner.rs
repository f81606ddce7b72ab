//! Runs the blocks of a page, and checks their output. A [`Site`] provides the machines.

use std::{
    env, fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{process, program},
    workloads::buildstream::BuildStream,
};

use crate::{blocks::Block, scripts};

/// Only a script that hangs reaches this timeout.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(300);

/// The shell prints this before each command. The default would hide the added lines of a diff.
const TRACE_PREFIX: &str = "+run ";

/// The pages may name the machines `cache-1` to `cache-5`.
pub(crate) const MAX_MACHINES: u8 = 5;

/// These variables would make a command use other files, CAs or networks than the trial's.
const FOREIGN_VARIABLES: [&str; 12] = [
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "CURL_CA_BUNDLE",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "HTTPS_PROXY",
    "https_proxy",
    "ALL_PROXY",
    "all_proxy",
    "XDG_CACHE_HOME",
    "XDG_CONFIG_HOME",
    "XDG_DATA_HOME",
    "WEIR_CONFIG",
];

/// The units in sample output change from run to run, as its numbers do.
const UNITS: [&str; 11] = [
    "B", "KiB", "MiB", "GiB", "TiB", "ms", "s", "min", "h", "d", "%",
];

/// The machines that a page refers to. Each has a home directory in the trial.
pub(crate) trait Site {
    /// Replaces the names, paths and addresses of the pages with those of the trial.
    fn translate(&self, _machine: &str, text: &str) -> Result<String> {
        Ok(text.into())
    }

    /// Adapts a file that a page shows for `cache-1` to this machine.
    fn adapt_file(&self, _machine: &str, _file: &str, text: &str) -> Result<String> {
        Ok(text.into())
    }

    /// Sets the variables of a shell on this machine.
    fn configure(&self, machine: &str, shell: &mut Command) -> Result<()>;

    /// Returns the directories whose programs take precedence over all others.
    fn programs(&self) -> Vec<PathBuf> {
        Vec::new()
    }
}

pub(crate) struct Runner<S> {
    pub(crate) trial: Trial,
    pub(crate) site: S,
    path: Vec<PathBuf>,
}

impl<S: Site> Runner<S> {
    pub(crate) fn new(trial: &Trial, site: S, bst: Option<&BuildStream>) -> Result<Self> {
        let bin = trial.dir().join("bin");
        fs::create_dir(&bin)?;
        // The trial kills leftover processes whose path is inside its directory.
        symlink(program::weir(trial)?, bin.join("program"))?;
        for (name, script) in scripts::ALL {
            write(&bin.join(name), script, 0o755)?;
        }
        let mut path = site.programs();
        path.push(bin);
        path.extend(bst.and_then(|bst| bst.bst.parent()).map(PathBuf::from));
        path.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
        path.extend(["/usr/sbin", "/sbin"].map(PathBuf::from));
        let trial = trial.clone();
        Ok(Self { trial, site, path })
    }

    pub(crate) fn home(&self, machine: &str) -> Result<PathBuf> {
        let home = self.trial.dir().join(machine);
        fs::create_dir_all(&home)?;
        Ok(home)
    }

    /// Runs a block, or writes it to its file, on the machines that it names or else on `default`.
    pub(crate) fn run_block(&self, default: &str, block: &Block) -> Result<()> {
        if block.is_skipped() {
            return Ok(());
        }
        let machines = block.notes("on").next().unwrap_or(default);
        let subjects: Vec<_> = block.notes("for").next().unwrap_or("").split(' ').collect();
        for machine in machines.split(' ') {
            for subject in &subjects {
                let rename = |text: &str| text.replace(subjects[0], subject);
                self.run_once(machine, block, rename).with_context(|| {
                    format!(
                        "{} fails on {machine}. If it can never run here, give it the note `not_run`",
                        block.place
                    )
                })?;
            }
        }
        Ok(())
    }

    #[expect(clippy::print_stdout, reason = "authors copy sample output from it")]
    fn run_once(
        &self,
        machine: &str,
        block: &Block,
        rename: impl Fn(&str) -> String,
    ) -> Result<()> {
        if let Some(file) = block.notes("file").next() {
            let text = self.site.adapt_file(machine, file, &block.text)?;
            let text = self.site.translate(machine, &text)?;
            write(&self.home(machine)?.join(file), &text, 0o600)?;
        }
        if !block.is_shell {
            return Ok(());
        }
        self.trial.step(format!("{} on {machine}", block.place));
        for line in block.notes("before") {
            self.run(machine, &rename(line))?;
        }
        let output = self.run(machine, &rename(&block.text))?;
        println!("--- {}\n{}{output}", block.place, block.text);
        let squeezed = Vec::from_iter(output.split_whitespace()).join(" ");
        for text in block.notes("shows") {
            let text = self.site.translate(machine, text)?;
            ensure!(squeezed.contains(&text), "{text:?} is not in:\n{output}");
        }
        for sample in self.site.translate(machine, &block.output)?.lines() {
            let is_printed = output.lines().any(|line| resembles(line, sample));
            ensure!(is_printed, "no line resembles {sample:?} in:\n{output}");
        }
        for line in block.notes("after") {
            self.run(machine, &rename(line))?;
        }
        Ok(())
    }

    /// Runs a script and returns its output. An error also lists the commands that ran.
    pub(crate) fn run(&self, machine: &str, script: &str) -> Result<String> {
        let shell = self.shell(machine, script)?;
        let log = self.trial.dir().join("block.log");
        let printed = process::run(&self.trial, "the script", shell, &log, SCRIPT_TIMEOUT)?;
        // A failed trial prints every remaining log, so only the failing script's log is retained.
        fs::remove_file(log)?;
        let lines = printed
            .lines()
            .filter(|line| !line.starts_with(TRACE_PREFIX));
        Ok(lines.collect::<Vec<_>>().join("\n"))
    }

    /// Returns a shell that runs the machine's `.profile`, and then a script.
    pub(crate) fn shell(&self, machine: &str, script: &str) -> Result<Command> {
        let home = self.home(machine)?;
        let script = self.site.translate(machine, script)?;
        let script =
            format!("[ ! -f ~/.profile ] || . ~/.profile; PS4='{TRACE_PREFIX}'; set -x\n{script}");
        let mut shell = Command::new("sh");
        shell
            .args(["-eu", "-c", &script])
            .current_dir(&home)
            .env("HOME", &home)
            .env("LC_ALL", "C.UTF-8")
            .env("PATH", env::join_paths(&self.path)?);
        for variable in FOREIGN_VARIABLES {
            shell.env_remove(variable);
        }
        self.site.configure(machine, &mut shell)?;
        Ok(shell)
    }
}

fn write(file: &Path, text: &str, mode: u32) -> Result<()> {
    fs::create_dir_all(file.parent().context("the file has no parent directory")?)?;
    fs::write(file, text)?;
    Ok(fs::set_permissions(file, fs::Permissions::from_mode(mode))?)
}

/// Returns `true` if a line has the words of a sample in the same order, ignoring numbers, IDs and
/// units.
fn resembles(line: &str, sample: &str) -> bool {
    let varies = |word: &str| {
        word.contains(|word: char| word.is_ascii_digit() || word == '…')
            || UNITS.contains(&word.trim_end_matches([',', ';', '.', ')']))
    };
    let mut words = line.split_whitespace();
    let mut expected = sample.split_whitespace().filter(|word| !varies(word));
    // A count may be 1 on only one side, which changes the adjacent nouns and verbs.
    let has_one = |text: &str| text.split_whitespace().any(|word| word == "1");
    let ignores_plural = has_one(line) || has_one(sample);
    expected.all(|expected| {
        words.any(|word| {
            word == expected || (ignores_plural && singular(word) == singular(expected))
        })
    })
}

fn singular(word: &str) -> &str {
    match word {
        "is" | "are" => "is",
        "was" | "were" => "was",
        "pushes" => "push",
        _ => word.strip_suffix('s').unwrap_or(word),
    }
}

/// Returns 3 for `cache-3`.
pub(crate) fn number(machine: &str) -> Result<u8> {
    let number = machine
        .strip_prefix("cache-")
        .and_then(|rest| rest.parse().ok());
    let number = number.filter(|number| (1..=MAX_MACHINES).contains(number));
    number.with_context(|| format!("no machine is called {machine:?}"))
}

/// Returns `c` for `cache-3`.
pub(crate) fn zone(machine: &str) -> Result<char> {
    Ok(char::from(b'a' + number(machine)? - 1))
}

/// Replaces names in a single pass, so a replacement is never replaced again.
pub(crate) fn replace(text: &str, names: &[(String, String)]) -> String {
    let mut replaced = String::new();
    let mut rest = text;
    while let Some(next) = rest.chars().next() {
        let name = names.iter().find(|(name, _)| rest.starts_with(name));
        let (len, put) = match name {
            Some((name, put)) => (name.len(), &**put),
            None => (next.len_utf8(), &rest[..next.len_utf8()]),
        };
        replaced += put;
        rest = &rest[len..];
    }
    replaced
}

#[test]
fn names_are_replaced_once() {
    let names = [("a", "b"), ("b", "c")].map(|(name, put)| (name.into(), put.into()));
    assert_eq!(replace("abä", &names), "bcä");
}

#[test]
fn output_may_differ_from_its_sample_only_in_figures_and_omitted_words() {
    let line = "healthy · 3 nodes · used 12 KiB, up 5s";
    assert!(resembles(line, "healthy … used 1.5 GiB, up 3d"));
    assert!(resembles("1 ref is in 2 packs", "3 refs are in 1 pack"));
    assert!(!resembles("2 ref is pinned", "3 refs are pinned"));
    assert!(!resembles(line, "degraded · 3 nodes"));
    assert!(!resembles(line, "used 12 KiB, healthy"));
}
