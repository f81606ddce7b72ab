//! Build tools, full caches and slow links behind each documented route, and the guarantees of the
//! samples in `deploy/proxy` that `ci::routes` does not cover.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    faults::rig::Link,
    harness::{
        fleet::CLUSTER_NAME,
        program,
        routes::{Host, Route, RoutedCluster, Setup},
        runtime::single_threaded,
        support::{ensure_contains, sample},
        tools::require,
        wait::eventually,
    },
    workloads::{
        bazel::Version,
        load::call_error::CallError,
        printed_config::{Tool, Transfers, check_route},
        routed_client::{Pauses, RoutedClient},
    },
};

/// Timeout of a trial, including the installations.
const TIMEOUT: Duration = Duration::from_secs(1_800);
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

/// A rate in bits per second, and a size that takes over a minute at that rate.
const SLOW_RATE: u64 = 256_000;
const SLOW_BYTES: usize = 2_200_000;

/// Defines a module with a test of `$check` for each route.
macro_rules! on_routes {
    ($check:ident: $($name:ident $route:ident),+) => {
        mod $check {
            use super::*;
            $(#[test]
            fn $name() {
                let name = concat!("routes-", stringify!($name));
                Trial::run(name, TIMEOUT, |trial| $check(trial, Route::$route));
            })+
        }
    };
}

on_routes!(build_tools_share_results: dns Dns, tcp Tcp, haproxy Haproxy, nginx Nginx, traefik Traefik);
on_routes!(a_full_cache_fails_no_build: dns Dns, tcp Tcp, haproxy Haproxy, nginx Nginx, traefik Traefik);
on_routes!(slow_transfers_are_not_cut: tcp Tcp, haproxy Haproxy, nginx Nginx, traefik Traefik);
on_routes!(keepalives_cut_no_slow_bst: dns Dns, haproxy Haproxy, nginx Nginx, traefik Traefik);
on_routes!(keepalives_cut_no_slow_bazel: dns Dns, haproxy Haproxy, nginx Nginx, traefik Traefik);
on_routes!(reads_continue_without_a_quorum: tcp Tcp, haproxy Haproxy, nginx Nginx, traefik Traefik);
on_routes!(nodes_of_another_ca_are_rejected: haproxy Haproxy, nginx Nginx, traefik Traefik);

fn build_tools_share_results(trial: &Trial, route: Route) -> Result<()> {
    let tools = [
        Tool::buildstream(trial)?,
        Tool::bazel(trial, Version::Nine)?,
        Tool::sccache(trial)?,
    ];
    let cluster = RoutedCluster::start(trial, route, &Setup::default())?;
    let mut tools = tools.iter();
    tools.try_for_each(|tool| check_route(&cluster, tool))
}

/// A full node rejects an upload at its first message.
fn a_full_cache_fails_no_build(trial: &Trial, route: Route) -> Result<()> {
    let bst = Tool::buildstream(trial)?;
    let settings = ["store.segment_bytes=1MiB", "store.capacity=16MiB"];
    let setup = Setup {
        settings: settings.map(String::from).to_vec(),
        ..Setup::default()
    };
    let mut cluster = RoutedCluster::start(trial, route, &setup)?;
    single_threaded()?.block_on(async {
        let client = RoutedClient::new(&cluster)?;
        for seed in 100..400 {
            let data = sample(seed, 256 << 10);
            if let Err(error) = client.write(&data, Pauses::default()).await {
                let code = error
                    .downcast_ref::<CallError>()
                    .map(|rejection| rejection.code);
                ensure!(code == Some(tonic::Code::ResourceExhausted), "{error:#}");
                return Ok(());
            }
        }
        anyhow::bail!("the cache never became full")
    })?;
    let host = cluster.add_host()?;
    let mut transfers = Transfers::new(&cluster, &host, &bst, 8 << 20)?;
    // BuildStream reports a push either way.
    transfers.build()?;
    let miss = transfers.pull().err().context("the cache was not full")?;
    ensure_contains(&miss.to_string(), "the build did not pull")
}

/// The client does not retry. It pauses for longer than the timeouts that detect an unresponsive
/// node.
fn slow_transfers_are_not_cut(trial: &Trial, route: Route) -> Result<()> {
    let mut cluster = RoutedCluster::start(trial, route, &Setup::default())?;
    let host = cluster.add_host()?;
    cluster.shape(&host, slow_link(Duration::ZERO))?;
    let _inside = host.namespace.enter()?;
    single_threaded()?.block_on(async {
        let client = RoutedClient::new(&cluster)?;
        let pauses = Pauses {
            after_first_message: Duration::from_secs(30),
            ..Pauses::default()
        };
        let digest = client.write(&sample(1, SLOW_BYTES), pauses).await?;
        client.read(digest).await
    })
}

