//! The commands of `weir`, and node startup.
//!
//! Protects: an invalid start fails with advice and changes nothing; an operation that could lose a
//! blob is rejected with the step to take first; a plan matches the change that it previews; a
//! running node never loses its name; a drain ends only when the node holds no copy that another
//! node may be missing.

use std::{
    ffi::OsStr,
    fs,
    net::TcpStream,
    os::unix::ffi::OsStrExt,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio_stream::wrappers::ReceiverStream;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options, row},
        program,
        support::{ensure_contains, sample},
        wait::until,
    },
    workloads::{
        client::BlockingClient,
        load::{connection, content::Digest},
    },
};
use weir_proto::bytestream::{WriteRequest, byte_stream_client::ByteStreamClient};

/// Only a trial or a command that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Time after which Docker, Kubernetes and others kill a stopping process.
const GRACE: Duration = Duration::from_secs(10);

/// Returns the options for an empty fleet, whose nodes the test creates.
fn no_nodes() -> Options {
    Options {
        nodes: 0,
        ..Options::plain()
    }
}

/// Returns the options for three nodes that are owners from the first epoch on.
fn three_nodes(settings: &[&str]) -> Options {
    let mut cluster = vec!["initial_nodes=3".to_owned()];
    cluster.extend(settings.iter().copied().map(String::from));
    Options {
        cluster,
        ..Options::plain()
    }
}

/// Runs commands against one node.
struct Operator<'a> {
    fleet: &'a Fleet,
    at: usize,
}

impl<'a> Operator<'a> {
    /// Returns an operator that uses the first node.
    fn of(fleet: &'a Fleet) -> Operator<'a> {
        Operator { fleet, at: 0 }
    }

    /// Runs a command with the node's admin address, and returns what it printed.
    fn run(&self, words: &[&str]) -> Result<String> {
        self.fleet
            .weir(self.at, &self.with_node(words), COMMAND_TIMEOUT)
    }

    fn rejects(&self, words: &[&str], reason: &str) -> Result<()> {
        let words = self.with_node(words);
        self.fleet
            .weir_rejected(self.at, &words, reason, COMMAND_TIMEOUT)
            .with_context(|| words.join(" "))
    }

    fn document(&self, words: &[&str]) -> Result<Value> {
        let printed = self.run(&[words, &["--json"]].concat())?;
        serde_json::from_str(&printed).context(printed)
    }

    fn with_node<'b>(&'b self, words: &[&'b str]) -> Vec<&'b str> {
        [words, &["--node", &self.fleet.node(self.at).admin]].concat()
    }
}

#[test]
fn a_join_with_an_unreadable_token_keeps_the_node_in_its_cluster() {
    Trial::run("join-unread", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, no_nodes())?;
        let node = fleet.make()?;
        fleet.init(node)?;
        let identity = fleet.node(node).data().join("node.json");
        let no_file = ["--secret", "/nowhere", "--peer", "127.0.0.1:1"];
        for (more, reason) in [
            (&["nonsense"][..], "this is not a join token"),
            (&no_file[..], "cannot read /nowhere"),
        ] {
            let mut words = fleet.with_config("join", node);
            words.push("--keep-blobs".into());
            words.extend(more.iter().copied().map(String::from));
            fleet.weir_rejected(node, &words, reason, COMMAND_TIMEOUT)?;
            ensure!(
                identity.exists(),
                "the node left its cluster despite the error: {reason}"
            );
        }
        Ok(())
    });
}

#[test]
fn check_config_reports_every_error_and_prints_every_default() {
    Trial::run("check-config", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, no_nodes())?;
        let node = fleet.make()?;
        let file = fleet.node(node).config();
        let check = fleet.with_config("check-config", node);
        let printed = fleet.weir(node, &check, COMMAND_TIMEOUT)?;
        for section in ["[node]", "[listen]", "[store]", "[raft]", "[api]", "[log]"] {
            ensure_contains(&printed, section)?;
        }
        let invalid = "[node]\nname = 1\n[raft]\nheartbeat_ms = 5\n[stor]\n";
        fs::write(&file, invalid)?;
        for error in [
            "weir.toml:2: node.name",
            "weir.toml:5: stor",
            "raft.heartbeat_ms",
        ] {
            fleet.weir_rejected(node, &check, error, COMMAND_TIMEOUT)?;
        }
        Ok(())
    });
}

