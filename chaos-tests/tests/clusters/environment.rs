//! Faults of a node's environment: logs, file limits and disks.
//!
//! Protects: a node serves and stops while nobody reads its log; idle clients cannot use up the
//! admin port's file descriptors; and `weir fsck` finds what is missing from a stopped node.

use std::{
    fs::{self, File},
    io::Write,
    net::TcpStream,
    os::unix::fs::FileExt,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::{
    fs::{CWD, Mode, OFlags, mkfifoat},
    process::Signal,
};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        process::Process,
        program,
        support::sample,
        wait::until,
    },
    workloads::client::BlockingClient,
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(200);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

fn one_node(trial: &Trial) -> Result<Fleet> {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    Fleet::on_loopback(trial, options)
}

/// Restarts the only node from a shell that runs `prepare` first, and waits until it is ready.
fn restart_after(fleet: &mut Fleet, prepare: &str) -> Result<Process> {
    fleet.stop(0)?;
    let trial = fleet.trial();
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{prepare} && exec \"$@\""), "sh"]);
    shell.arg(program::weir(trial)?).args(["serve", "--config"]);
    shell.arg(fleet.node(0).config()).current_dir(trial.dir());
    for setting in &fleet.options().settings {
        shell.args(["--set", setting]);
    }
    let mut node = Process::spawn(trial, "node", shell, &trial.dir().join("node.log"))?;
    until("the node to be ready", STEP_TIMEOUT, || {
        node.ensure_still_running()?;
        Ok(matches!(fleet.get(0, "/readyz"), Ok((200, _))).then_some(()))
    })?;
    Ok(node)
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_node_serves_and_stops_while_its_standard_error_is_full() {
        Trial::run("blocked-log", TIMEOUT, |trial| {
            let mut fleet = one_node(trial)?;
            let fifo = trial.dir().join("stderr");
            mkfifoat(CWD, &fifo, Mode::RUSR | Mode::WUSR)?;
            let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let mut pipe = File::from(rustix::fs::open(&fifo, flags, Mode::empty())?);
            while pipe.write(b"\n").is_ok() {}
            let mut node = restart_after(&mut fleet, "exec 2>stderr")?;
            let client = BlockingClient::of(fleet.node(0))?;
            client.read(client.upload(sample(1, 1_000))?)?;
            node.signal(Signal::TERM)?;
            ensure!(node.wait(STEP_TIMEOUT)?.success());
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn idle_clients_leave_open_files_for_the_admin_port_and_for_uploads() {
        Trial::run("few-open-files", TIMEOUT, |trial| {
            let mut fleet = one_node(trial)?;
            let node = restart_after(&mut fleet, "ulimit -n 256")?;
            let client = BlockingClient::of(fleet.node(0))?;
            client.upload(sample(1, 1_000))?;
            let address = fleet.node(0).client.trim_start_matches("http://");
            let idle: Vec<_> = (0..300).map(|_| TcpStream::connect(address)).collect();
            ensure!(idle.iter().all(Result::is_ok));
            until("connections to be rejected", STEP_TIMEOUT, || {
                let (_, metrics) = fleet.get(0, "/metrics")?;
                let counts =
                    |line: &str| line.contains("refused_connections_total{port=\"client\"}");
                let rejected = metrics.lines().find(|line| counts(line));
                Ok((!rejected.context("no such metric")?.ends_with(" 0")).then_some(()))
            })?;
            client.upload(sample(2, 2 << 20))?;
            let log = node.output();
            ensure!(log.contains("the limit of 256 open files"), "{log}");
            ensure!(!log.contains("Too many open files"), "{log}");
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn fsck_reports_a_missing_segment_and_a_damaged_raft_journal() {
        Trial::run("fsck-missing", TIMEOUT, |trial| {
            let mut fleet = one_node(trial)?;
            let client = BlockingClient::of(fleet.node(0))?;
            client.push("urn:kept", client.upload(sample(1, 1_000))?)?;
            drop(client);
            fleet.stop(0)?;
            let data = fleet.node(0).data();
            let fsck = |options: &[&str], code: i32, expected: &str| -> Result<()> {
                let data = data.display().to_string();
                let words = [&["fsck", &data], options].concat();
                let (status, text) = fleet.spawn_weir(0, &words)?.end(STEP_TIMEOUT)?;
                let is_right = status.code() == Some(code) && text.contains(expected);
                ensure!(is_right, "{words:?}: {status}: {text}");
                Ok(())
            };
            fsck(&[], 0, "0 damaged")?;
            fs::remove_file(data.join("blobs/segments/00000001"))?;
            fsck(&[], 3, "segments/00000001 is missing")?;
            fsck(&["--repair"], 0, "1 damaged")?;
            fsck(&[], 0, "0 damaged")?;

            let journal = data.join("raft/log/0000000000000001.segment");
            let file = File::options().write(true).open(&journal)?;
            file.write_all_at(&[0xff; 16], 48)?;
            let damaged = fs::read(&journal)?;
            fsck(&[], 3, "Raft journal")?;
            fsck(&["--repair"], 3, "Raft journal")?;
            ensure!(fs::read(&journal)? == damaged, "the journal was changed");
            Ok(())
        });
    }
}
