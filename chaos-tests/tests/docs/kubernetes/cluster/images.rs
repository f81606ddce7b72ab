//! Container images, made without a registry or a Docker engine. The machine imports them from
//! `images` in the trial's directory.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{process, tools::require},
};

use crate::{TIMEOUT, root};

/// The images of the program under test and of the last release.
pub(super) const CURRENT: &str = "localhost/weir:current";
pub(super) const LAST: &str = "localhost/weir:last";

/// The pod sandbox image, which `kubectl debug` also uses.
pub(super) const BUSYBOX: &str = "localhost/busybox:static";

/// Writes the image `$1` from the directories `system` and `own`, with the configuration `$2`.
const PACK: &str = r#"
    tar --create --file layer.tar --directory system .
    tar --append --file layer.tar --directory own --owner 1000 --group 1000 .
    digest=$(sha256sum layer.tar | cut -d ' ' -f 1)
    echo "$2" | sed "s/DIGEST/$digest/" >config.json
    echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$1\"], \"Layers\": [\"layer.tar\"]}]" >manifest.json
    tar --create --file "../$digest.tar" manifest.json config.json layer.tar"#;

/// Builds the image that the Dockerfile describes, from a program that is already built.
pub(super) fn build_weir(trial: &Trial, tag: &str, program: &Path) -> Result<()> {
    require("strip", "binutils")?;
    let dockerfile = fs::read_to_string(root().join("deploy/docker/Dockerfile"))?;
    let dockerfile = dockerfile.replace("\\\n", " ");
    let instruction = |name: &str| {
        let mut lines = dockerfile.lines();
        let found = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        found.with_context(|| format!("the Dockerfile has no {name}"))
    };
    let variables = instruction("ENV")?.split_whitespace();
    let config = json!({
        "User": instruction("USER")?,
        "WorkingDir": instruction("WORKDIR")?,
        "Env": Vec::from_iter(variables.chain(["PATH=/usr/bin"])),
        "Entrypoint": serde_json::from_str::<Value>(instruction("ENTRYPOINT")?)?,
        "Cmd": serde_json::from_str::<Value>(instruction("CMD")?)?,
    });
    let collect = r#"sh "$REPOSITORY/deploy/docker/image-files" "$0" ."#;
    build(trial, tag, program, collect, &config)
}

pub(super) fn build_busybox(trial: &Trial) -> Result<()> {
    let collect =
        r#"mkdir own; install -D "$0" system/bin/sleep; ln system/bin/sleep system/bin/cat"#;
    let config = json!({"Env": ["PATH=/bin"], "Cmd": ["sleep", "1000000"]});
    let program = require("busybox", "busybox-static")?;
    build(trial, BUSYBOX, &program, collect, &config)
}

/// Builds an image. The script `collect` creates the directories for [`PACK`], and gets `program`
/// as `$0`.
fn build(trial: &Trial, tag: &str, program: &Path, collect: &str, config: &Value) -> Result<()> {
    trial.step(format!("building {tag}"));
    let architecture = match std::env::consts::ARCH {
        "aarch64" => "arm64",
        _ => "amd64",
    };
    let layers = json!({"type": "layers", "diff_ids": ["sha256:DIGEST"]});
    let image =
        json!({"architecture": architecture, "os": "linux", "config": config, "rootfs": layers});
    let files = trial.dir().join("images/files");
    fs::create_dir_all(&files)?;
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("umask 022; {collect}{PACK}")]);
    shell.arg(program).args([tag, &image.to_string()]);
    shell.current_dir(&files).env("REPOSITORY", root());
    process::run(trial, tag, shell, &trial.dir().join("images.log"), TIMEOUT)?;
    Ok(fs::remove_dir_all(files)?)
}
