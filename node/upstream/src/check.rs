//! The test of an upstream that an operator runs. It uses new connections and freshly read
//! credentials.

use std::{fmt, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::Instant;
use weir_core::{ClusterId, Digest, Keyspace};
use weir_listener::listen::via::{LOOP_KEY, Via};
use weir_metadata::{RefKind, upstreams::Upstream};

use super::{
    Client,
    failure::{Failure, Kind},
    instance::RemoteInstance,
    link::{Link, within},
    lookups::{PROBE, fetch_request},
};

/// The timeout for each call. The calls to one server are made in two consecutive rounds.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The last segment of an instance name that no upstream is expected to have.
const PROBE_INSTANCE: &str = "weir-upstream-check";

/// The reason why an upstream without a service for lookups is rejected.
const ONLY_BLOBS: &str = "it has blobs, but neither the Remote Asset API nor an action cache, so it \
    can give no hits (if it is a bst-artifact-server, copy its directory with `weir import`; if \
    another server has its refs, add that one, with this one as --storage-url)";

#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("{0} is this cluster itself")]
    Loop(String),
    #[error("{url}: {cause}")]
    Failed { url: String, cause: String },
}

/// The servers on which each service was found. It is displayed as one line per service.
pub struct Services {
    assets: Found,
    results: Vec<Found>,
    blobs: Found,
    /// `true` if every service for lookups rejects the name of an instance that it does not have,
    /// so that a wrong instance can be told from a miss.
    pub rejects_unknown_instances: bool,
}

/// The result of probing one server for a service: its URL, and the failure if it does not provide
/// the service.
struct Found {
    url: String,
    failure: Option<Failure>,
}

/// Checks that the upstream's servers respond, are not `cluster` itself, and let this node read
/// blobs. It must also be able to look up assets or action results, since clients ask only for the
/// blobs that those name.
pub async fn check(
    name: &str,
    config: &Upstream,
    cluster: ClusterId,
) -> Result<Services, CheckError> {
    let client = Client::new(name, config, Arc::default());
    let remote = &RemoteInstance::new(
        client,
        &config.instance,
        Keyspace::SHARED,
        Via::last_hop(cluster),
    );
    let Client { index, storage, .. } = &*remote.client;
    let (at_index, at_storage) =
        tokio::join!(check_server(remote, index), check_server(remote, storage));
    at_index.and(at_storage)?;

    let blob = Digest::of(PROBE.as_bytes());
    let made_up = format!("{}/{PROBE_INSTANCE}", remote.instance);
    let made_up = &RemoteInstance {
        instance: made_up.trim_start_matches('/').into(),
        default_instance: None,
        ..remote.clone()
    };
    // Use a read instead of FindMissingBlobs, which some servers deny to read-only clients.
    let read = storage.call(remote, blob.space, |client| async move {
        client.read(blob, 0).await?.message().await
    });
    let ((assets, results), (other_assets, other_results), blobs) = tokio::join!(
        probe_lookups(remote),
        probe_lookups(made_up),
        probe(storage, read),
    );
    let others = other_results.iter().chain([&other_assets]);
    let mut kinds: Vec<_> = others
        .map(|found| Some(found.failure.as_ref()?.kind))
        .collect();
    kinds.retain(|kind| *kind != Some(Kind::Unsupported));
    let rejects_unknown_instances = !kinds.is_empty()
        && kinds
            .iter()
            .all(|kind| *kind == Some(Kind::UnknownInstance));
    let at_index = [&assets, &results[0]];
    let is_usable = at_index.iter().any(|found| found.failure.is_none());
    let is_fatal = |found: &&Found| {
        let failure = found.failure.as_ref();
        let is_absent = |failure: &Failure| failure.is_miss() || failure.kind == Kind::Invalid;
        failure
            .is_some_and(|failure| failure.is_no_response() || !(is_usable || is_absent(failure)))
    };
    let fatal = at_index.into_iter().find(is_fatal).unwrap_or(&blobs);
    if let Some(failure) = &fatal.failure {
        return Err(failed(remote, &fatal.url, failure));
    }
    let has_lookups =
        assets.failure.is_none() || results.iter().any(|found| found.failure.is_none());
    if !has_lookups {
        return Err(CheckError::Failed {
            url: assets.url,
            cause: ONLY_BLOBS.into(),
        });
    }
    Ok(Services {
        assets,
        results,
        blobs,
        rejects_unknown_instances,
    })
}

