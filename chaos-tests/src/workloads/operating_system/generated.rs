//! A small system of generated packages, which needs no download.

use std::{collections::BTreeMap, fs, os::unix::fs::symlink, path::Path, process::Command};

use anyhow::Result;

use super::system::{COMMAND_TIMEOUT, Package, Recipe};
use crate::{
    Trial,
    harness::{process, random, tools::require},
};

/// The package that everything else depends on.
const BASE: &str = "busybox";

/// Generates a base package and `count` others. Package N depends on package N / 2, and every
/// third one is updated on the second night, beginning with the first.
pub fn generate(trial: &Trial, count: u64) -> Result<Recipe> {
    let archives = trial.dir().join("archives");
    fs::create_dir(&archives)?;
    let pack = |name: String, fill: &dyn Fn(&Path) -> Result<()>| {
        let files = tempfile::tempdir_in(trial.dir())?;
        fill(files.path())?;
        let mut tar = Command::new("tar");
        tar.arg("-C").arg(files.path());
        tar.arg("-cf").arg(archives.join(&name)).arg(".");
        let log = trial.dir().join("tar.log");
        process::run(trial, "tar", tar, &log, COMMAND_TIMEOUT).map(|_| name)
    };
    let archive = pack(format!("{BASE}.tar"), &write_base)?;
    let base = Package {
        section: "base".into(),
        dependencies: Vec::new(),
        archives: [archive.clone(), archive],
    };
    let mut packages = BTreeMap::from([(BASE.to_owned(), base)]);
    for number in 1..=count {
        let version = |version| {
            let fill = |root: &Path| write_library(root, number, version);
            pack(format!("{}-{version}.tar", name_of(number)), &fill)
        };
        let package = Package {
            section: "libs".into(),
            dependencies: vec![name_of(number / 2)],
            archives: [version(0)?, version((number % 3 == 1).into())?],
        };
        packages.insert(name_of(number), package);
    }
    Ok(Recipe {
        packages,
        archives,
        tools: vec![BASE.into()],
        tar_options: "",
    })
}

fn name_of(number: u64) -> String {
    match number {
        0 => BASE.into(),
        _ => format!("lib{number}.0"),
    }
}

fn write_base(root: &Path) -> Result<()> {
    let bin = root.join("bin");
    fs::create_dir(&bin)?;
    fs::copy(require("busybox", "busybox-static")?, bin.join("busybox"))?;
    symlink("busybox", bin.join("sh"))?;
    Ok(symlink("busybox", bin.join("tar"))?)
}

/// Writes a library that changes with the version, and documentation that does not.
fn write_library(root: &Path, number: u64, version: u64) -> Result<()> {
    let name = name_of(number);
    for (directory, seed, bytes) in [
        ("usr/lib", 3 * number + version, 300_000),
        ("usr/share/doc", 3 * number + 2, 2_000),
    ] {
        fs::create_dir_all(root.join(directory))?;
        fs::write(root.join(directory).join(&name), random::bytes(seed, bytes))?;
    }
    Ok(())
}
