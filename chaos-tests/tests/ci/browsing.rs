//! Protects: `weir ref files`, `log`, `get` and `diff` show what real BuildStream has built, on both
//! ports; and every node knows the builds of all, also after a restart.

use std::{fs, process::Command, time::Duration};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        process::run,
        support::{ask, documents, put_and_get, refused, says, set_rules},
        wait::until,
    },
    workloads::project_history::{HOSTILE_FILE, ProjectHistory},
};

const LIMIT: Duration = Duration::from_secs(600);
const STEP_LIMIT: Duration = Duration::from_secs(60);

#[test]
fn commands_look_into_artifacts_and_nodes_remember_builds() {
    Trial::run("browsing", LIMIT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let history = ProjectHistory::build(&fleet)?;
        list_and_download(&fleet, &history)?;
        explain_the_rebuild(&fleet)?;
        remember_builds(&mut fleet)?;

        set_rules(
            &fleet,
            "[[rule]]\nwho = 'anyone'\ninstance = 'other'\nmay = 'pull'\n",
        )?;
        let words = ["ref", "files", "image.bst", "--node", &fleet.node(0).client];
        let (status, printed) = fleet.begin_weir(0, &words)?.end(STEP_LIMIT)?;
        ensure!(!status.success(), "{printed}");
        says(&printed, "permission to pull")?;
        ensure!(put_and_get(&fleet, "wrong")? == [401; 2]);
        let build = fleet.get(
            0,
            "/ui/build?instance=kv/test&identity=rejected&address=127.0.0.1",
        )?;
        says(&build.1, "401 Unauthorized")?;
        says(
            &build.1,
            "/kv/test/key</code></td><td><span class=\"tag\">denied",
        )
    });
}

fn list_and_download(fleet: &Fleet, history: &ProjectHistory) -> Result<()> {
    let trial = fleet.trial();
    let on_client_port = |words: &[&str]| {
        let words = [&["ref"], words, &["--node", &fleet.node(2).client]].concat();
        fleet.weir(2, &words, STEP_LIMIT)
    };
    says(
        &on_client_port(&["files", "libs/zlib.bst"])?,
        "usr/lib/libz.so -> libz.so.1",
    )?;
    let files = documents(fleet, &["ref", "files", "tools/curl.bst"])?;
    ensure!(
        files[0]["path"] == HOSTILE_FILE && files[3]["executable"] == true,
        "{files:?}"
    );
    says(
        &on_client_port(&["log", "tools/curl.bst"])?,
        "\nwarning <script>",
    )?;
    says(
        &on_client_port(&["log", "broken.bst"])?,
        "undefined reference",
    )?;

    let (archive, unpacked) = (trial.dir().join("image.tar"), trial.dir().join("unpacked"));
    let key = history.builder.key(&history.project, "image.bst")?;
    on_client_port(&["get", &key[..8], "--output", &archive.display().to_string()])?;
    fs::create_dir(&unpacked)?;
    let mut tar = Command::new("tar");
    tar.arg("-xf").arg(&archive).arg("-C").arg(&unpacked);
    run(
        trial,
        "tar",
        tar,
        &trial.dir().join("untar.log"),
        STEP_LIMIT,
    )?;
    let built = history.builder.checkout(&history.project, "image.bst")?;
    tree::same(&built, &tree::read(&unpacked)?)?;
    says(
        &on_client_port(&["get", "image.bst", "etc/os-release"])?,
        "NAME=os",
    )?;
    refused(
        fleet,
        0,
        &["ref", "get", "image.bst", "etc/../etc"],
        "no file or directory",
    )?;
    refused(
        fleet,
        0,
        &["ref", "files", "absent.bst"],
        "no artifact matches",
    )
}

fn explain_the_rebuild(fleet: &Fleet) -> Result<()> {
    let text = ask(fleet, 1, &["ref", "diff", "image.bst"])?;
    says(&text, "First cause: libs/zlib.bst, through tools/curl.bst")?;
    says(&text, r#"variable cflags: "-O2" → "-O3""#)?;
    let document: Value = documents(fleet, &["ref", "diff", "image.bst"])?.remove(0);
    ensure!(
        document["first_causes"] == json!(["libs/zlib.bst"]),
        "{document}"
    );
    let files =
        json!([{ "path": "usr/bin/curl", "change": "changed", "summary": "85 B, executable" }]);
    ensure!(document["files"] == files, "{document}");
    refused(fleet, 0, &["ref", "diff", "base.bst"], "oldest")
}

fn remember_builds(fleet: &mut Fleet) -> Result<()> {
    let builds = |fleet: &Fleet, node| anyhow::Ok(fleet.get(node, "/ui/builds")?.1);
    let before = builds(fleet, 0)?.matches("./build?").count();
    ensure!(
        before == 5,
        "each run of bst is one build: {}",
        builds(fleet, 0)?
    );
    fleet.stop(2)?;
    says(&builds(fleet, 0)?, "no response from n3")?;
    fleet.start_all(&[2])?;
    until("the builds of the restarted node", STEP_LIMIT, || {
        Ok((builds(fleet, 1)?.matches("./build?").count() == before).then_some(()))
    })?;
    says(&fleet.get(0, "/ui/rebuilds")?.1, "os/stamp")
}
