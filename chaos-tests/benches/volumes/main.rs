//! The requests and device time that Weir needs on a modelled cloud volume or spinning disk.
//!
//! The file system, page cache and read-ahead are the kernel's. docs/performance.md has the table.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

mod artifact;
mod cluster;
#[path = "../common/mod.rs"]
mod common;

use std::{fs, ops::Range, path::PathBuf, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use weir_chaos_tests::{
    Trial,
    faults::rig::{
        Namespace,
        faultdisk::{self, Device},
    },
    harness::support::run_weir,
    workloads::client::BlockingClient,
};

use self::{
    artifact::{Artifact, in_parallel, upload},
    cluster::Cluster,
    common::{KIB, blob::Blob},
};

const TIMEOUT: Duration = Duration::from_secs(3_600);

/// BuildStream's default numbers of concurrent pushes and pulls.
const PUSHERS: usize = 4;
const FETCHERS: usize = 10;

/// Measure Weir on modelled devices. Needs root, /dev/fuse, loop devices and 16 GiB of memory
#[derive(Parser)]
struct Arguments {
    /// Absolute path of real files, with one subdirectory for each artifact
    #[arg(long, value_name = "DIR")]
    tree: PathBuf,
    /// Number of blobs to add before starts and refills are measured, or 0 to skip those. Each is a
    /// numbered piece of at most 4 KiB of the files
    #[arg(long, default_value_t = 500_000)]
    blobs: usize,
    /// Passed by Cargo, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

struct Bench {
    cluster: Cluster,
    artifacts: Vec<Artifact>,
    /// The size of the artifacts on disk.
    stored_bytes: u64,
}

fn main() {
    let arguments = Arguments::parse();
    Trial::run("bench-volumes", TIMEOUT, move |trial| {
        faultdisk::available().map_err(|reason| anyhow!(reason))?;
        let trial = trial.clone();
        Namespace::with_mounts()?.run(move || run(&trial, &arguments))?
    });
}

fn run(trial: &Trial, Arguments { tree, blobs, .. }: &Arguments) -> Result<()> {
    let entries = fs::read_dir(tree).with_context(|| tree.display().to_string())?;
    let mut paths = Vec::from_iter(
        entries
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| path.is_dir()),
    );
    ensure!(!paths.is_empty(), "{} has no subdirectory", tree.display());
    paths.sort();
    let mut bench = Bench {
        artifacts: paths
            .iter()
            .map(|path| Artifact::read(path))
            .collect::<Result<_>>()?,
        cluster: Cluster::start(trial)?,
        stored_bytes: 0,
    };
    bench.push()?;
    bench.pull("Cold pull", 0, 1)?;
    bench.pull("Cold pull of a tenth of the files", 0, 10)?;
    if *blobs > 0 {
        bench.restart_with(0..blobs / 5)?;
        bench.restart_with(blobs / 5..*blobs)?;
        bench.scrub()?;
        bench.cluster.fleet.join(1)?;
        bench.cluster.fleet.start_all(&[1])?;
        bench.cluster.fleet.wait_settled()?;
        bench.refill("Refill", Device::CLOUD, false)?;
        bench.refill("Refill beside light load", Device::CLOUD, true)?;
        bench.refill("Refill, spinning", Device::SPINNING, false)?;
        bench.refill("Refill beside light load, spinning", Device::SPINNING, true)?;
        bench.pull("Cold pull from an old node of three", 0, 1)?;
        bench.pull("Cold pull from the refilled node", 2, 1)?;
    }
    println!("\n{}", bench.cluster.table);
    Ok(())
}

impl Bench {
    fn push(&mut self) -> Result<()> {
        let blobs = self.artifacts.iter().flat_map(|artifact| &artifact.blobs);
        let bytes = blobs.map(|blob| blob.digest.size).sum();
        self.cluster.measure("Push", Device::CLOUD, |fleet| {
            in_parallel(
                &fleet.node(0).client,
                PUSHERS,
                self.artifacts.iter(),
                Artifact::push,
            )?;
            Ok(Some(bytes))
        })?;
        self.cluster.fleet.wait_compressed()?;
        self.stored_bytes = self.cluster.stored_bytes(0)?;
        Ok(())
    }

    /// Pulls one in `step` files through a node, after a restart has emptied its own caches.
    fn pull(&mut self, name: &str, node: usize, step: usize) -> Result<()> {
        self.cluster.fleet.wait_compressed()?;
        self.cluster.fleet.stop(node)?;
        self.cluster.fleet.start_all(&[node])?;
        self.cluster.fleet.wait_settled()?;
        self.cluster.measure(name, Device::CLOUD, |fleet| {
            let pull = |artifact: &Artifact, client: &_| artifact.pull(client, step);
            in_parallel(
                &fleet.node(node).client,
                FETCHERS,
                self.artifacts.iter(),
                pull,
            )?;
            Ok((step == 1).then_some(self.stored_bytes))
        })
    }

    /// Adds the blobs with these numbers to the first node, and measures its stop and start.
    fn restart_with(&mut self, numbers: Range<usize>) -> Result<()> {
        let blobs = self.artifacts.iter().flat_map(|artifact| &artifact.blobs);
        let pieces = Vec::from_iter(blobs.flat_map(|blob| blob.data.chunks(4 * KIB)));
        let blob = |number: usize| {
            Blob::new(
                [&number.to_le_bytes(), pieces[number % pieces.len()]]
                    .concat()
                    .into(),
            )
        };
        let count = numbers.end;
        let numbers = Vec::from_iter(numbers);
        let cluster = &mut self.cluster;
        in_parallel(
            &cluster.fleet.node(0).client,
            PUSHERS,
            numbers.chunks(2_000),
            |numbers, client| {
                upload(
                    client,
                    Vec::from_iter(numbers.iter().copied().map(blob)).iter(),
                )
            },
        )?;
        cluster.fleet.wait_compressed()?;
        let name = format!("Stop with {count} more blobs");
        cluster.measure(&name, Device::CLOUD, |fleet| fleet.stop(0).map(|()| None))?;
        cluster.remount(0)?;
        let name = format!("Start with {count} more blobs");
        cluster.measure(&name, Device::CLOUD, |fleet| {
            fleet.start_all(&[0]).map(|()| None)
        })
    }

    fn scrub(&mut self) -> Result<()> {
        let bytes = self.cluster.stored_bytes(0)?;
        self.cluster.measure("Scrub", Device::CLOUD, |fleet| {
            run_weir(fleet, 0, &["scrub", "--now", "--wait"]).map(|_| Some(bytes))
        })
    }

    /// Refills the third node. The light load is up to ten lookups and cold reads per second.
    fn refill(&mut self, name: &str, device: Device, has_load: bool) -> Result<()> {
        let bytes = self.cluster.stored_bytes(0)?;
        let blobs = self.artifacts.iter().flat_map(|artifact| &artifact.blobs);
        let mut small = blobs
            .filter(|blob| blob.data.len() < 64 * KIB)
            .cycle()
            .step_by(97);
        self.cluster.fleet.wait_compressed()?;
        self.cluster.replace_volume(2)?;
        self.cluster.measure(name, device, |fleet| {
            fleet.start_all(&[2])?;
            let client = BlockingClient::of(fleet.node(0))?;
            let count = |node| fleet.metric(node, "weir_store_blobs", "");
            let all = count(0)?;
            while count(2)? < all {
                if has_load && let Some(blob) = small.next() {
                    client.find_missing(&[blob.digest])?;
                    client.read(blob.digest)?;
                }
                thread::sleep(Duration::from_millis(100));
            }
            Ok(Some(bytes))
        })?;
        self.cluster.fleet.wait_settled()
    }
}
