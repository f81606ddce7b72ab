//! An operator's test of an upstream, on new connections and with freshly read credentials.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;
use weir_core::{ClusterId, Digest, Keyspace};
use weir_server::listen::via::{LOOP_KEY, Via};
use weir_state::{RefKind, upstreams::Upstream};

use super::{
    Client,
    failure::{Failure, Kind},
    instance::RemoteInstance,
    link::Link,
};

/// Time for all calls to one server.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);

/// The URI of a ref, and the contents of a blob, that no upstream is expected to have.
const PROBE: &str = "urn:weir:upstream-check";

#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("{0} is this cluster itself")]
    Loop(String),
    #[error("{url}: {cause}")]
    Failed { url: String, cause: String },
}

/// Checks that the index and the storage respond, let this node read, and are not `cluster`.
pub async fn check(name: &str, config: &Upstream, cluster: ClusterId) -> Result<(), CheckError> {
    let (client, via) = (
        Client::new(name, config, Arc::default()),
        Via::last_hop(cluster),
    );
    let remote = RemoteInstance::new(client, &config.instance, Keyspace::SHARED, via);
    let blobs = [Digest::of(PROBE.as_bytes())];
    let read_index = async {
        let uris = [PROBE.to_owned()];
        tolerate_miss(remote.fetch(RefKind::Blob, &uris, &[], None).await)?;
        tolerate_miss(remote.get_result(blobs[0]).await)
    };
    let read_storage = async { remote.find_missing_call(&blobs).await.map(drop) };
    let (index, storage) = tokio::join!(
        check_server(&remote, &remote.client.index, read_index),
        check_server(&remote, &remote.client.storage, read_storage),
    );
    index.and(storage)
}

async fn check_server(
    remote: &RemoteInstance,
    link: &Link,
    read: impl Future<Output = Result<(), Failure>>,
) -> Result<(), CheckError> {
    let is_loop = async {
        match remote.capabilities(link).await {
            Ok(response) if response.metadata().contains_key(LOOP_KEY) => Ok(true),
            Err(failure) if failure.is_outage() => Err(failure),
            _ => read.await.map(|()| false),
        }
    };
    let url = link.url.clone();
    let cause = match timeout(CHECK_TIMEOUT, is_loop).await {
        Ok(Ok(false)) => return Ok(()),
        Ok(Ok(true)) => return Err(CheckError::Loop(url)),
        Ok(Err(failure)) => with_advice(&failure, &remote.instance),
        Err(_) => format!("no response within {CHECK_TIMEOUT:?}"),
    };
    Err(CheckError::Failed { url, cause })
}

/// An upstream needs neither Remote Asset nor an action cache.
fn tolerate_miss<T>(result: Result<T, Failure>) -> Result<(), Failure> {
    match result {
        Err(failure) if !matches!(failure.kind, Kind::NotFound | Kind::Unsupported) => Err(failure),
        _ => Ok(()),
    }
}

fn with_advice(failure: &Failure, instance: &str) -> String {
    let advice = match failure.kind {
        Kind::Denied => format!(
            "reading instance {instance:?} needs --upstream-token-file or --upstream-cert with \
             that permission"
        ),
        Kind::NotFound | Kind::Unsupported => format!(
            "it serves no blobs for instance {instance:?}; check the port, --upstream-instance and \
             --storage-url"
        ),
        _ if failure.cause.contains("UnknownIssuer") => "name its CA with --upstream-ca".into(),
        Kind::Interrupted => "check the host, the port, and whether it uses TLS".into(),
        Kind::Timeout | Kind::Unusable => return failure.to_string(),
    };
    format!("{failure} ({advice})")
}