fn reads_continue_without_a_quorum(trial: &Trial, route: Route) -> Result<()> {
    let mut cluster = RoutedCluster::start(trial, route, &Setup::default())?;
    let runtime = single_threaded()?;
    let client = runtime.block_on(async { RoutedClient::new(&cluster) })?;
    let digest = runtime.block_on(client.write(&sample(1, 2000), Pauses::default()))?;
    cluster.fleet.wait_settled()?;
    cluster.fleet.kill_all(&[0, 1])?;
    eventually("the loss of the quorum", STEP_TIMEOUT, || {
        ensure!(cluster.fleet.get(2, "/readyz/quorum")?.0 == 503);
        Ok(())
    })?;
    // Reads must succeed for longer than the health checks take, each on a new connection.
    eventually("reads from the last node", STEP_TIMEOUT, || {
        runtime.block_on(async {
            for _ in 0..10 {
                RoutedClient::new(&cluster)?.read(digest).await?;
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            Ok(())
        })
    })
}

fn nodes_of_another_ca_are_rejected(trial: &Trial, route: Route) -> Result<()> {
    let setup = Setup {
        has_wrong_ca: true,
        ..Setup::default()
    };
    let cluster = RoutedCluster::start(trial, route, &setup)?;
    let status = cluster.curl("/ui/login", &["-o", "/dev/null", "-w", "%{http_code}"])?;
    ensure!(status.starts_with('5'), "the proxy responds with {status}");
    Ok(())
}

fn keepalives_cut_no_slow_bst(trial: &Trial, route: Route) -> Result<()> {
    check_keepalives(trial, route, &Tool::buildstream(trial)?)
}

fn keepalives_cut_no_slow_bazel(trial: &Trial, route: Route) -> Result<()> {
    check_keepalives(trial, route, &Tool::bazel(trial, Version::Nine)?)
}

/// Fails if the tool reconnects on a slow link, where pings wait behind data in a deep queue. It
/// counts connections, because retries would hide a disconnect.
fn check_keepalives(trial: &Trial, route: Route, tool: &Tool) -> Result<()> {
    let mut cluster = RoutedCluster::start(trial, route, &Setup::default())?;
    let host = cluster.add_host()?;
    let mut transfers = Transfers::new(&cluster, &host, tool, SLOW_BYTES)?;
    // docs/operations/load-balancers.md recommends this flag for slow links.
    transfers.bazel_push_flags = "--grpc_keepalive_timeout=60s";
    let mut connections = |link: &str| {
        let before = connections_from(&host)?;
        trial.step(format!("push on a {link} link"));
        transfers.push()?;
        trial.step(format!("pull on a {link} link"));
        transfers.pull()?;
        anyhow::Ok(connections_from(&host)? - before)
    };
    let fast = connections("fast")?;
    cluster.shape(&host, slow_link(Duration::from_secs(3)))?;
    let slow = connections("slow")?;
    trial.step(format!("{fast} connections, and {slow} on the slow link"));
    ensure!(fast > 0 && slow <= fast, "the tool had to reconnect");
    Ok(())
}

fn slow_link(queue: Duration) -> Link {
    Link {
        rate: Some(SLOW_RATE),
        queue,
        ..Link::default()
    }
}

/// Returns the number of TCP connections that a host has made to other hosts so far.
fn connections_from(host: &Host) -> Result<i64> {
    let _inside = host.namespace.enter()?;
    let counters = fs::read_to_string("/proc/thread-self/net/snmp")?;
    let mut lines = counters.lines().filter(|line| line.starts_with("Tcp:"));
    let (names, values) = lines.next().zip(lines.next()).context("no TCP counters")?;
    let counter = |wanted| {
        let mut pairs = names.split(' ').zip(values.split(' '));
        let (_, value) = pairs.find(|(name, _)| *name == wanted).context(wanted)?;
        anyhow::Ok(value.parse::<i64>()?)
    };
    // A loopback connection also counts as a passive open, so it cancels out.
    Ok(counter("ActiveOpens")? - counter("PassiveOpens")? - counter("AttemptFails")?)
}

/// As in Compose, the balancer may start before the names of its nodes exist.
#[test]
fn the_compose_load_balancer_finds_its_nodes_and_fails_over() {
    Trial::run("routes-compose", TIMEOUT, |trial| {
        let mut haproxy = Command::new(require("haproxy", "haproxy")?);
        haproxy.arg("-f");
        haproxy.arg(program::workspace().join("deploy/docker/haproxy.cfg"));
        let mut cluster = RoutedCluster::start(trial, Route::Dns, &Setup::default())?;
        let host = cluster.add_host()?;
        let log = trial.dir().join("haproxy.log");
        let balancer = host.namespace.spawn(trial, "haproxy", &haproxy, &log)?;
        eventually("HAProxy to start", STEP_TIMEOUT, || {
            ensure_contains(&balancer.output(), "could not resolve address 'c'")
        })?;
        let testbed = cluster.fleet.testbed()?;
        let names = testbed.name_server()?;
        names.set_addresses(CLUSTER_NAME, vec![testbed.address(host.number)]);
        for (node, name) in ["a", "b", "c"].into_iter().enumerate() {
            let address = testbed.address(cluster.fleet.namespace_number(node)?);
            names.set_addresses(name, vec![address]);
        }
        cluster.url = format!("https://{CLUSTER_NAME}:8979");
        let runtime = single_threaded()?;
        for node in 0..3 {
            cluster.fleet.kill(node);
            eventually("uploads through the balancer", STEP_TIMEOUT, || {
                runtime.block_on(async {
                    for _ in 0..3 {
                        let client = RoutedClient::new(&cluster)?;
                        let data = sample(1, 2000);
                        client.write(&data, Pauses::default()).await?;
                    }
                    Ok(())
                })
            })?;
            cluster.fleet.start_all(&[node])?;
        }
        Ok(())
    });
}
