//! Protects: `weir ref files`, `log`, `get` and `diff` show what real BuildStream has built, on
//! both ports; every node lists the builds of all nodes, also after a restart; the Connect page
//! offers a working CA; and `api.browsing = false` affects only the client port.

use std::{fs, process::Command, time::Duration};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        process::run,
        support::{
            documents, ensure_contains, one_node, put_and_get, run_weir, set_rules, weir_fails,
            write_file,
        },
        tools::require,
        wait::{eventually, until},
    },
    workloads::project_history::{HOSTILE_FILE, ProjectHistory},
};

const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn the_connect_page_offers_the_ca_that_verifies_the_node() {
    Trial::run("browsing-ca", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
        ensure!(fleet.get(0, "/ui/ca.pem")?.0 == 404, "a CA without TLS");
        fleet.stop(0)?;
        let config = fs::read_to_string(fleet.node(0).config())?;
        let config = config.replace("[tls]\n", "[tls]\nnames = ['127.0.0.1']\n");
        fs::write(fleet.node(0).config(), config)?;
        fleet.start_node(0)?;

        let url = fleet.node(0).client.replace("http://", "https://");
        let downloaded = eventually("the CA", STEP_TIMEOUT, || {
            curl(trial, &["--insecure", &format!("{url}/ui/ca.pem")])
        })?;
        ensure!(
            !downloaded.contains("PRIVATE KEY"),
            "the download contains the CA's private key"
        );
        let ca = write_file(trial, "ca.pem", &downloaded)?;
        let page = format!("{url}/ui/connect?tool=bazel");
        ensure!(curl(trial, &[&page]).is_err(), "trusted without the CA");
        let page = curl(trial, &["--cacert", &ca, &page])?;
        ensure_contains(&page, "href=\"ca.pem\"")?;
        ensure_contains(&page, "--tls_certificate=.weir/ca.pem")?;
        ensure_contains(&page, &url.replace("https://", "--remote_cache=grpcs://"))
    });
}

#[test]
fn without_browsing_only_the_admin_port_has_pages() {
    Trial::run("browsing-off", TIMEOUT, |trial| {
        let mut options = one_node(false);
        options.settings.push("api.browsing=false".into());
        let fleet = Fleet::on_loopback(trial, options)?;
        let client = &fleet.node(0).client;
        for page in ["/ui/builds", "/ui/connect", "/ui/login"] {
            ensure!(fleet.get(0, page)?.0 == 200, "{page} on the admin port");
            let denied = curl(trial, &[&format!("{client}{page}")]);
            ensure!(denied.is_err(), "{page} on the client port: {denied:?}");
        }
        let words = ["ref", "files", "app.bst"];
        weir_fails(&fleet, 0, &words, "no artifact matches")?;
        let words = [&words[..], &["--node", client]].concat();
        fleet.weir_rejected(0, &words, "api.browsing = false", STEP_TIMEOUT)
    });
}

/// Runs `curl`, and returns the body of a successful response.
fn curl(trial: &Trial, arguments: &[&str]) -> Result<String> {
    let mut curl = Command::new(require("curl", "curl")?);
    curl.args(["--silent", "--show-error", "--fail", "--noproxy", "*"]);
    curl.args(arguments);
    run(
        trial,
        "curl",
        curl,
        &trial.dir().join("curl.log"),
        STEP_TIMEOUT,
    )
}

fn list_and_download(fleet: &Fleet, history: &ProjectHistory) -> Result<()> {
    let trial = fleet.trial();
    let on_client_port = |words: &[&str]| {
        let words = [&["ref"], words, &["--node", &fleet.node(2).client]].concat();
        fleet.weir(2, &words, STEP_TIMEOUT)
    };
    ensure_contains(
        &on_client_port(&["files", "libs/zlib.bst"])?,
        "usr/lib/libz.so -> libz.so.1",
    )?;
    let files = documents(fleet, &["ref", "files", "tools/curl.bst"])?;
    ensure!(
        files[0]["path"] == HOSTILE_FILE && files[3]["executable"] == true,
        "{files:?}"
    );
    ensure_contains(
        &on_client_port(&["log", "tools/curl.bst"])?,
        "\nwarning <script>",
    )?;
    ensure_contains(
        &on_client_port(&["log", "broken.bst"])?,
        "undefined reference",
    )?;

    let archive = trial.dir().join("image.tar");
    let unpacked = trial.dir().join("unpacked");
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
        STEP_TIMEOUT,
    )?;
    let built = history.builder.checkout(&history.project, "image.bst")?;
    tree::same(&built, &tree::read(&unpacked)?)?;
    ensure_contains(
        &on_client_port(&["get", "image.bst", "etc/os-release"])?,
        "NAME=os",
    )?;
    weir_fails(
        fleet,
        0,
        &["ref", "get", "image.bst", "etc/../etc"],
        "no file or directory",
    )?;
    weir_fails(
        fleet,
        0,
        &["ref", "files", "absent.bst"],
        "no artifact matches",
    )
}

fn explain_the_rebuild(fleet: &Fleet) -> Result<()> {
    let text = run_weir(fleet, 1, &["ref", "diff", "image.bst"])?;
    ensure_contains(&text, " 3  libs/zlib.bst, through tools/curl.bst")?;
    ensure_contains(&text, r#"variable cflags: "-O2" → "-O3""#)?;
    let document: Value = documents(fleet, &["ref", "diff", "image.bst"])?.remove(0);
    ensure!(
        document["first_causes"] == json!(["libs/zlib.bst"]),
        "{document}"
    );
    let files =
        json!([{ "path": "usr/bin/curl", "change": "changed", "summary": "85 B, executable" }]);
    ensure!(document["files"] == files, "{document}");
    weir_fails(fleet, 0, &["ref", "diff", "base.bst"], "oldest")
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
    ensure_contains(&builds(fleet, 0)?, "no response from n3")?;
    fleet.start_all(&[2])?;
    until("the builds of the restarted node", STEP_TIMEOUT, || {
        Ok((builds(fleet, 1)?.matches("./build?").count() == before).then_some(()))
    })?;
    // The other nodes reconnect to the restarted node at different times.
    eventually("the findings of the restarted node", STEP_TIMEOUT, || {
        ensure_contains(&fleet.get(0, "/ui/rebuilds")?.1, "os/stamp")
    })
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn commands_inspect_artifacts_and_builds_stay_listed_after_a_restart() {
        Trial::run("browsing", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
            let history = ProjectHistory::build(&fleet)?;
            list_and_download(&fleet, &history)?;
            explain_the_rebuild(&fleet)?;
            remember_builds(&mut fleet)?;

            set_rules(
                &fleet,
                "[[instance]]\nname = 'other'\ncas = 'isolated'\n\
                 [[rule]]\nwho = 'anyone'\ninstance = 'other'\nmay = 'pull'\n",
            )?;
            let words = ["ref", "files", "image.bst", "--node", &fleet.node(0).client];
            let (status, printed) = fleet.spawn_weir(0, &words)?.end(STEP_TIMEOUT)?;
            ensure!(!status.success(), "{printed}");
            ensure_contains(&printed, "permission to pull")?;
            ensure!(put_and_get(&fleet, "wrong")? == [401; 2]);
            let build = fleet.get(
                0,
                "/ui/build?instance=kv/test&identity=rejected&address=127.0.0.1",
            )?;
            ensure_contains(&build.1, "401 Unauthorized")?;
            ensure_contains(
                &build.1,
                "/kv/test/key</code></td><td><span class=\"tag\">denied",
            )
        });
    }
}
