//! Each documented route behaves like a direct connection to the guide's secure cluster.
//! `long::routes` has the build tools and slow links, and `chaos drill --routes` the failures.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use weir_chaos_tests::{
    Trial,
    harness::{
        process, program,
        routes::{Route, RoutedCluster, Setup},
        runtime::single_threaded,
        support::{ensure_contains, sample},
        wait::eventually,
    },
    workloads::routed_client::{Pauses, RoutedClient},
};

/// Timeout that only a hang reaches. It includes the installation of Traefik.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Size of a blob that exceeds the flow control windows along the route.
const LARGE_BYTES: usize = 12 << 20;

#[test]
fn haproxy_behaves_like_a_direct_connection() {
    check(Route::Haproxy);
}

#[test]
fn nginx_behaves_like_a_direct_connection() {
    check(Route::Nginx);
}

fn check(route: Route) {
    Trial::run("routes", TIMEOUT, move |trial| {
        let setup = Setup {
            trusts_proxy: true,
            ..Setup::default()
        };
        let mut cluster = RoutedCluster::start(trial, route, &setup)?;
        let runtime = single_threaded()?;
        // One failure does not hide the others.
        let results = [
            ("guests", guests_see_only_their_builds(&mut cluster)),
            (
                "small uploads",
                runtime.block_on(uploads_with_delayed_end(&cluster)),
            ),
            ("present blob", runtime.block_on(repeated_upload(&cluster))),
            ("/kv", values_round_trip(&cluster)),
            ("rejections", quick_rejections_keep_their_status(&cluster)),
            ("doctor", doctor_passes(&cluster)),
            ("pages", pages_know_the_address(&cluster)),
        ];
        let failures = results.iter().filter_map(|(name, result)| {
            let error = result.as_ref().err()?;
            Some(format!("{route}, {name}: {error:#}"))
        });
        let failures: Vec<_> = failures.collect();
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    });
}

/// The end of a stream is a separate HTTP/2 frame, which may arrive after the node could respond.
async fn uploads_with_delayed_end(cluster: &RoutedCluster) -> Result<()> {
    let client = &RoutedClient::new(cluster)?;
    let uploads = stream::iter(0..200).map(|seed| async move {
        let pauses = Pauses {
            before_end: Duration::from_millis([0, 1, 10, 200][seed as usize % 4]),
            ..Pauses::default()
        };
        client.write(&sample(seed, 2000), pauses).await.map(drop)
    });
    uploads.buffer_unordered(8).try_collect().await
}

/// If a node already has a blob, it can respond after the first message of the upload.
async fn repeated_upload(cluster: &RoutedCluster) -> Result<()> {
    let client = RoutedClient::new(cluster)?;
    let data = sample(1000, LARGE_BYTES);
    let digest = client.write(&data, Pauses::default()).await?;
    for _ in 0..3 {
        let again = client.write(&data, Pauses::default()).await;
        again.context("a repeated upload")?;
    }
    client.read(digest).await
}

fn values_round_trip(cluster: &RoutedCluster) -> Result<()> {
    let dir = cluster.fleet.trial().dir();
    let [sent, received] = ["sent", "received"].map(|name| dir.join(name).display().to_string());
    let token = format!("Authorization: Bearer {}", cluster.token);
    for (seed, version) in [(1, "--http1.1"), (2, "--http2")] {
        let path = format!("/kv/test/{seed}");
        let value = sample(seed, 3 << 20);
        fs::write(&sent, &value)?;
        let expect = |code: &str, options: &[&str]| {
            let common = [version, "--output", &received, "-w", "%{http_code}"];
            let status = cluster.curl(&path, &[&common, options].concat())?;
            ensure!(status == code, "{version} {options:?}: {status}");
            Ok(())
        };
        expect("404", &[])?;
        expect("403", &["--upload-file", &sent])?;
        expect("200", &["--upload-file", &sent, "--header", &token])?;
        expect("200", &["--head"])?;
        expect("200", &[])?;
        ensure!(
            fs::read(&received)? == value,
            "{version}: the value differs"
        );
    }
    Ok(())
}

