//! Removal of the run's refs. Its blobs are left to eviction: removing them would take a purge.
//!
//! Deleting refs needs `admin` on an admin port, which a secure cluster offers only on loopback.
//! Without that, the refs are pushed again as expired, which needs only `push`. They are misses from
//! then on, and the leader's next sweep deletes them.

use std::{collections::BTreeSet, fmt, time::Duration};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use weir_admin::guard::Consent;
use weir_node::cli::Dialer;
use weir_proto::cluster::RefFilter;

use super::{
    REF_LIFETIME,
    cluster::{Cluster, admin_client},
    journal::printable,
};
use crate::workloads::{
    load::{Scope, connection::Connection, content::Digest},
    requests,
};

/// Maximum number of URIs that a node accepts in one push.
const URIS_PER_PUSH: usize = 64;

/// Time for which one push is retried; the cluster may still be recovering from a fault.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of cleaning up the run's refs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cleanup {
    /// Number of refs deleted through an admin port.
    pub removed_refs: u64,
    /// Number of refs that are no longer served, and that the cluster's next sweep deletes.
    pub expired_refs: u64,
    /// Number of refs that are still served until their lifetime ends.
    pub(crate) remaining_refs: u64,
    /// The reason why some refs remain.
    pub error: Option<String>,
}

pub(super) async fn run(cluster: &Cluster, scopes: &[Scope; 2]) -> Cleanup {
    let uris: BTreeSet<_> = scopes.iter().flat_map(Scope::pushed_uris).collect();
    let scope = &scopes[0];
    let uris = Vec::from_iter(uris);
    let mut cleanup = Cleanup::default();
    if let Some(admin) = cluster.admins.first().filter(|_| !uris.is_empty())
        && let Ok(Ok(removed)) = timeout(RETRY_TIMEOUT, remove(admin, scope.instance())).await
        // If no ref was removed, the address may belong to another cluster.
        && removed > 0
    {
        cleanup.removed_refs = removed;
        return cleanup;
    }
    let urls = cluster.urls();
    for batch in uris.chunks(URIS_PER_PUSH) {
        if let Err(error) = expire(scope, &urls, batch).await {
            cleanup.error = Some(printable(error));
            break;
        }
        cleanup.expired_refs += batch.len() as u64;
    }
    cleanup.remaining_refs = uris.len() as u64 - cleanup.expired_refs;
    cleanup
}

async fn remove(admin: &Dialer, instance: &str) -> Result<u64> {
    // With an empty instance, the filter would match every ref in the cluster.
    assert!(!instance.is_empty(), "a rehearsal has its own instance");
    let filter = RefFilter {
        instance: Some(instance.to_owned()),
        ..RefFilter::default()
    };
    let request = Consent::Confirmed.request(filter);
    let mut rows = admin_client(admin).remove_refs(request).await?.into_inner();
    let mut removed = 0;
    while rows.message().await?.is_some() {
        removed += 1;
    }
    Ok(removed)
}

async fn expire(scope: &Scope, urls: &[String], uris: &[String]) -> Result<()> {
    // Every cluster has the empty blob, even when it is full.
    let mut push = requests::push(uris, Digest::of(b""));
    // This time is in the past on any clock. Listings would show 0 as "never".
    push.expire_at.get_or_insert_default().seconds = 1;
    let deadline = Instant::now() + RETRY_TIMEOUT;
    let mut attempt = 0;
    loop {
        let connection = Connection::within(scope, 0, &urls[attempt % urls.len()], CALL_TIMEOUT)?;
        match connection.push_blob(push.clone()).await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            outcome => return Ok(outcome?),
        }
        attempt += 1;
    }
}

impl fmt::Display for Cleanup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.error {
            Some(error) => write!(
                f,
                "{} refs of this run could not be removed ({error}); they expire {} hours after \
                 its start",
                self.remaining_refs,
                REF_LIFETIME.as_secs() / 3600
            ),
            None if self.expired_refs > 0 => write!(
                f,
                "expired the {} refs of this run; the cluster's next sweep deletes them",
                self.expired_refs
            ),
            None => write!(f, "removed the {} refs of this run", self.removed_refs),
        }
    }
}
