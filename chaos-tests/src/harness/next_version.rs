//! Builds a simulated next version of `weir`: the current sources with the edits in
//! `next-version.toml`, which include one format change.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::{
    Trial,
    harness::{
        process::run,
        program,
        sources::{
            self, Files,
            edit::{self, Edit},
        },
    },
};

/// Path of the edits, relative to the repository root.
const TABLE: &str = "chaos-tests/next-version.toml";

/// An empty example program. Cargo enables the test features of dependencies only when it builds a
/// test or an example, and with other features it would compile them again.
const EXAMPLE: &str = "proto/examples/features.rs";

/// Timeout for the build, including all dependencies, on two slow cores.
const BUILD_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    #[serde(rename = "edit")]
    edits: Vec<Edit>,
}

/// Builds the next version, and returns the path of its program.
pub fn build(trial: &Trial) -> Result<PathBuf> {
    trial.step("building the next version of weir");
    let target = program::target_dir()?;
    let copy = target.join("next-version");
    sources::write(&copy, edited()?)?;
    let mut cargo = program::cargo();
    cargo
        .args([
            "build",
            "--workspace",
            "--bin",
            "weir-next",
            "--example",
            "features",
        ])
        .args(["--profile", &program::profile()?])
        .arg("--manifest-path")
        .arg(copy.join("Cargo.toml"))
        .arg("--target-dir")
        .arg(&target);
    let log = trial.dir().join("cargo-next.log");
    run(trial, "cargo build", cargo, &log, BUILD_TIMEOUT)?;
    let weir = program::profile_dir()?.join("weir-next");
    ensure!(weir.is_file(), "cargo did not build {}", weir.display());
    Ok(weir)
}

fn edited() -> Result<Files> {
    let mut files = sources::read(program::workspace())?;
    let table = files
        .get(TABLE)
        .with_context(|| format!("there is no {TABLE}"))?;
    let Table { edits } = toml::from_slice(table)?;
    let fit = edit::apply_all(&mut files, edits.iter());
    fit.with_context(|| {
        format!("{TABLE} does not fit the sources; `find` is a text that occurs once in `file`")
    })?;
    files.insert(EXAMPLE.into(), b"fn main() {}\n".into());
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_edits_fit_the_sources() {
        let files = edited().unwrap_or_else(|error| panic!("{error:#}"));
        let manifest: toml::Table = toml::from_slice(&files["Cargo.toml"]).unwrap();
        let workspace = &manifest["workspace"];
        let exact = format!("={}", workspace["package"]["version"].as_str().unwrap());
        for (name, dependency) in workspace["dependencies"].as_table().unwrap() {
            if let Some(required) = dependency.get("path").and(dependency.get("version")) {
                assert_eq!(
                    required.as_str(),
                    Some(&*exact),
                    "{TABLE} does not update {name}"
                );
            }
        }
    }
}
