//! The action cache of a cluster for tools that reach it through BuildStream.
//!
//! Protects: a result that was stored through one node is found through the others after that node
//! is killed.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        ports,
        process::Process,
        wait::until,
    },
    workloads::{
        action,
        buildstream::{BuildStream, Release},
        client::BlockingClient,
    },
};

/// Timeout that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// A machine with its own `buildbox-casd`, which connects to one node.
struct Machine {
    name: &'static str,
    dir: PathBuf,
    client: BlockingClient,
    _casd: Process,
}

impl Machine {
    fn new(trial: &Trial, bst: &BuildStream, name: &'static str, node: &str) -> Result<Machine> {
        let dir = trial.dir().join(name);
        fs::create_dir(&dir)?;
        let [address] = ports::free()?;
        let mut casd = Command::new(bst.casd()?);
        casd.arg(format!("--cas-remote={node}"))
            .arg(format!("--ac-remote={node}"))
            .arg(format!("--bind={address}"))
            .arg(dir.join("casd"));
        let mut casd = Process::spawn(trial, "casd", casd, &dir.join("casd.log"))?;
        until("casd to listen", STEP_TIMEOUT, || {
            casd.ensure_still_running()?;
            Ok(std::net::TcpStream::connect(address).ok())
        })?;
        Ok(Machine {
            name,
            dir,
            client: BlockingClient::at(&format!("http://{address}"))?,
            _casd: casd,
        })
    }

    /// Runs a command whose output differs on each execution, and returns the new or cached output.
    /// Fails unless the cache hit or miss matches `from_cache`.
    fn run(&self, input: &str, from_cache: bool) -> Result<String> {
        let [file, output] = ["input", "output"].map(|name| self.dir.join(name));
        fs::write(&file, input)?;
        let command = ["cat", "/proc/sys/kernel/random/uuid"].map(String::from);
        let found = action::run(&self.client, &command, &file, &output)?;
        ensure!(found == from_cache, "{}: {input}: {found}", self.name);
        Ok(fs::read_to_string(output)?)
    }
}

#[test]
fn a_result_stored_by_one_casd_is_found_by_another() {
    Trial::run("actions-casd", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let nodes = [0, 1, 2].map(|node| fleet.node(node).client.clone());

        let first = Machine::new(trial, &bst, "first", &nodes[0])?;
        let output = first.run("one", false)?;
        fleet.kill(0);
        let second = Machine::new(trial, &bst, "second", &nodes[1])?;
        ensure!(second.run("one", true)? == output);
        let output = second.run("two", false)?;

        fleet.start_all(&[0])?;
        fleet.kill(1);
        ensure!(first.run("two", true)? == output);
        Ok(())
    });
}
