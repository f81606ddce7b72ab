//! `weir cluster-ca rotate`.
//!
//! Protects: an interrupted rotation is finished later. After a rotation, nothing on the volume of
//! a removed node lets a node join.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio::{sync::mpsc, task::JoinHandle};
use tokio_stream::wrappers::ReceiverStream;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{run_weir, sample, weir_fails},
        wait::until,
    },
    workloads::{
        client::BlockingClient,
        load::{connection::upload_name, content::Digest},
        requests,
    },
};
use weir_proto::bytestream::{WriteRequest, byte_stream_client::ByteStreamClient};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const ROTATE: [&str; 2] = ["cluster-ca", "rotate"];

fn ca_file(fleet: &Fleet, node: usize) -> PathBuf {
    fleet.node(node).data().join("ca.pem")
}

/// Returns the content of `ca.pem`. Fails unless it is the same on all members.
fn common_ca(fleet: &Fleet) -> Result<String> {
    let read = |node| fs::read_to_string(ca_file(fleet, node));
    let mut all: Vec<_> = Result::from_iter(fleet.members().into_iter().map(read))?;
    all.dedup();
    ensure!(all.len() == 1, "the members have different CAs");
    Ok(all.remove(0))
}

/// An unfinished upload, which keeps connections between nodes in use.
struct SlowUpload {
    runtime: tokio::runtime::Runtime,
    messages: mpsc::Sender<WriteRequest>,
    last: WriteRequest,
    call: JoinHandle<Result<()>>,
}

impl SlowUpload {
    fn begin(url: &str, seed: u64) -> Result<Self> {
        const PIECE_BYTES: usize = 1 << 20;
        // The blob is too small to be chunked. Chunks would go to other nodes in short calls, not
        // in one stream.
        const PIECES: usize = 15;
        let data = sample(seed, PIECES * PIECE_BYTES);
        let name = upload_name(Digest::of(&data), seed);
        let piece = |index: usize| {
            requests::write(&name, &data, index * PIECE_BYTES..(index + 1) * PIECE_BYTES)
        };
        let runtime = tokio::runtime::Runtime::new()?;
        let (messages, queue) = mpsc::channel(1);
        let mut client = runtime.block_on(ByteStreamClient::connect(url.to_owned()))?;
        let call = runtime.spawn(async move {
            client.write(ReceiverStream::new(queue)).await?;
            Ok(())
        });
        // This exceeds the flow control window, so the node has started to forward the upload.
        for index in 0..PIECES - 1 {
            messages.blocking_send(piece(index))?;
        }
        Ok(Self {
            runtime,
            messages,
            last: piece(PIECES - 1),
            call,
        })
    }

    fn finish(self) -> Result<()> {
        self.messages.blocking_send(self.last)?;
        drop(self.messages);
        self.runtime.block_on(self.call)?
    }
}

/// Waits until every member uses the new CA, and the rotation waits for old connections.
fn wait_draining(fleet: &Fleet) -> Result<()> {
    fleet.wait_status(0, "phase use", |status| status["ca_rotation"] == "use")?;
    until("all nodes to use the new CA", STEP_TIMEOUT, || {
        let ca = common_ca(fleet).ok();
        Ok(ca.filter(|ca| ca.contains("# previous")).map(drop))
    })
}

