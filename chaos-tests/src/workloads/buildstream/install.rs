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
        conda, pypi,
        tools::{Missing, require},
    },
};

/// Programs that BuildStream depends on, each with its Debian package.
const PROGRAMS: &[(&str, &str)] = &[
    ("python3", "python3"),
    ("bwrap", "bubblewrap"),
    ("fusermount3", "fuse3"),
    ("busybox", "busybox-static"),
    ("tar", "tar"),
];

/// Arguments of `bwrap` for a no-op sandbox like BuildStream's. Containers often do not have the
/// privileges to create one.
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

/// BuildStream 1.4 imports names that Python 3.10 removed.
const OLD_PYTHON: &[&str] = &["python=3.9", "pip"];

/// The versions of BuildStream that are tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// 1.4.3: speaks only `buildstream.v2.ReferenceStorage`.
    OneFour,
    /// 1.6.9: speaks `buildstream.v2.ReferenceStorage` or Remote Asset.
    One,
    /// 2.8.2: speaks Remote Asset, through its own `buildbox-casd`.
    Two,
}

impl Release {
    fn requirements(self) -> &'static [&'static str] {
        match self {
            // BuildStream 1 needs these old versions. Newer ones install without errors, but make
            // it fail at startup.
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
            Release::Two => &["BuildStream==2.8.2"],
        }
    }

    fn directory_name(self) -> &'static str {
        match self {
            Release::OneFour => "buildstream-1.4.3",
            Release::One => "buildstream-1.6.9",
            Release::Two => "buildstream-2.8.2",
        }
    }
}

/// An installed BuildStream.
#[derive(Clone, Debug)]
pub struct BuildStream {
    /// The installed release.
    pub release: Release,
    /// Path of the `bst` program.
    pub bst: PathBuf,
}

impl BuildStream {
    /// Installs `release` unless it is already installed ([`pypi::programs`]).
    pub fn install(trial: &Trial, release: Release) -> Result<BuildStream> {
        check_machine()?;
        let name = release.directory_name();
        let packages = release.requirements();
        let programs = match release {
            Release::OneFour | Release::One => install_old(trial, name, packages)?,
            Release::Two => pypi::programs(trial, name, packages, |environment| {
                // Only the wheels contain BuildBox.
                Ok(environment.install(packages, |pip| {
                    pip.arg("--only-binary=BuildStream");
                })?)
            })?,
        };
        Ok(BuildStream {
            release,
            bst: programs.join("bst"),
        })
    }

    /// Returns the path of the `buildbox-casd` that comes with BuildStream 2.
    pub fn casd(&self) -> Result<PathBuf> {
        let bin = self.bst.parent().context("bst has no parent directory")?;
        let mut pythons = fs::read_dir(bin.join("../lib"))?;
        let python = pythons
            .next()
            .context("the virtual environment has no Python")??;
        let package = python.path().join("site-packages/buildstream");
        Ok(package.join("subprojects/buildbox/buildbox-casd"))
    }
}

/// Installs BuildStream 1 with a Python that it supports, and returns the directory of `bst`.
fn install_old(trial: &Trial, name: &str, packages: &[&str]) -> Result<PathBuf> {
    let prefix = conda::environment(trial, name, OLD_PYTHON, |conda| {
        conda.add_from_pypi(packages)
    })?;
    let find_fuse = "import ctypes.util, sys; sys.exit(not ctypes.util.find_library('fuse'))";
    let mut python = Command::new(prefix.join("bin/python3"));
    if !python.args(["-c", find_fuse]).status()?.success() {
        return Err(Missing("libfuse.so.2 is missing: apt-get install libfuse2".into()).into());
    }
    Ok(prefix.join("bin"))
}

/// Checks that this machine meets BuildStream's system requirements.
fn check_machine() -> Result<(), Missing> {
    for (program, package) in PROGRAMS {
        require(program, package)?;
    }
    if is_dynamic(&require("busybox", "busybox-static")?) {
        let reason =
            "the sandbox needs a statically linked busybox: apt-get install busybox-static";
        return Err(Missing(reason.into()));
    }
    let sandbox = Command::new(require("bwrap", "bubblewrap")?)
        .args(SANDBOX)
        .output();
    let failure = match sandbox {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Some(error.to_string()),
    };
    if let Some(reason) = failure {
        return Err(Missing(format!("cannot create a sandbox: {reason}")));
    }
    let fuse = File::options().read(true).write(true).open("/dev/fuse");
    fuse.map_err(|error| Missing(format!("/dev/fuse cannot be used: {error}")))?;
    Ok(())
}

/// Returns `true` if a program is dynamically linked. `ldd` fails on a static one.
fn is_dynamic(program: &Path) -> bool {
    Command::new("ldd")
        .arg(program)
        .output()
        .is_ok_and(|ldd| ldd.status.success())
}
