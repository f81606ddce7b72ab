//! Installation of BuildStream from PyPI into `<target>/clients`, once for all tests.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use crate::{
    Trial,
    harness::{
        pypi::{self, Environment},
        tools::{Missing, require},
    },
};

/// Programs that BuildStream needs beside itself, and the Debian package that
/// brings each.
const PROGRAMS: &[(&str, &str)] = &[
    ("python3", "python3"),
    ("bwrap", "bubblewrap"),
    ("fusermount3", "fuse3"),
    ("busybox", "busybox-static"),
    ("tar", "tar"),
];

/// A sandbox like those of BuildStream, with nothing to do. Containers often have no right
/// to make one.
const SANDBOX: &[&str] = &[
    "--unshare-pid",
    "--unshare-net",
    "--bind",
    "/",
    "/",
    "--dev",
    "/dev",
    "--proc",
    "/proc",
    "true",
];

/// Brings back what BuildStream 1 calls while it is installed, and Python 3.12 removed.
const OLD_PYTHON: &str = "from configparser import ConfigParser\n\
                          import configparser\n\
                          configparser.SafeConfigParser = ConfigParser\n\
                          ConfigParser.readfp = ConfigParser.read_file\n";

/// Makes each start of an environment's Python bring back the names in `collections` that
/// BuildStream 1.4 imports, and Python 3.10 removed.
const OLD_COLLECTIONS: &str = "import pathlib, site\n\
    pathlib.Path(site.getsitepackages()[0], 'old_collections.pth').write_text(\
    'import collections.abc; collections.__getattr__ = collections.abc.__getattribute__')";

/// The versions of BuildStream that are in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// 1.4.3: speaks only `buildstream.v2.ReferenceStorage`.
    OneFour,
    /// 1.6.9: speaks `buildstream.v2.ReferenceStorage` or Remote Asset.
    One,
    /// 2.8.1: speaks Remote Asset, through its own `buildbox-casd`.
    Two,
}

impl Release {
    fn requirements(self) -> &'static [&'static str] {
        match self {
            // BuildStream 1 was written for these; newer ones are installed without
            // complaint and fail when it starts.
            Release::OneFour => &[
                "BuildStream==1.4.3",
                "click<8.1",
                "protobuf<4",
                "ruamel.yaml<0.18",
                "setuptools<81",
            ],
            Release::One => &[
                "BuildStream==1.6.9",
                "protobuf<4",
                "ruamel.yaml<0.18",
                "setuptools<81",
            ],
            Release::Two => &["BuildStream==2.8.1"],
        }
    }

    fn folder(self) -> &'static str {
        match self {
            Release::OneFour => "buildstream-1.4.3",
            Release::One => "buildstream-1.6.9",
            Release::Two => "buildstream-2.8.1",
        }
    }
}

/// An installed BuildStream.
#[derive(Clone, Debug)]
pub struct BuildStream {
    /// The installed release.
    pub release: Release,
    /// Its `bst` program.
    pub bst: PathBuf,
}

impl BuildStream {
    /// Installs `release`, or finds it installed ([`pypi::programs`]).
    pub fn install(trial: &Trial, release: Release) -> Result<BuildStream> {
        check_machine()?;
        let packages = release.requirements();
        let programs = pypi::programs(
            trial,
            release.folder(),
            packages,
            |environment| match release {
                Release::OneFour => {
                    install_old(trial, environment, packages)?;
                    environment.python(OLD_COLLECTIONS)
                }
                Release::One => install_old(trial, environment, packages),
                Release::Two => Ok(environment.install(packages, |_| {})?),
            },
        )?;
        Ok(BuildStream {
            release,
            bst: programs.join("bst"),
        })
    }

    /// The `buildbox-casd` that comes with BuildStream 2.
    pub fn casd(&self) -> Result<PathBuf> {
        let bin = self.bst.parent().context("bst is in a folder")?;
        let mut pythons = fs::read_dir(bin.join("../lib"))?;
        let python = pythons
            .next()
            .context("a virtual environment has a Python")??;
        let package = python.path().join("site-packages/buildstream");
        Ok(package.join("subprojects/buildbox/buildbox-casd"))
    }
}

/// BuildStream 1 is older than the Python of today.
fn install_old(trial: &Trial, environment: &Environment<'_>, packages: &[&str]) -> Result<()> {
    environment.install(&["setuptools<81", "wheel"], |_| {})?;
    let old = trial.dir().join("old-python");
    fs::create_dir_all(&old)?;
    fs::write(old.join("sitecustomize.py"), OLD_PYTHON)?;
    environment.install(packages, |pip| {
        pip.arg("--no-build-isolation").env("PYTHONPATH", old);
    })?;
    environment
        .python("import ctypes.util, sys; sys.exit(not ctypes.util.find_library('fuse'))")
        .map_err(|_| Missing("libfuse.so.2 is missing: apt-get install libfuse2".into()))?;
    Ok(())
}

/// Checks that this machine has what BuildStream needs beside itself.
fn check_machine() -> Result<(), Missing> {
    for (program, package) in PROGRAMS {
        require(program, package)?;
    }
    if is_dynamic(&require("busybox", "busybox-static")?) {
        let why = "busybox needs libraries that a sandbox lacks: apt-get install busybox-static";
        return Err(Missing(why.into()));
    }
    let sandbox = Command::new(require("bwrap", "bubblewrap")?)
        .args(SANDBOX)
        .output();
    let complaint = match sandbox {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Some(error.to_string()),
    };
    if let Some(why) = complaint {
        return Err(Missing(format!("no sandbox can be made here: {why}")));
    }
    let fuse = File::options().read(true).write(true).open("/dev/fuse");
    fuse.map_err(|error| Missing(format!("/dev/fuse cannot be used: {error}")))?;
    Ok(())
}

/// `ldd` fails on a program that needs no loader.
fn is_dynamic(program: &Path) -> bool {
    Command::new("ldd")
        .arg(program)
        .output()
        .is_ok_and(|answer| answer.status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_known_to_be_dynamic() {
        let env = require("env", "coreutils").unwrap();
        assert!(is_dynamic(&env), "coreutils are linked to libc");
    }
}
