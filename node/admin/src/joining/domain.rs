//! Finds out whether a cluster already responds under the domain of a node that would create one.
//!
//! The request has no credentials, and the certificate is not verified: a cluster is detected even
//! if its certificate has expired, or comes from a CA that this machine does not trust.

use std::{net::SocketAddr, time::Duration};

use futures::future::try_join_all;
use tokio::time::timeout;
use weir_net::dial;
use weir_protocols::grpc::capabilities::CALLER_KEY;
use weir_reapi::client::Client;

use super::client::connect_as;

/// Port on which every domain with an ACME certificate serves clients.
const PORT: u16 = 443;

/// An address that has not responded within this time counts as free.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Error for a domain under which a Weir node already responds.
#[derive(Debug, thiserror::Error)]
#[error("a cluster already responds under {domain}, at {address}")]
pub struct DomainInUse {
    domain: String,
    address: SocketAddr,
}

/// Checks that no Weir node responds at any address of these domains. A name that does not resolve
/// counts as free.
pub async fn check_domains_are_free(domains: &[String]) -> Result<(), DomainInUse> {
    let checks = domains.iter().map(async |domain| {
        let addresses = dial::resolve((&**domain, PORT)).await.unwrap_or_default();
        try_join_all(addresses.into_iter().map(|address| check(domain, address))).await
    });
    try_join_all(checks).await.map(drop)
}

async fn check(domain: &str, address: SocketAddr) -> Result<(), DomainInUse> {
    let is_node = async {
        let (channel, _) = connect_as(&[address], domain).await?;
        let response = Client::new(channel, "").capabilities().await?;
        anyhow::Ok(response.metadata().contains_key(CALLER_KEY))
    };
    if let Ok(Ok(true)) = timeout(TIMEOUT, is_node).await {
        let domain = domain.into();
        return Err(DomainInUse { domain, address });
    }
    Ok(())
}