#[test]
fn a_directory_name_that_is_not_utf8_is_rejected() {
    Trial::run("dev-folder", TIMEOUT, |trial| {
        let output = Command::new(program::weir(trial)?)
            .args(["dev", "--nodes", "1", "--base-port", "0", "--dir"])
            .arg(trial.dir().join(OsStr::from_bytes(b"caf\xe9")))
            .output()?;
        let text = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(1), "{text}");
        ensure_contains(&text, "is not UTF-8")
    });
}

#[test]
fn a_drained_node_leaves_and_nothing_is_lost() {
    const BLOBS: u64 = 200;
    Trial::run("operator-drains", TIMEOUT, |trial| {
        let settings = three_nodes(&["replicas=2", "write_quorum=2"]);
        let mut fleet = Fleet::on_loopback(trial, settings)?;
        let client = BlockingClient::of(fleet.node(0))?;
        let blobs = (0..BLOBS).map(|seed| sample(seed, 1_000 + (seed as usize * 379) % 20_000));
        let blobs: Result<Vec<Digest>, _> = blobs.map(|blob| client.upload(blob)).collect();
        let blobs = blobs?;

        // The node that the command queries restarts while the command waits for the drain.
        let queried = fleet.node(2).admin.clone();
        let drain = ["node", "drain", "n2", "--wait", "--timeout", "5m"];
        let draining = fleet.spawn_weir(2, &[&drain[..], &["--node", &queried]].concat())?;
        let is_draining = |status: &Value| row(status, "n2")["status"] == "draining";
        fleet.wait_status(0, "n2 draining", is_draining)?;
        fleet.stop(2)?;
        fleet.start_node(2)?;
        let (status, output) = draining.end(TIMEOUT)?;
        ensure!(status.success(), "{status}: {output}");
        ensure_contains(&output, "is confirmed elsewhere")?;

        let is_settled = |status: &Value| row(status, "n2")["repair"]["settled"] == true;
        let status = fleet.wait_status(0, "n2 settled", is_settled)?;
        ensure!(row(&status, "n2")["repair"]["surplus_blobs"] == 0);
        ensure!(row(&status, "n2")["epochs"] == json!([]), "{status}");
        let operator = Operator::of(&fleet);
        let removed = operator.run(&["node", "remove", "n2"])?;
        ensure_contains(&removed, "n2 was removed")?;
        operator.rejects(&["node", "remove", "n2"], "no member is named")?;
        until("the removed node to exit", COMMAND_TIMEOUT, || {
            Ok(fleet.has_ended(1)?.then_some(()))
        })?;

        // Both remaining nodes have every blob. Once one of them is stopped too, the other can
        // serve only from its own disk.
        client.read_all(&blobs)?;
        fleet.stop(0)?;
        BlockingClient::of(fleet.node(2))?.read_all(&blobs)
    });
}

/// Creates and starts a cluster of one node, without waiting for it to be ready.
fn start_new_cluster(trial: &Trial) -> Result<Fleet> {
    let mut fleet = Fleet::on_loopback(trial, no_nodes())?;
    let node = fleet.make()?;
    fleet.init(node)?;
    fleet.start_node(node)?;
    Ok(fleet)
}

