//! HAProxy without TLS, which balances requests round-robin, and a parser for the Builds page that
//! shows the result.

use std::{fmt::Write, fs, net::TcpStream, process::Command, time::Duration};

use anyhow::Result;

use crate::harness::{fleet::Fleet, ports, process::Process, tools::require, wait::eventually};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A running balancer in front of a fleet on loopback. Dropping it kills the process.
pub struct RoundRobin {
    pub url: String,
    _process: Process,
}

impl RoundRobin {
    pub fn start(fleet: &Fleet) -> Result<Self> {
        let [address] = ports::free::<1>()?;
        let mut config = format!(
            "listen weir\n mode http\n bind {address}\n balance roundrobin\n \
             timeout connect 10s\n timeout client 60s\n timeout server 60s\n"
        );
        for (number, url) in fleet.urls().iter().enumerate() {
            let node = url.trim_start_matches("http://");
            writeln!(config, " server n{number} {node} proto h2")?;
        }
        let trial = fleet.trial();
        let mut command = Command::new(require("haproxy", "haproxy")?);
        let file = trial.dir().join("round-robin.cfg");
        fs::write(&file, config)?;
        command.args(["-db", "-f"]).arg(&file);
        let process = Process::spawn(trial, "haproxy", command, &file.with_extension("log"))?;
        eventually("HAProxy", START_TIMEOUT, || {
            Ok(TcpStream::connect(address)?)
        })?;
        Ok(Self {
            url: format!("http://{address}"),
            _process: process,
        })
    }
}

/// Returns the hits, misses and pushes of each build on the Builds page, newest first.
pub fn listed_builds(fleet: &Fleet) -> Result<Vec<[u64; 3]>> {
    let (_, page) = fleet.get(0, "/ui/builds")?;
    let counts = |row: &str| {
        let cells = row.split("<td class=\"number").skip(1);
        let numbers = cells.map_while(|cell| cell.split(['>', '<']).nth(1)?.parse().ok());
        Vec::from_iter(numbers.take(3)).try_into().ok()
    };
    Ok(page.split("<tr>").filter_map(counts).collect())
}
