//! Real builds through `weir proxy`, while the proxy, its directory, its link and the nodes fail.

use std::{fs, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{Tool, Transfers};
use crate::{
    Trial,
    faults::rig::{Link, testbed::both},
    harness::{
        local_proxy::damage,
        random,
        routes::{Host, Route, RoutedCluster, Setup},
    },
    workloads::load::content::Digest,
};

/// The size of each build's file, and the rate at which it takes a second to transfer.
const FILE_BYTES: usize = 6 << 20;
const LINK_RATE: u64 = 50_000_000;

/// The bytes of a build that have crossed the link when the fault is injected.
const FAULT_AFTER_BYTES: u64 = 1 << 20;

/// Duration of a cut. It is long enough for the proxy to give up its connections.
const CUT_TIME: Duration = Duration::from_secs(9);

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillProxy,
    KillNode,
    CutLink,
    DamageDirectory,
    DeleteDirectory,
}

/// Runs a push and a pull for each fault, `rounds` times. One of the two meets the fault. A build
/// may fail if the proxy or the whole link does, but none may have a wrong output, and the file of
/// every push that was acknowledged must be in the cluster.
pub fn check_proxy_under_faults(trial: &Trial, tool: &Tool, rounds: usize) -> Result<()> {
    use Fault::*;
    let mut random = SmallRng::seed_from_u64(random::seed(trial));
    let mut cluster = RoutedCluster::start(trial, Route::WeirProxy, &Setup::default())?;
    let host = cluster.add_host()?;
    let rate = Some(LINK_RATE);
    cluster.shape(
        &host,
        Link {
            rate,
            ..Link::default()
        },
    )?;
    let transfers = Transfers::new(&cluster, &host, tool, FILE_BYTES)?;
    let mut run = Run {
        cluster,
        host,
        transfers,
    };
    let mut pushed = Vec::new();
    for fault in [
        KillProxy,
        KillNode,
        CutLink,
        DamageDirectory,
        DeleteDirectory,
    ]
    .repeat(rounds)
    {
        let hits_push = random.random();
        trial.step(format!(
            "{fault:?} during a {}",
            if hits_push { "push" } else { "pull" }
        ));
        let push = run.build(hits_push.then_some(fault), &mut random, Transfers::push)?;
        if push.is_ok() {
            pushed.push(run.transfers.file());
        }
        let pull = run.build((!hits_push).then_some(fault), &mut random, Transfers::pull)?;
        let may_fail = matches!(fault, KillProxy | CutLink);
        ensure!(
            may_fail || (push.is_ok() && pull.is_ok()),
            "{push:?}, {pull:?}"
        );
        // This build pulls from the proxy's disk, if the file is there.
        run.transfers.check_output()?;
    }
    let copy = trial.dir().join("copy");
    for file in pushed {
        let options = [
            "--fail",
            "-o",
            copy.to_str().context("the path is not UTF-8")?,
        ];
        run.cluster
            .curl(&format!("/cas/{}", file.hex()), &options)?;
        ensure!(
            Digest::of(&fs::read(&copy)?) == file,
            "the cluster has wrong bytes"
        );
    }
    Ok(())
}

struct Run<'a> {
    cluster: RoutedCluster,
    host: Host,
    transfers: Transfers<'a>,
}

impl<'a> Run<'a> {
    /// Runs a build, injects a fault during its transfer, and heals it. Returns the build's result.
    fn build(
        &mut self,
        fault: Option<Fault>,
        random: &mut SmallRng,
        build: fn(&mut Transfers<'a>) -> Result<()>,
    ) -> Result<Result<()>> {
        let Self {
            cluster,
            host,
            transfers,
        } = self;
        let Some(fault) = fault else {
            return Ok(build(transfers));
        };
        let proxy = transfers.proxy().context("the machine has no proxy")?;
        let traffic = cluster.fleet.testbed()?.switch().traffic();
        let before = traffic.bytes_with(host.number);
        let busy_namespace = || {
            let mut now = traffic.bytes_with(host.number).into_iter();
            now.find(|(other, bytes)| bytes - before.get(other).unwrap_or(&0) >= FAULT_AFTER_BYTES)
        };
        let result = thread::scope(|scope| {
            let running = scope.spawn(|| build(transfers));
            let (busy, _) = loop {
                ensure!(!running.is_finished(), "the build transferred nothing");
                match busy_namespace() {
                    Some(found) => break found,
                    None => thread::sleep(Duration::from_millis(5)),
                }
            };
            let fleet = &mut cluster.fleet;
            match fault {
                Fault::KillProxy => proxy.lock().restart(|_| Ok(()))?,
                Fault::KillNode => {
                    let mut nodes = fleet.members().into_iter();
                    let node = nodes.find(|node| fleet.namespace_number(*node).ok() == Some(busy));
                    let node = node.context("the busy machine is not a node")?;
                    fleet.kill(node);
                    let result = running.join();
                    fleet.start_all(&[node])?;
                    return Ok(result);
                }
                Fault::CutLink => {
                    let testbed = fleet.testbed()?;
                    let pairs = (0..testbed.namespaces())
                        .flat_map(|namespace| both(host.number, namespace));
                    let cut = testbed
                        .switch()
                        .add_layer("cut", pairs.map(|pair| (pair, Link::CUT)));
                    thread::sleep(CUT_TIME);
                    testbed.switch().lift(cut);
                }
                Fault::DamageDirectory => drop(damage(proxy.lock().dir(), random)?),
                // The proxy may create a file meanwhile, which leaves a part of the directory.
                Fault::DeleteDirectory => drop(fs::remove_dir_all(proxy.lock().dir())),
            }
            Ok(running.join())
        })?;
        cluster.fleet.wait_settled()?;
        Ok(result.expect("a build does not panic"))
    }
}