/// A client that never finishes its upload cannot delay a shutdown beyond [`GRACE`].
#[test]
fn a_node_with_uploads_in_flight_stops_in_time() {
    Trial::run("stop-in-time", TIMEOUT, |trial| {
        let mut fleet = start_new_cluster(trial)?;
        fleet.wait_serving(0)?;
        // The runtime's threads continue the upload while this thread waits.
        let runtime = Runtime::new()?;
        let digest = Digest::of(&sample(1, 5 << 20));
        let first = WriteRequest {
            resource_name: connection::upload_name(digest, 1),
            data: Bytes::from(vec![0; 1 << 20]),
            ..Default::default()
        };
        let begun = runtime.block_on(async {
            let channel = connection::channel(&fleet.node(0).client, COMMAND_TIMEOUT)?;
            let mut client = ByteStreamClient::new(channel);
            let (messages, queue) = tokio::sync::mpsc::channel(1);
            let upload =
                tokio::spawn(async move { client.write(ReceiverStream::new(queue)).await });
            messages.send(first.clone()).await?;
            // The queue holds one message, so this returns once the upload has taken the first.
            messages.send(first).await?;
            anyhow::Ok((messages, upload))
        })?;
        let began = Instant::now();
        fleet.stop(0)?;
        let took = began.elapsed();
        ensure!(took < GRACE, "{took:?}");
        drop(begun);
        Ok(())
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn an_invalid_start_fails_with_advice() {
        Trial::run("start-wrong", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, no_nodes())?;
            let node = fleet.make()?;
            let with = |command: &str, more: &[&str]| {
                let mut words = fleet.with_config(command, node);
                words.extend(more.iter().copied().map(String::from));
                words
            };
            let serve = with("serve", &[]);
            let init = with("init", &[]);
            let nowhere = ["serve", "--config", "/nowhere/weir.toml"].map(String::from);
            for (words, reason) in [
                (nowhere.to_vec(), "name the file with --config"),
                (serve.clone(), "run `weir init`"),
                (with("serve", &["--set", "node.weight=0"]), "from 1 to 64"),
                (
                    with("init", &["--setting", "write_quorum=4"]),
                    "write_quorum is 4",
                ),
                (
                    with("join", &["--node", "http://127.0.0.1:1"]),
                    "no node responds",
                ),
                (
                    ["status", "--node", "127.0.0.1:1"]
                        .map(String::from)
                        .to_vec(),
                    "unless listen.admin says otherwise",
                ),
                (serve.clone(), "run `weir init`"),
            ] {
                fleet.weir_rejected(node, &words, reason, COMMAND_TIMEOUT)?;
            }
            fleet.init(node)?;
            let rejects = |fleet: &Fleet, words: &[String], reason| {
                fleet.weir_rejected(node, words, reason, COMMAND_TIMEOUT)
            };
            rejects(&fleet, &init, "start it with `weir serve`")?;
            fleet.start_node(node)?;
            let is_active = |status: &Value| row(status, "n1")["state"] == "active";
            let status = fleet.wait_status(node, "n1 active", is_active)?;
            ensure!(
                status["weaker"] == json!([]),
                "a one-node cluster is degraded"
            );
            let client = &fleet.node(node).client;
            let admin = &fleet.node(node).admin;
            let run_weir = |node: &str| ["status", "--node", node].map(String::from);
            rejects(&fleet, &run_weir(client), "not the admin address")?;
            let bare = run_weir(admin.trim_start_matches("http://"));
            fleet.weir(node, &bare, COMMAND_TIMEOUT)?;
            rejects(&fleet, &serve, "in use by another process")?;
            let data = fleet.node(node).data();
            let fsck = ["fsck".to_owned(), data.display().to_string()];
            rejects(&fleet, &fsck, "in use by another process")?;
            fleet.stop(node)?;

            let check = |more: &[&str]| {
                let words = [&[&*fsck[0], &*fsck[1]], more].concat();
                fleet.weir(node, &words, COMMAND_TIMEOUT)
            };
            ensure_contains(&check(&[])?, "0 damaged")?;
            let listed: Value = serde_json::from_str(&check(&["--list", "--json"])?)?;
            ensure!(listed["damaged"] == 0 && listed["blobs"] == json!([]));
            // The content of this file does not match the digest in its name.
            let directory = data.join("blobs/files/ab");
            fs::create_dir_all(&directory)?;
            fs::write(
                directory.join(format!("{}-2097152", "ab".repeat(32))),
                "no blob",
            )?;
            let damaged = check(&[]).expect_err("a blob is damaged");
            ensure_contains(&damaged.to_string(), "exit status: 3")?;
            check(&["--repair"])?;
            check(&[])?;
            let nothing = fleet.weir(node, &["fsck", "/nowhere"], COMMAND_TIMEOUT);
            ensure_contains(
                &nothing.expect_err("no store").to_string(),
                "exit status: 1",
            )?;

            let identity = data.join("node.json");
            let text = fs::read_to_string(&identity)?;
            fs::write(&identity, text.replace("\"format\": 2", "\"format\": 3"))?;
            rejects(&fleet, &serve, "start it with the weir that wrote it")
        });
    }

    #[test]
    #[ignore = "slow"]
    fn commands_report_the_cluster_state_and_preview_changes() {
        Trial::run("operator-looks", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, three_nodes(&[]))?;
            let operator = Operator::of(&fleet);
            let listed = operator.document(&["node", "list"])?;
            ensure!(listed[2]["name"] == "n3" && listed[2]["slots"] == 16_384);
            ensure_contains(&operator.run(&["node", "list"])?, "REPAIR")?;

            let plan = operator.document(&["plan", "join", "--zone", "d"])?;
            let moved = plan["moved"].as_u64();
            let ideal = plan["ideal"].as_u64();
            ensure!(
                moved.is_some() && moved.map(|moved| moved * 10) <= ideal.map(|ideal| ideal * 12)
            );
            ensure!(plan["copies_after"] == 3, "{plan}");
            let plan = operator.run(&["plan", "drain", "n2"])?;
            ensure_contains(&plan, "copies of each blob: 3 now, 2 then")?;
            ensure_contains(&operator.run(&["plan"])?, "nothing moves")?;
            operator.rejects(&["plan", "drain", "zonk"], "there are n1, n2, n3")?;
            let too_many = ["plan", "settings", "replicas=99"];
            operator.rejects(&too_many, "expected a number from 1 to 7")?;

            let change = ["settings", "set", "lease=1h", "repair.rate=20MiB"];
            ensure_contains(&operator.run(&change)?, "lease: 3h -> 1h")?;
            let settings = operator.document(&["settings"])?;
            ensure!(settings["repair.rate"] == "20MiB", "{settings}");
            ensure_contains(
                &operator.run(&["settings"])?,
                "repair.rate             20MiB",
            )?;
            operator.rejects(&["settings", "set", "zonk=1"], "expected one of")?;

            let scrub = operator.document(&["scrub", "n1"])?;
            ensure!(scrub[0]["name"] == "n1" && scrub.as_array().map(Vec::len) == Some(1));
            // A note on standard error comes first, and the fleet keeps both streams in one log.
            let begun = operator.run(&["scrub", "--now", "--json"])?;
            let document = &begun[begun.find('[').context("no document")?..];
            ensure!(serde_json::from_str::<Value>(document)?[2]["name"] == "n3");

            let (code, page) = fleet.get(0, "/metrics")?;
            ensure!(code == 200);
            ensure_contains(&page, "\nweir_epoch 1\n")?;
            ensure_contains(&page, "weir_members{state=\"active\"} 3")?;
            ensure!(fleet.get(0, "/readyz")?.0 == 200);

            // Every node reports the same status for a healthy cluster.
            fleet.wait_settled()?;
            for at in 0..3 {
                let fleet = &fleet;
                let status = Operator { fleet, at }.document(&["status"])?;
                ensure!(status["epoch"] == 1 && status["under_replicated"] == 0);
                ensure!(status["weaker"] == json!([]), "{status}");
                for key in ["name", "id", "zone", "state", "role", "blobs", "bytes"] {
                    ensure!(status["nodes"][0].get(key).is_some(), "{key}");
                }
            }
            // With a node down, the status lists the degraded guarantees, and a new leader is
            // elected.
            fleet.stop(0)?;
            let status = fleet.wait_status(1, "n1 down and another leader", |status| {
                let leader = &status["leader"];
                row(status, "n1")["state"] == "down" && !leader.is_null() && leader != "n1"
            })?;
            ensure!(status["under_replicated"] == 16_384, "{status}");
            ensure_contains(&status["weaker"][0].to_string(), "n1 is down")
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_member_is_removed_only_if_no_data_is_lost() {
        Trial::run("operator-removes", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, three_nodes(&[]))?;
            let duplicate = fleet.make()?;
            let operator = Operator::of(&fleet);
            let drain_first = "drain it first: weir node drain n2 --wait";
            operator.rejects(&["node", "remove", "n2"], drain_first)?;
            let alive = "n2 is running; drain it";
            operator.rejects(&["node", "remove", "--dead", "n2"], alive)?;
            operator.rejects(&["node", "drain", "zonk"], "there are n1, n2, n3")?;

            // A join is rejected if a running node has the name, or if the other nodes cannot
            // connect to the new node. A rejected join leaves nothing behind.
            for (setting, reason) in [
                (
                    "node.name=n2",
                    "the name \"n2\" is taken by a node that is running",
                ),
                ("advertise.peer=127.0.0.1:1", "\"127.0.0.1:1\""),
            ] {
                let join = fleet.with_config("join", duplicate);
                let mut join: Vec<&str> = join.iter().map(String::as_str).collect();
                join.extend(["--set", setting]);
                operator.rejects(&join, reason)?;
                let serve = fleet.with_config("serve", duplicate);
                fleet.weir_rejected(duplicate, &serve, "run `weir init`", COMMAND_TIMEOUT)?;
            }

            // Once n2 is dead, a new node with an empty data directory can take its place.
            let before = row(&fleet.status(0)?, "n2")["id"].clone();
            fleet.stop(1)?;
            let operator = Operator::of(&fleet);
            operator.rejects(&["node", "remove", "n2"], "does not respond")?;
            fleet.replace(1)?;
            let after = fleet.wait_status(0, "another n2", |status| {
                let row = row(status, "n2");
                row["state"] == "active" && row["id"] != before
            })?;
            ensure!(after["nodes"].as_array().map(Vec::len) == Some(3));
            fleet.wait_status(0, "all copies", |status| status["under_replicated"] == 0)?;

            // A dead node can be removed if the other nodes have all of its data.
            fleet.stop(1)?;
            let degraded = fleet.wait_status(0, "the guarantees that n2 degrades", |status| {
                let promises = status["promises"].as_array().cloned().unwrap_or_default();
                let down = |entry: &Value| entry["until"] == "n2 responds or is removed";
                promises.iter().any(down)
            })?;
            ensure!(row(&degraded, "n2")["state"] == "down", "{degraded}");
            let operator = Operator::of(&fleet);
            let removed = operator.run(&["node", "remove", "--dead", "n2"])?;
            ensure_contains(&removed, "n2 was removed")?;
            let status = fleet.wait_status(0, "no n2", |status| row(status, "n2").is_null())?;
            ensure!(status["nodes"].as_array().map(Vec::len) == Some(2));
            ensure!(
                status["weaker"] != json!([]),
                "the status is not degraded, but two nodes cannot hold three copies"
            );
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn the_first_upload_waits_until_the_node_is_ready() {
        Trial::run("first-upload", TIMEOUT, |trial| {
            let mut fleet = start_new_cluster(trial)?;
            let client = BlockingClient::of(fleet.node(0))?;
            let address = fleet.node(0).client.trim_start_matches("http://");
            // Poll more often than other waits do, to upload as soon as the port opens.
            while TcpStream::connect(address).is_err() {
                thread::sleep(Duration::from_millis(2));
            }
            client.upload(sample(1, 1_000))?;
            // `systemctl reload` sends this signal even if the node has nothing to reload.
            fleet.reload(0)?;
            fleet.wait_serving(0)?;
            fleet.ensure_running(0)
        });
    }
}
