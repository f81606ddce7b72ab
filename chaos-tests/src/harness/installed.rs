//! Clients from package registries, installed into `<target>/clients` once for all tests.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Result;
use rustix::fs::{FlockOperation, flock};

use crate::{
    Trial,
    harness::{
        process::run,
        program::target_dir,
        tools::{Missing, require},
    },
};

/// Timeout for downloading and unpacking up to 400 MB.
pub(crate) const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(400);

/// Returns the path of a directory with these packages. If they are not installed yet, calls `make`
/// with that path to install them.
///
/// If a prerequisite is missing, the error is a one-line [`Missing`]. If two test processes call
/// this concurrently, the second waits for the first. An interrupted installation restarts from
/// scratch.
pub fn directory(
    trial: &Trial,
    name: &str,
    packages: &[&str],
    make: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let clients = target_dir()?.join("clients");
    fs::create_dir_all(&clients)?;
    // The lock is released when the file is closed, even if the process dies. The holder's own
    // timeouts bound the wait.
    let lock = File::create(clients.join(format!("{name}.lock")))?;
    flock(&lock, FlockOperation::LockExclusive)?;
    let dir = clients.join(name);
    // A virtual environment contains its own path, so it cannot be built elsewhere and renamed.
    // Instead, this file is written last, and records that the installation is complete at this
    // path.
    let complete = dir.join("complete");
    let wanted = format!("{}\n{}", dir.display(), packages.join("\n"));
    if !fs::read_to_string(&complete).is_ok_and(|has| has == wanted) {
        trial.step(format!("installing {}", packages.join(" ")));
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        make(&dir)?;
        fs::write(&complete, wanted)?;
    }
    Ok(dir)
}

/// Installs packages from npm, and returns the directory of their programs.
pub fn from_npm(trial: &Trial, name: &str, packages: &[&str]) -> Result<PathBuf> {
    let npm = require("npm", "npm")?;
    let dir = directory(trial, name, packages, |dir| {
        fs::create_dir(dir)?;
        let mut install = Command::new(npm);
        install
            .args(["install", "--no-audit", "--no-fund", "--prefix"])
            .arg(dir)
            .args(packages);
        let log = trial.dir().join(format!("{name}-install.log"));
        let installed = run(trial, "npm install", install, &log, DOWNLOAD_TIMEOUT);
        installed
            .map(drop)
            .map_err(|error| install_error(packages, &error).into())
    })?;
    Ok(dir.join("node_modules/.bin"))
}

/// Copies a file from Maven Central into a new directory, calls `finish` with that directory, and
/// returns it. `artifact` has the form `GROUP:NAME:VERSION:TYPE`.
pub fn from_maven(
    trial: &Trial,
    name: &str,
    artifact: &str,
    finish: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    const COPY: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy";
    let maven = require("mvn", "maven")?;
    directory(trial, name, &[artifact], |dir| {
        fs::create_dir(dir)?;
        let mut copy = Command::new(maven);
        let repository = dir.join("maven");
        copy.args(["--batch-mode", "--quiet", "--strict-checksums", COPY])
            .arg(format!("-Dartifact={artifact}"))
            .arg(format!("-DoutputDirectory={}", dir.display()))
            .arg(format!("-Dmaven.repo.local={}", repository.display()))
            .current_dir(dir);
        let log = trial.dir().join(format!("{name}-install.log"));
        let copied = run(trial, "mvn", copy, &log, DOWNLOAD_TIMEOUT);
        copied.map_err(|error| install_error(&[artifact], &error))?;
        fs::remove_dir_all(repository)?;
        finish(dir)
    })
}

/// Unpacks Debian packages, with the dependencies that this machine is missing, and returns their
/// root directory. Installing them would start their services.
pub(crate) fn from_debian(trial: &Trial, name: &str, packages: &[&str]) -> Result<PathBuf> {
    const UNPACK: &str = r#"
        missing=$(apt-get install --simulate --no-install-recommends "$@" | awk '/^Inst/ { print $2 }')
        apt-get download "$@" $missing
        for package in *.deb; do dpkg-deb --extract "$package" .; done
        rm ./*.deb"#;
    directory(trial, name, packages, |dir| {
        fs::create_dir(dir)?;
        let mut unpack = Command::new("sh");
        unpack.args(["-ec", UNPACK, "sh"]).args(packages);
        unpack.current_dir(dir);
        let log = trial.dir().join(format!("{name}-install.log"));
        let unpacked = run(trial, "apt-get download", unpack, &log, DOWNLOAD_TIMEOUT);
        unpacked.map_err(|error| install_error(packages, &error))?;
        Ok(())
    })
}

/// Unpacks a program of Debian unstable, and returns a directory from which it runs on this
/// machine.
pub(crate) fn from_debian_sid(trial: &Trial, package: &str, program: &str) -> Result<PathBuf> {
    let dir = directory(trial, &format!("sid-{program}"), &[package], |dir| {
        fs::create_dir(dir)?;
        let mut unpack = Command::new("bash");
        unpack
            .args([
                "-c",
                include_str!("unpack_sid.sh"),
                "unpack",
                package,
                program,
            ])
            .current_dir(dir);
        let log = trial.dir().join(format!("{program}-install.log"));
        let unpacked = run(trial, "apt-get", unpack, &log, DOWNLOAD_TIMEOUT);
        unpacked.map_err(|error| install_error(&[package], &error))?;
        Ok(())
    })?;
    Ok(dir.join("bin"))
}

/// Installs moon, and returns the directory of its program.
pub fn moon(trial: &Trial) -> Result<PathBuf> {
    from_npm(trial, "moon-2.6.10", &["@moonrepo/cli@2.6.10"])
}

/// Returns a one-line reason why an installer failed, such as no network or an unsupported
/// platform.
pub(crate) fn install_error(packages: &[&str], error: &anyhow::Error) -> Missing {
    let text = format!("{error:#}");
    let is_reason = |line: &&str| {
        let line = line.trim().to_lowercase();
        line.starts_with("error") || line.starts_with("npm error")
    };
    let reason = text.lines().rfind(is_reason).unwrap_or(&text);
    let first = packages.first().unwrap_or(&"nothing");
    Missing(format!("{first} cannot be installed: {}", reason.trim()))
}
