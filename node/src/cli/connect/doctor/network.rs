//! The checks before the first call: options, DNS, TCP and TLS.

use std::{env, time::Instant};

use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use weir_core::{clock::unix_now, types::units::display::time_text};
use x509_parser::parse_x509_certificate;

use super::{
    addresses,
    report::{Failed, Report},
};
use crate::cli::shared::{
    connection::{
        Target,
        dial::{self, DialError, Stream},
    },
    variables,
};

/// A certificate that expires within this many seconds gets a warning.
const RENEWAL_SECONDS: u64 = 14 * 86_400;

/// Variables that send gRPC clients through a proxy.
const PROXY_VARIABLES: [&str; 4] = ["grpc_proxy", "https_proxy", "HTTPS_PROXY", "http_proxy"];

/// Reports on the address, the credential files and the environment.
pub(super) fn options(
    report: &mut Report,
    target: anyhow::Result<Target>,
) -> Result<Target, Failed> {
    for warning in variables::misspelt() {
        report.warn("options", warning);
    }
    let target = report.require("options", target)?;
    for complaint in target.credentials.unusable_files() {
        report.fail("options", complaint);
    }
    let is_set = |name: &&str| env::var_os(name).is_some_and(|value| !value.is_empty());
    let proxy = PROXY_VARIABLES.into_iter().find(is_set);
    if let Some(name) = proxy.filter(|_| !target.endpoint.is_loopback() && target.proxy().is_none())
    {
        let host = &target.endpoint.host;
        let advice = format_args!(
            "{name} is set: these checks connect directly, but BuildStream uses the proxy unless \
             no_proxy has {host}; set WEIR_PROXY=environment to check that route"
        );
        report.warn("options", advice);
    }
    Ok(target)
}

/// Checks DNS, TCP and TLS. Returns the target for the remaining checks, at an address that works.
pub(super) async fn check(report: &mut Report, mut target: Target) -> Result<Target, Failed> {
    let endpoint = &target.endpoint.clone();
    let (connected, route) = match target.proxy() {
        Some(proxy) => {
            report.skip("DNS", "the proxy resolves the name");
            (
                timed(dial::tunnel(&proxy, endpoint)).await,
                format!(" through {proxy}"),
            )
        }
        None => {
            let mut addresses = report.require("DNS", target.resolve().await)?;
            let listed: Vec<_> = addresses
                .iter()
                .map(|address| address.ip().to_string())
                .collect();
            let listed = listed.join(", ");
            report.pass("DNS", format_args!("{} is {listed}", endpoint.host));
            if let Some(working) = addresses::check(report, &target, &addresses).await {
                (target, addresses) = (target.at(working), vec![working]);
            }
            (timed(dial::tcp(&addresses)).await, String::new())
        }
    };
    let milliseconds = report.require("TCP", connected)?;
    let connected = format_args!("connected to {endpoint}{route} in {milliseconds:.1} ms");
    report.pass("TCP", connected);

    match target.probe().await {
        Ok(Stream::Right(stream)) => certificate(report, &stream, &endpoint.host),
        Ok(Stream::Left(_)) if endpoint.is_loopback() => {
            report.skip("TLS", "plain text, within this machine");
        }
        Ok(Stream::Left(_)) => report.warn(
            "TLS",
            "plain text: anybody on the way can read and change everything; set tls.names on the \
             node, and use https://",
        ),
        Err(error @ (DialError::NoHttp2 | DialError::Silent)) => {
            return Err(report.stop("gRPC", error));
        }
        Err(error) => return Err(report.stop("TLS", error)),
    }
    Ok(target)
}

/// Returns the time that opening a connection takes, in milliseconds.
async fn timed(
    connecting: impl Future<Output = Result<TcpStream, DialError>>,
) -> Result<f64, DialError> {
    let began = Instant::now();
    drop(connecting.await?);
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

fn certificate(report: &mut Report, stream: &TlsStream<TcpStream>, host: &str) {
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let ends = chain.iter().filter_map(|certificate| {
        let (_, parsed) = parse_x509_certificate(certificate).ok()?;
        u64::try_from(parsed.validity().not_after.timestamp()).ok()
    });
    let trusted = format!("the certificate is trusted, and valid for {host}");
    match ends.min().filter(|end| *end < unix_now() + RENEWAL_SECONDS) {
        Some(end) => {
            let end = time_text(end);
            report.warn("TLS", format_args!("{trusted} until {end}; renew it"));
        }
        None => report.pass("TLS", trusted),
    }
}