/// Probes the Remote Asset service and each action cache.
async fn probe_lookups(remote: &RemoteInstance) -> (Found, Vec<Found>) {
    let action = Digest::of(PROBE.as_bytes());
    let request = fetch_request(&[PROBE.to_owned()], &[], None);
    let caches: Vec<_> = remote.client.action_caches().collect();
    let mut results = Vec::new();
    for link in caches {
        results.push(probe(link, remote.get_result(link, action)));
    }
    let fetch = remote.fetch(RefKind::Blob, &request, CALL_TIMEOUT);
    tokio::join!(probe(&remote.client.index, fetch), join_all(results))
}

async fn check_server(remote: &RemoteInstance, link: &Link) -> Result<(), CheckError> {
    match within(Instant::now(), CALL_TIMEOUT, remote.capabilities(link)).await {
        Ok(response) if response.metadata().contains_key(LOOP_KEY) => {
            Err(CheckError::Loop(link.url.clone()))
        }
        Err(failure) if failure.is_no_response() => Err(failed(remote, &link.url, &failure)),
        _ => Ok(()),
    }
}

/// Probes one service. NOT_FOUND for the probe's key shows that the service is available.
async fn probe<T>(link: &Link, call: impl Future<Output = Result<T, Failure>>) -> Found {
    let failure = within(Instant::now(), CALL_TIMEOUT, call).await.err();
    Found {
        url: link.url.clone(),
        failure: failure.filter(|failure| failure.kind != Kind::NotFound),
    }
}

fn failed(remote: &RemoteInstance, url: &str, failure: &Failure) -> CheckError {
    let instance = &remote.instance;
    let advice = match failure.kind {
        Kind::Denied => format!(
            " (reading instance {instance:?} needs --upstream-token-file or --upstream-cert with \
             that permission; the file has a token, `Basic USER:PASSWORD` or `HEADER: VALUE`; \
             --upstream-instance selects another instance)"
        ),
        Kind::UnknownInstance => " (name one of its instances with --upstream-instance)".into(),
        Kind::NotFound | Kind::Unsupported | Kind::Invalid => format!(
            " (it serves no blobs for instance {instance:?}; check the port, --upstream-instance \
             and --storage-url)"
        ),
        _ if ["UnknownIssuer", "CaUsedAsEndEntity"]
            .iter()
            .any(|text| failure.cause.contains(text)) =>
        {
            " (name its CA, or its self-signed certificate, with --upstream-ca)".into()
        }
        Kind::Interrupted => " (check the host, the port, and whether it uses TLS)".into(),
        Kind::Timeout | Kind::Rejected | Kind::Unsent => String::new(),
    };
    CheckError::Failed {
        url: url.into(),
        cause: format!("{failure}{advice}"),
    }
}

impl fmt::Display for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let services = [
            (
                "assets (BuildStream, downloads)",
                std::slice::from_ref(&self.assets),
            ),
            ("action cache", &self.results),
            ("blobs", std::slice::from_ref(&self.blobs)),
        ];
        let lines = services.map(|(service, servers)| {
            let found = servers.iter().filter(|found| found.failure.is_none());
            let found: Vec<_> = found.map(|found| &*found.url).collect();
            let mut failures = servers.iter().filter_map(|found| found.failure.as_ref());
            match failures.find(|failure| !failure.is_miss()) {
                _ if !found.is_empty() => format!("  {service}: {}", found.join(", ")),
                Some(failure) => format!("  {service}: not usable ({failure})"),
                None => format!("  {service}: not found"),
            }
        });
        f.write_str(&lines.join("\n"))
    }
}
