//! Checks command lines that are not run: the program must accept every argument.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

/// Programs whose command lines are checked.
const NAMES: [&str; 4] = ["weir", "chaos", "cargo", "bash"];

/// The cargo options that name a part of the workspace, in their long forms.
const PARTS: [&str; 6] = [
    "--package",
    "--bin",
    "--test",
    "--bench",
    "--example",
    "--profile",
];

pub(crate) struct Programs {
    weir: PathBuf,
    root: PathBuf,
    /// The options of [`PARTS`] with each valid value, such as `--bench store`.
    parts: BTreeSet<String>,
}

impl Programs {
    pub(crate) fn new(weir: PathBuf, root: &Path) -> Result<Programs> {
        Ok(Programs {
            weir,
            root: root.to_owned(),
            parts: parts(root)?,
        })
    }

    /// Checks a line if it calls one of [`NAMES`]. Returns whether it does.
    pub(crate) fn check(&self, line: &str) -> Result<bool> {
        let Some((name, words)) = command(line) else {
            return Ok(false);
        };
        self.check_call(name, &words)
            .with_context(|| format!("in `{line}`"))?;
        Ok(true)
    }

    fn check_call(&self, name: &str, words: &[String]) -> Result<()> {
        let program = match name {
            "cargo" => return self.check_cargo(words),
            "bash" => {
                // Without arguments, `bash` is only the name of a shell, as in `weir completions`.
                let Some(script) = words.first() else {
                    return Ok(());
                };
                ensure!(self.root.join(script).is_file(), "there is no {script}");
                return Ok(());
            }
            "weir" => &*self.weir,
            _ => Path::new(env!("CARGO_BIN_EXE_chaos")),
        };
        // With `--help` last, the program parses all arguments and runs nothing. The words after
        // `--` are left out, because the program would pass them and `--help` on to another one.
        let words = words.split(|word| word == "--").next().unwrap_or_default();
        let output = Command::new(program).args(words).arg("--help").output()?;
        let message = String::from_utf8_lossy(&output.stderr);
        // Prose may end a command with an option and omit its value.
        let omits_value = words
            .last()
            .is_some_and(|last| message.contains(&format!("a value is required for '{last} ")));
        ensure!(output.status.success() || omits_value, "{}", message.trim());
        Ok(())
    }

    /// Checks the targets of a cargo command, and the arguments of the program that it runs.
    fn check_cargo(&self, words: &[String]) -> Result<()> {
        let mut halves = words.splitn(2, |word| word == "--");
        let [own, words] = [(); 2].map(|()| halves.next().unwrap_or_default());
        for pair in own.windows(2) {
            let option = match &*pair[0] {
                "-p" => "--package",
                other => other,
            };
            let name = &pair[1];
            let part = format!("{option} {name}");
            if PARTS.contains(&option) && !self.parts.contains(&part) {
                bail!("this workspace has no {part}");
            }
            if option == "--bin" && !words.is_empty() {
                self.check_call(name, words)?;
            }
        }
        Ok(())
    }
}

/// Returns the `weir` commands in the messages and help texts of a source file: those in backticks,
/// after a colon, and under "Examples". Each command is cut off before the first value that the
/// program fills in.
pub(crate) fn advice(source: &str) -> Vec<String> {
    let source = source
        .split("#[cfg(test)]\nmod ")
        .next()
        .unwrap_or_default();
    let lines = source.split("\\\n").map(str::trim_start);
    let source: String = lines.collect();
    let starts = ["`weir ", ": weir ", "///   weir "].into_iter();
    let rests = starts.flat_map(|start| source.split(start).skip(1));
    let command = |rest: &str| {
        let end = rest
            .find(['`', '"', '\n', '\\', ';', ')'])
            .unwrap_or(rest.len());
        let is_literal = |word: &&str| {
            !word.contains(['{', '$', '…']) && !["--", ">>", "&&", "||", "COMMAND"].contains(word)
        };
        let words = Vec::from_iter(rest[..end].split(' ').take_while(is_literal));
        format!("weir {}", words.join(" ").trim_end_matches(['.', ',']))
    };
    rests.map(command).collect()
}

/// Returns the program and its arguments, if a line calls one of [`NAMES`].
fn command(line: &str) -> Option<(&str, Vec<String>)> {
    let line = line.split(" #").next().unwrap_or_default();
    let line = line.trim_start_matches("(umask 077; ");
    let is_variable = |word: &&str| {
        let name = word.split('/').next();
        name.is_some_and(|name| name.contains('='))
    };
    let mut words = line.split_whitespace().skip_while(is_variable);
    let name = words.next()?.rsplit('/').next()?;
    // The arguments end at a redirection or a pipe.
    let words = words.take_while(|word| ![">", "<", "|"].contains(word));
    let words = words.map(|word| word.replace(['\'', '"'], ""));
    NAMES.contains(&name).then(|| (name, words.collect()))
}

fn parts(root: &Path) -> Result<BTreeSet<String>> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(["metadata", "--no-deps", "--format-version", "1"])
        .current_dir(root)
        .output()?;
    let metadata: Value =
        serde_json::from_slice(&output.stdout).context("cargo metadata printed invalid JSON")?;
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut parts = BTreeSet::new();
    for package in list(&metadata["packages"]) {
        parts.insert(format!("--package {}", text(&package["name"])));
        for target in list(&package["targets"]) {
            let kind = text(&target["kind"][0]);
            parts.insert(format!("--{kind} {}", text(&target["name"])));
        }
    }
    let manifest: toml::Table = fs::read_to_string(root.join("Cargo.toml"))?.parse()?;
    let profiles = manifest["profile"]
        .as_table()
        .context("Cargo.toml has no profiles")?;
    parts.extend(profiles.keys().map(|name| format!("--profile {name}")));
    Ok(parts)
}

#[test]
fn commands_are_distinguished_from_other_text() {
    let check = |line, expected: Option<(&str, &[&str])>| {
        let expected = expected.map(|(name, words)| (name, words.iter().map(ToString::to_string)));
        let expected = expected.map(|(name, words)| (name, words.collect()));
        assert_eq!(command(line), expected, "{line}");
    };
    let status = Some(("weir", &["status", "--json"][..]));
    check("weir status --json  # text", status);
    check("A=1 target/debug/chaos list", Some(("chaos", &["list"])));
    check("weir.toml", None);
    check("bst build hello.bst", None);
}

#[test]
fn unknown_arguments_are_reported() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let programs = Programs::new("no-such-program".into(), &root).unwrap();
    for (line, message) in [
        ("cargo test -p weir-happiness", "--package weir-happiness"),
        ("cargo bench --bench happiness", "--bench happiness"),
        ("cargo build --profile happiness", "--profile happiness"),
        ("cargo run --bin chaos -- happiness", "happiness"),
        ("bash .ci/happiness", ".ci/happiness"),
        ("chaos run --happiness", "--happiness"),
    ] {
        let error = format!("{:#}", programs.check(line).unwrap_err());
        assert!(error.contains(message), "{line}: {error}");
    }
    assert!(
        programs
            .check("cargo build --release -p weir-node --bin weir")
            .unwrap()
    );
    assert!(!programs.check("bst build hello.bst").unwrap());
}
