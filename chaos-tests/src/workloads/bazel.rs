//! Bazel from conda-forge, prepared to build genrules without a network.

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use crate::{
    Trial,
    harness::{conda, installed::DOWNLOAD_TIMEOUT, process::run},
};

/// Programs that Bazel unpacks from its own executable. conda cannot relocate them, so their
/// library path is still that of the machine that built the package.
const UNPACKED_PROGRAMS: [&str; 4] = [
    "process-wrapper",
    "linux-sandbox",
    "daemonize",
    "build-runfiles",
];
const BUILD_MACHINE_PATH: &[u8] = b"/home/conda/feedstock_root/";

/// The dependencies of Bazel 8.7.0 except `ijar` and `singlejar`, which only Java rules need and
/// which conda-forge may not have.
const BAZEL_8_DEPENDENCIES: &[&str] = &[
    "openjdk=21",
    "libgrpc=1.78",
    "libprotobuf=6.33.5",
    "libabseil=20260107",
];

/// The major versions of Bazel that are tested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Version {
    Seven,
    Eight,
    Nine,
}

/// Installs Bazel unless it is already installed. Returns a directory with a program `bazel`, which
/// keeps its state in `$HOME` and reads the workspace's `.bazelrc` as usual.
pub fn install(trial: &Trial, version: Version) -> Result<PathBuf> {
    let number = match version {
        Version::Seven => "7.7.1",
        Version::Eight => "8.7.0",
        Version::Nine => "9.0.0",
    };
    let package = format!("bazel={number}");
    let packages = match version {
        Version::Eight => BAZEL_8_DEPENDENCIES,
        _ => &[package.as_str()][..],
    };
    let prefix = conda::environment(trial, &format!("bazel-{number}"), packages, |conda| {
        if version == Version::Eight {
            conda.add_without_dependencies(&package)?;
        }
        prepare(trial, conda.prefix, version)
    })?;
    Ok(prefix.join("offline/bin"))
}

fn prepare(trial: &Trial, prefix: &Path, version: Version) -> Result<()> {
    let offline = prefix.join("offline");
    // conda's own `bazel` forces --batch and splits quoted arguments.
    let script = format!(
        "#!/bin/sh\nprefix='{}'\n\
         exec \"$prefix/bin/bazel-real\" --nosystem_rc --bazelrc=\"$prefix/offline/bazelrc\" \\\n\
         --install_base=\"$prefix/offline/install\" --server_javabase=\"$prefix/lib/jvm\" \\\n\
         --output_user_root=\"$HOME/.cache/bazel\" --host_jvm_args=-XX:TieredStopAtLevel=1 \"$@\"\n",
        prefix.display()
    );
    let bazel = offline.join("bin/bazel");
    write(&bazel, &script)?;
    fs::set_permissions(&bazel, fs::Permissions::from_mode(0o755))?;
    write(&offline.join("bazelrc"), "")?;

    let home = trial.dir().join("bazel-unpack");
    let workspace = home.join("workspace");
    write(&workspace.join("MODULE.bazel"), "")?;
    let mut unpack = Command::new(&bazel);
    unpack.args(["--batch", "version"]);
    unpack.current_dir(&workspace).env("HOME", &home);
    let log = home.with_extension("log");
    run(trial, "bazel version", unpack, &log, DOWNLOAD_TIMEOUT)?;
    for name in UNPACKED_PROGRAMS {
        let program = offline.join("install").join(name);
        if program.exists() {
            relocate(&program, &prefix.join("lib")).context(name)?;
        }
    }

    let mut options = stub_modules(&offline)?;
    fs::create_dir(offline.join("registry"))?;
    options.push(format!("--registry=file://{}/registry", offline.display()));
    options.push("--lockfile_mode=off".into());
    options.extend(match version {
        Version::Seven => vec![
            "--noenable_workspace".into(),
            "--repo_env=BAZEL_DO_NOT_DETECT_CPP_TOOLCHAIN=1".into(),
        ],
        _ => vec!["--incompatible_autoload_externally=".into()],
    });
    let lines = options.iter().map(|option| format!("common '{option}'\n"));
    write(&offline.join("bazelrc"), &lines.collect::<String>())
}

/// Replaces a program's library path. Preserves the modification time, because Bazel checks it.
fn relocate(program: &Path, libraries: &Path) -> Result<()> {
    let modified = fs::metadata(program)?.modified()?;
    let new = libraries.as_os_str().as_encoded_bytes();
    let mut bytes = fs::read(program)?;
    let contains = |text: &[u8], part: &[u8]| text.windows(part.len()).any(|pair| pair == part);
    for old in bytes.split_mut(|byte| *byte == 0) {
        if old.starts_with(BUILD_MACHINE_PATH)
            && contains(old, b"placehold")
            && contains(old, b"/lib")
        {
            ensure!(new.len() <= old.len(), "{libraries:?} is too long");
            old.fill(0);
            old[..new.len()].copy_from_slice(new);
        }
    }
    fs::write(program, bytes)?;
    Ok(File::open(program)?.set_modified(modified)?)
}

/// Writes a stub for each module that Bazel would download, and returns the options that select
/// them.
fn stub_modules(offline: &Path) -> Result<Vec<String>> {
    let stubs = offline.join("stubs");
    fs::create_dir(&stubs)?;
    // Genrules need the real `platforms` module, of which Bazel contains a copy.
    let mut copy = Command::new("cp");
    copy.arg("-r").arg(offline.join("install/platforms"));
    ensure!(
        copy.arg(&stubs).status()?.success(),
        "cannot copy platforms"
    );
    write(&stubs.join("rules_shell/shell/BUILD"), "")?;
    write(
        &stubs.join("rules_shell/shell/sh_binary.bzl"),
        "def sh_binary(name, srcs, **kwargs):\n    native.filegroup(name = name, srcs = srcs)\n",
    )?;

    let mut options = Vec::new();
    let tools = fs::read_to_string(offline.join("install/embedded_tools/MODULE.bazel"))?;
    // It is an error to override a module that only has its minimum version stated.
    let required = tools
        .lines()
        .filter(|line| !line.contains("repo_name = None"));
    for rest in required.filter_map(|line| line.strip_prefix("bazel_dep(name = \"")) {
        let (name, _) = rest
            .split_once('"')
            .context("a module name has no closing quote")?;
        let dir = stubs.join(name);
        let mut module = format!("module(name = \"{name}\")\n");
        if name == "platforms" {
            module += "host = use_extension(\"//host:extension.bzl\", \"host_platform\")\n\
                       use_repo(host, \"host_platform\")\n";
        } else {
            write(&dir.join("BUILD"), "")?;
        }
        write(&dir.join("MODULE.bazel"), &module)?;
        options.push(format!("--override_module={name}={}", dir.display()));
    }
    Ok(options)
}

fn write(file: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(file.parent().context("the file has no parent directory")?)?;
    Ok(fs::write(file, text)?)
}
