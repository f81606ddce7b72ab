//! Checks every address of a name, because a build tool may use any of them.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use futures::future::join_all;
use rustix::io::Errno;
use tokio::time::timeout;
use tonic::Request;
use weir_core::ClusterId;
use weir_listener::listen::via::{CLUSTER_KEY, VIA, Via};
use weir_proto::reapi::{GetCapabilitiesRequest, capabilities_client::CapabilitiesClient};

use super::report::Report;
use crate::cli::shared::connection::{Target, dial::DialError};

const NAME: &str = "address";
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("it does not respond; check the node, and firewalls on the way")]
    Timeout,
    #[error("it does not serve the cache: {0}")]
    Call(String),
}

/// Reports on each address, and returns one that works. If there is only one address, or none
/// works, it reports nothing and leaves the diagnosis to the later checks.
pub(super) async fn check(
    report: &mut Report,
    target: &Target,
    sockets: &[SocketAddr],
) -> Option<SocketAddr> {
    if sockets.len() < 2 {
        return None;
    }
    let queries = sockets.iter().map(|&socket| async move {
        let response = timeout(ADDRESS_TIMEOUT, cluster_id(target.at(socket))).await;
        (socket, response.unwrap_or(Err(AddressError::Timeout)))
    });
    let responses = join_all(queries).await;
    let working = responses.iter().filter(|(_, response)| response.is_ok());
    let working = Vec::from_iter(working.map(|(socket, _)| *socket));
    let first = *working.first()?;
    let mut clusters = BTreeMap::<_, Vec<_>>::new();
    for (socket, response) in responses {
        let ip = socket.ip();
        match response {
            Ok(Some(cluster)) => {
                report.pass(NAME, format_args!("{ip} responds"));
                clusters.entry(cluster).or_default().push(ip.to_string());
            }
            Ok(None) => report.warn(
                NAME,
                format_args!("{ip} responds, but does not name its cluster"),
            ),
            Err(error) if is_unused_family(socket, &error, &working) => {
                let version = if ip.is_ipv4() { 4 } else { 6 };
                report.skip(NAME, format_args!("{ip}: IPv{version} is not in use here"));
            }
            Err(AddressError::Dial(error)) if error.is_outage() => {
                report.warn(NAME, format_args!("{ip}: {error}"))
            }
            Err(error @ AddressError::Timeout) => report.warn(NAME, format_args!("{ip}: {error}")),
            Err(error) => report.fail(NAME, format_args!("{ip}: {error}")),
        }
    }
    let groups = clusters
        .iter()
        .map(|(id, ips)| format!("{id} at {}", ips.join(", ")));
    match &Vec::from_iter(groups)[..] {
        [] => {}
        [one] => report.pass("cluster", one),
        several => {
            let advice = "remove the wrong DNS records, or join those machines to the cluster";
            let several = several.join("; ");
            report.fail(
                "cluster",
                format_args!("the name leads to different clusters ({several}); {advice}"),
            );
        }
    }
    Some(first)
}

/// Queries the cluster id as a mirror does, which needs no permission.
async fn cluster_id(mut target: Target) -> Result<Option<String>, AddressError> {
    target.token = None;
    let mut request = Request::new(GetCapabilitiesRequest::default());
    request
        .metadata_mut()
        .as_mut()
        .insert(VIA, Via::last_hop(ClusterId(1)));
    let response = CapabilitiesClient::new(target.open().await?)
        .get_capabilities(request)
        .await;
    let response = response.map_err(|status| AddressError::Call(status.code().to_string()))?;
    let id = response.metadata().get(CLUSTER_KEY);
    Ok(id.and_then(|id| id.to_str().ok()).map(str::to_owned))
}

/// Returns `true` if this machine has no route for the address's IP version, or if the address is
/// the half of `localhost` on which the node does not listen.
fn is_unused_family(socket: SocketAddr, error: &AddressError, working: &[SocketAddr]) -> bool {
    let AddressError::Dial(DialError::Connect(error)) = error else {
        return false;
    };
    let has_no_route = matches!(
        Errno::from_io_error(error),
        Some(Errno::NETUNREACH | Errno::ADDRNOTAVAIL | Errno::AFNOSUPPORT)
    );
    (has_no_route || socket.ip().is_loopback())
        && working
            .iter()
            .all(|other| other.is_ipv4() != socket.is_ipv4())
}
