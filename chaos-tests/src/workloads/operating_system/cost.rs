//! Measures what one phase or command costs.

use std::{fs, time::Instant};

use anyhow::{Context, Result};

use crate::harness::{fleet::Fleet, link::Link, process::processor_seconds};

/// The gRPC services that BuildStream calls, as Weir's metrics name them.
const CLIENT_SERVICES: [&str; 5] = [
    "ByteStream",
    "Capabilities",
    "ContentAddressableStorage",
    "Fetch",
    "Push",
];

#[derive(Clone, Copy, Default, Debug)]
pub struct Cost {
    pub seconds: f64,
    /// The CPU time of the client, with that of its child processes.
    pub client_cpu_seconds: f64,
    /// The CPU time of all servers together.
    pub server_cpu_seconds: f64,
    /// The bytes that the clients have sent and received, with the overhead of TLS and HTTP/2.
    pub bytes_up: u64,
    pub bytes_down: u64,
    /// The calls of clients, which only Weir counts.
    pub calls: u64,
}

/// The counters that a cost is read from.
#[derive(Clone, Copy)]
pub struct Meter<'a> {
    pub servers: &'a [u32],
    pub links: &'a [Link],
    /// The servers, if they are Weir's.
    pub fleet: Option<&'a Fleet>,
}

impl Meter<'_> {
    /// Runs `work`, and returns its result and its cost. The client's CPU time is that of all child
    /// processes that end meanwhile, so it is only right if nothing else runs in this process.
    pub fn measure<T>(self, work: impl FnOnce() -> Result<T>) -> Result<(T, Cost)> {
        let before = self.read()?;
        let started = Instant::now();
        let result = work()?;
        let seconds = started.elapsed().as_secs_f64();
        let after = self.read()?;
        let cost = Cost {
            seconds,
            client_cpu_seconds: after.client_cpu_seconds - before.client_cpu_seconds,
            server_cpu_seconds: after.server_cpu_seconds - before.server_cpu_seconds,
            bytes_up: after.bytes_up - before.bytes_up,
            bytes_down: after.bytes_down - before.bytes_down,
            calls: after.calls - before.calls,
        };
        Ok((result, cost))
    }

    fn read(self) -> Result<Cost> {
        let bytes = |direction: usize| self.links.iter().map(|link| link.bytes()[direction]).sum();
        Ok(Cost {
            seconds: 0.0,
            client_cpu_seconds: ended_children_seconds()?,
            server_cpu_seconds: processor_seconds(self.servers)?,
            bytes_up: bytes(0),
            bytes_down: bytes(1),
            calls: self.fleet.map_or(Ok(0), client_calls)?,
        })
    }
}

fn client_calls(fleet: &Fleet) -> Result<u64> {
    let labels = CLIENT_SERVICES.map(|name| format!("service=\"{name}\""));
    let mut calls = 0;
    for node in 0..fleet.nodes().len() {
        let (_, page) = fleet.get(node, "/metrics")?;
        for line in page.lines() {
            if line.starts_with("weir_requests_seconds_count{")
                && labels.iter().any(|label| line.contains(label))
                && let Some((_, count)) = line.rsplit_once(' ')
            {
                calls += count.parse::<u64>()?;
            }
        }
    }
    Ok(calls)
}

/// Returns the CPU time of the descendants that this process has waited for.
fn ended_children_seconds() -> Result<f64> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    // Fields 16 and 17 are their user and system time, in hundredths of a second; see proc(5).
    let (_, fields) = stat.rsplit_once(") ").context("no stat")?;
    let ticks = fields.split(' ').skip(13).take(2).map(str::parse::<f64>);
    Ok(ticks.sum::<Result<f64, _>>()? / 100.0)
}