#[test]
fn the_volume_of_a_removed_node_is_useless_after_a_rotation() {
    Trial::run("ca-removed", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let old = common_ca(&fleet)?;
        let token = run_weir(&fleet, 0, &["join-token", "create"])?;
        fleet.kill(2);
        let has_leader = |status: &serde_json::Value| status["leader"].is_string();
        fleet.wait_status(0, "a leader", has_leader)?;
        weir_fails(&fleet, 0, &ROTATE, "weir node remove --dead")?;
        ensure!(common_ca(&fleet)? == old);
        fleet.remove_dead(2)?;
        fleet.wait_settled()?;

        trial.step("an upload spans the rotation");
        let upload = SlowUpload::begin(&fleet.node(1).client, 1)?;
        let words = [&ROTATE[..], &["--node", &fleet.node(0).admin]].concat();
        let rotation = fleet.spawn_weir(0, &words)?;
        wait_draining(&fleet)?;
        upload.finish()?;
        let (status, printed) = rotation.end(STEP_TIMEOUT)?;
        ensure!(status.success(), "{printed}");
        let new = common_ca(&fleet)?;
        ensure!(new != old && new.matches("BEGIN").count() == 2);
        let key = new.split("PRIVATE KEY-----\n").nth(1);
        let key = key.and_then(|key| key.lines().nth(1)).context("no key")?;
        let backup = trial.dir().join("backup.json").display().to_string();
        run_weir(&fleet, 0, &["backup", &backup])?;
        let files = files_with(trial.dir(), key)?;
        ensure!(files == [0, 1].map(|n| ca_file(&fleet, n)), "{files:?}");

        trial.step("the old token and the old CA");
        let late = fleet.make()?;
        let mut join = fleet.with_config("join", late);
        join.push(token.trim().into());
        fleet.weir_rejected(late, &join, "was revoked", STEP_TIMEOUT)?;
        fleet.join(late)?;
        ensure!(common_ca(&fleet)? == new);
        fs::copy(ca_file(&fleet, 2), ca_file(&fleet, late))?;
        fleet.start_node(late)?;
        fleet.wait_status(0, "a rejected certificate", |status| {
            status["nodes"].to_string().contains("UnknownIssuer")
        })?;
        fleet.kill(late);
        fs::copy(ca_file(&fleet, 0), ca_file(&fleet, late))?;
        fleet.start_all(&[late])?;
        fleet.wait_members()
    });
}

/// Returns the sorted paths of the files below a directory that contain a text.
fn files_with(dir: &Path, text: &str) -> Result<Vec<PathBuf>> {
    let mut grep = Command::new("grep");
    let found = grep.args(["-rlF", "-e", text]).arg(dir).output()?.stdout;
    let mut files = Vec::from_iter(String::from_utf8(found)?.lines().map(PathBuf::from));
    files.sort();
    Ok(files)
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn an_interrupted_rotation_is_finished_by_the_next_command() {
        Trial::run("ca-interrupted", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
            let digest = BlockingClient::of(fleet.node(0))?.upload(sample(1, 1_000))?;
            let words = [&ROTATE[..], &["--node", &fleet.node(0).admin]].concat();
            let upload = SlowUpload::begin(&fleet.node(1).client, 2)?;
            let rotation = fleet.spawn_weir(0, &words)?;
            wait_draining(&fleet)?;

            trial.step("all nodes are killed");
            fleet.kill_all(&[0, 1, 2])?;
            drop(upload);
            let (status, printed) = rotation.end(STEP_TIMEOUT)?;
            ensure!(!status.success() && printed.contains("again"), "{printed}");
            fleet.start_all(&[0, 1, 2])?;
            fleet.wait_status(1, "phase use", |status| status["ca_rotation"] == "use")?;
            let printed = run_weir(&fleet, 1, &["status"])?;
            ensure!(printed.contains("unfinished (phase use)"), "{printed}");

            trial.step("a node joins, and another leaves with the new CA");
            let late = fleet.add("a")?;
            fleet.wait_settled()?;
            fleet.kill(0);
            fleet.remove_dead(0)?;
            fleet.wait_members()?;
            let printed = run_weir(&fleet, 1, &ROTATE)?;
            ensure!(printed.contains("interrupted rotation"), "{printed}");
            let new = common_ca(&fleet)?;
            let leaked = fs::read_to_string(ca_file(&fleet, 0))?;
            let serial = leaked.lines().nth(1).context("no certificate")?;
            ensure!(!new.contains(serial) && !new.contains('#'));
            fleet.wait_status(late, "no rotation", |status| {
                status["ca_rotation"].is_null()
            })?;

            trial.step("a new cluster starts with the CA file of an unfinished rotation");
            let founder = fleet.make()?;
            let mut init = fleet.with_config("init", founder);
            init.extend([
                "--cluster-ca".into(),
                ca_file(&fleet, 0).display().to_string(),
            ]);
            fleet.weir(founder, &init, STEP_TIMEOUT)?;
            let founder_ca = fs::read_to_string(ca_file(&fleet, founder))?;
            ensure!(founder_ca.contains(serial) && !founder_ca.contains("# previous"));
            BlockingClient::of(fleet.node(late))?.read_all(&[digest])
        });
    }
}
