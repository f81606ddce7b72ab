//! Checks that a node that requests to join is reachable.
//!
//! Without this check, a node that no other can connect to would become a member and then appear
//! permanently down. `weir join` serves the node's peer port while it waits for its response, and
//! identifies the node there.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::Status;
use weir_net::dial;
use weir_proto::cluster::{IdentifyRequest, joining_client::JoiningClient};

use super::client;

/// Number of connection attempts. One lost packet must not cause a node to be rejected.
const MAX_ATTEMPTS: u32 = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(300);

/// Timeout of one attempt to query the new node's id, including the DNS lookup.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(8);

/// Timeout of the DNS lookup, separate from that of the connection. The new node waits 30 s in
/// total.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

/// Connects to the peer address that a new node advertises.
pub(super) async fn check(address: &str) -> Result<(), Status> {
    let mut reason = String::new();
    let mut found = Vec::new();
    for _ in 0..MAX_ATTEMPTS {
        if found.is_empty() {
            let Ok(lookup) = timeout(LOOKUP_TIMEOUT, dial::resolve(address)).await else {
                reason = format!("no response from DNS in {} s", LOOKUP_TIMEOUT.as_secs());
                break;
            };
            match lookup {
                Ok(addresses) => found.extend(addresses),
                Err(error) => {
                    reason = error.to_string();
                    sleep(PAUSE).await;
                    continue;
                }
            }
        }
        match timeout(ATTEMPT_TIMEOUT, dial::tcp(&found)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => reason = error.to_string(),
            Err(_) => reason = format!("no response in {} s", ATTEMPT_TIMEOUT.as_secs()),
        }
        sleep(PAUSE).await;
    }
    Err(Status::failed_precondition(format!(
        "cannot connect to the new node at its peer address {address:?}: {reason}. Every node \
         must be able to resolve that address, and to connect to its port"
    )))
}

/// Checks that the new node itself is at the address, and not some other listener.
pub(super) async fn check_identity(address: &str, node_id: u64) -> Result<(), Status> {
    let identify = async || -> anyhow::Result<u64> {
        let (channel, _) = client::connect(address).await?;
        let response = JoiningClient::new(channel)
            .identify(IdentifyRequest {})
            .await;
        Ok(response?.into_inner().node_id)
    };
    let mut outcome = timeout(IDENTIFY_TIMEOUT, identify()).await;
    if !matches!(outcome, Ok(Ok(_))) {
        sleep(PAUSE).await;
        outcome = timeout(IDENTIFY_TIMEOUT, identify()).await;
    }
    let what = match outcome {
        Ok(Ok(found)) if found == node_id => return Ok(()),
        Ok(Ok(found)) => format!("another node ({found:016x})"),
        Ok(Err(_)) | Err(_) => "another program".to_owned(),
    };
    Err(Status::failed_precondition(format!(
        "from here, the new node's peer address {address:?} leads to {what}. It must lead to the \
         new node from every node"
    )))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use tonic::Code;

    use super::*;

    mod slow {
        use super::*;

        #[tokio::test]
        #[ignore = "slow"]
        async fn a_node_that_is_not_reached_is_refused_with_what_was_tried() {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap().to_string();
            // The listener never accepts a connection. An open port is enough.
            check(&address).await.unwrap();
            drop(listener);
            for wrong in [&*address, "rack1-box3", ""] {
                let rejected = check(wrong).await.unwrap_err();
                assert_eq!(rejected.code(), Code::FailedPrecondition);
                let address = format!("peer address {wrong:?}");
                assert!(rejected.message().contains(&address), "{rejected}");
            }
        }
    }
}