/// A node can respond before the proxy has noted that it sent the request. Traefik's retry
/// middleware then replaces the status with 200, so this check repeats the request that a node
/// rejects soonest.
fn quick_rejections_keep_their_status(cluster: &RoutedCluster) -> Result<()> {
    const UPLOADS: usize = 1000;
    let file = cluster.fleet.trial().dir().join("rejected");
    fs::write(&file, "value")?;
    let file = file.display().to_string();
    let options = [
        ["--upload-file", &file],
        // The `Expect` header lets a node reject the upload without reading its body.
        ["--header", "Expect: 100-continue"],
        // With curl's default timeout, each upload through Traefik takes a second.
        ["--expect100-timeout", "0.001"],
        ["--http1.1", "--parallel"],
        ["--parallel-max", "8"],
        ["--output", "/dev/null"],
        ["--write-out", "%{http_code}\n"],
    ];
    let paths = format!("/kv/rejected/[1-{UPLOADS}]");
    let statuses = cluster.curl(&paths, options.as_flattened())?;
    let (rejected, others): (Vec<_>, Vec<_>) = statuses.lines().partition(|line| *line == "403");
    ensure!(rejected.len() == UPLOADS, "instead of 403: {others:?}");
    Ok(())
}

fn doctor_passes(cluster: &RoutedCluster) -> Result<()> {
    let trial = cluster.fleet.trial();
    let mut doctor = Command::new(program::weir(trial)?);
    doctor.args(["doctor", &cluster.url, "--push", "--ca"]);
    doctor.arg(&cluster.ca).env("WEIR_TOKEN", &cluster.token);
    let log = trial.dir().join("doctor.log");
    let printed = process::run(trial, "weir doctor", doctor, &log, STEP_TIMEOUT)?;
    ensure_contains(&printed, "works from here")
}

fn pages_know_the_address(cluster: &RoutedCluster) -> Result<()> {
    let token = format!("token={}", cluster.token);
    for version in ["--http1.1", "--http2"] {
        let page = cluster.curl("/ui/connect", &["--fail", version])?;
        // A browser omits the default port.
        let url = cluster.url.trim_end_matches(":443");
        ensure_contains(&page, &format!("url: {url}"))?;
        let options = [version, "--include", "--data-urlencode", &token];
        let login = cluster.curl("/ui/login", &options)?.to_lowercase();
        let cookie = login.lines().find(|line| line.starts_with("set-cookie:"));
        ensure_contains(cookie.context("no cookie")?, "; secure")?;
    }
    Ok(())
}

/// The second machine also claims the address of the first, which the proxy must not pass on.
fn guests_see_only_their_builds(cluster: &mut RoutedCluster) -> Result<()> {
    const BUILD_LINK: &str = "./build?";
    let builder = cluster.add_host()?;
    let other = cluster.add_host()?;
    let address = cluster.fleet.testbed()?.address(builder.number);
    {
        let _inside = builder.namespace.enter()?;
        cluster.curl("/kv/ccache/key", &[])?;
        eventually("the build to appear", STEP_TIMEOUT, || {
            let page = cluster.curl("/ui/builds", &["--fail"])?;
            ensure_contains(&page, BUILD_LINK).and(ensure_contains(&page, &address.to_string()))
        })?;
    }
    let _inside = other.namespace.enter()?;
    let claim = format!("X-Forwarded-For: {address}");
    let page = cluster.curl("/ui/builds", &["--fail", "--header", &claim])?;
    ensure!(!page.contains(BUILD_LINK), "another machine sees: {page}");
    Ok(())
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_tcp_balancer_behaves_like_a_direct_connection() {
        check(Route::Tcp);
    }

    #[test]
    #[ignore = "long"]
    fn traefik_behaves_like_a_direct_connection() {
        check(Route::Traefik);
    }

    #[test]
    #[ignore = "long"]
    fn a_dns_name_behaves_like_a_direct_connection() {
        check(Route::Dns);
    }
}
