//! The web pages of the client port in a real browser, on a cluster that real BuildStream and Bazel
//! have filled.
//!
//! Protects: a developer can find artifacts, logs, files, the cause of a rebuild and the misses of
//! a build; malicious names are rendered as text; and a token shows only its own instance.
//! Screenshots are saved in `target/browser`.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    faults::rig::namespace::loopback_only,
    harness::{
        fleet::{Fleet, Options},
        process::run,
        support::{run_weir, set_rules},
    },
    workloads::{
        bazel::{self, Version},
        buildstream::{BuildStream, Release},
        load::content::Digest,
        project_history::ProjectHistory,
    },
};

use crate::chromium::Chromium;

const TIMEOUT: Duration = Duration::from_secs(1_800);
const BUILD_TIMEOUT: Duration = Duration::from_secs(240);

const TOKEN: &str = "the-token-of-a-contractor";

const RULE: &str = r#"
def _docs(ctx):
    out = ctx.actions.declare_directory("docs")
    command = "mkdir -p $1/api && echo '<script>alert(1)</script>' > $1/api/index.html; " + \
              "echo 1 page written; printf '\\033[33mwarning:\\033[0m no title\\n' >&2"
    ctx.actions.run_shell(outputs = [out], arguments = [out.path], command = command, mnemonic = "Docs")
    return DefaultInfo(files = depset([out]))

docs = rule(implementation = _docs)
"#;

const BUILD: &str = r#"
load(":docs.bzl", "docs")
docs(name = "manual")
[genrule(name = "part%d" % i, outs = ["part%d.txt" % i], cmd = "echo %d > $@" % i) for i in range(60)]
"#;

#[test]
fn a_developer_clicks_through_artifacts_builds_and_space() {
    Trial::run("browser", TIMEOUT, |trial| {
        let chromium = Chromium::install(trial)?;
        let bazel = bazel::install(trial, Version::Nine)?.join("bazel");
        BuildStream::install(trial, Release::Two)?;
        let _network = loopback_only()?;
        let fleet = Fleet::on_loopback(trial, Options::plain())?;
        let history = ProjectHistory::build(&fleet)?;
        history.build_in(&fleet, "partner", "firmware")?;
        fleet.set_retention("[[rule]]\nname = 'newest'\nproject = 'os'\nkeep_last = 1\n")?;
        run_bazel(&fleet, &bazel, 0)?;
        run_bazel(&fleet, &bazel, 1)?;
        // Remove an artifact, so that the next build misses it.
        run_weir(&fleet, 0, &["ref", "rm", "--element", "broken.bst"])?;
        history.builder.forget()?;
        ensure!(
            history
                .builder
                .build(&history.project, "broken.bst")
                .is_err()
        );
        let push = ["artifact", "push", "broken.bst"];
        history.builder.bst(&history.project, &push)?;
        let url = &fleet.node(2).client;
        chromium.run("browser", &[url, "open", ""])?;

        let hash = Digest::of(TOKEN.as_bytes()).hex();
        let rules = format!(
            "[[token]]\nname = 'contractor'\nsha256 = '{hash}'\n\
             [[rule]]\nwho = 'token:contractor'\ninstance = 'partner'\nmay = 'pull'\n\
             [[rule]]\nwho = 'anyone'\ninstance = 'unused'\nmay = 'pull'\n"
        );
        set_rules(&fleet, &rules)?;
        // This build has no token, so its lookups are denied.
        ensure!(history.build_in(&fleet, "partner", "intruder").is_err());
        chromium.run("browser", &[url, "restricted", TOKEN])
    });
}

/// Runs a Bazel build on a clean machine, through one node.
fn run_bazel(fleet: &Fleet, bazel: &Path, node: usize) -> Result<()> {
    let trial = fleet.trial();
    let workspace = trial.dir().join("workspace");
    let home = trial.dir().join(format!("bazel-{node}"));
    fs::create_dir_all(&home)?;
    fs::create_dir_all(&workspace)?;
    for (name, text) in [("MODULE.bazel", ""), ("docs.bzl", RULE), ("BUILD", BUILD)] {
        fs::write(workspace.join(name), text)?;
    }
    let cache = fleet.node(node).client.replacen("http", "grpc", 1);
    let mut command = Command::new(bazel);
    command
        .current_dir(workspace)
        .env("HOME", &home)
        .args([
            "--batch",
            "build",
            "//...",
            "--spawn_strategy=local",
            "--symlink_prefix=/",
        ])
        .arg(format!(
            "--invocation_id=00000000-0000-4000-8000-00000000000{node}"
        ))
        .arg(format!("--remote_cache={cache}"));
    run(
        trial,
        "bazel",
        command,
        &home.with_extension("log"),
        BUILD_TIMEOUT,
    )
    .map(drop)
}
