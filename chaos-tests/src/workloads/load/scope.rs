//! Confines clients on a cluster that has real users, by setting their credentials, their instance,
//! and how much they may store.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tonic::{Status, transport::Channel};
use weir_node::cli::{Authorization, Dialer};
use weir_proto::asset::PushBlobRequest;

use super::{
    call_error::CallError,
    connection::{self, CallResult},
    content::Digest,
};

/// The default is for a test's own cluster: no credentials, the empty instance, and no limits.
/// Clones share one budget.
#[derive(Clone, Default)]
pub struct Scope(Option<Arc<Confined>>);

/// Terms of a confined [`Scope`].
#[derive(Clone)]
pub struct Terms {
    pub instance: String,
    /// One dialer for each URL that clients use. A dialer's `Display` output is its URL.
    pub dialers: Vec<Arc<Dialer>>,
    /// Limit of the total size of distinct blobs.
    pub limit_bytes: u64,
    /// Expiry of pushed refs, in Unix seconds.
    pub expire_at: i64,
}

struct Confined {
    terms: Terms,
    written: Mutex<Written>,
}

/// Everything that was sent, whether or not it was acknowledged.
#[derive(Default)]
struct Written {
    blobs: HashSet<Digest>,
    bytes: u64,
    uris: BTreeSet<String>,
    is_exhausted: bool,
}

impl Scope {
    #[must_use]
    pub(crate) fn confined(terms: Terms) -> Scope {
        let written = Mutex::default();
        Scope(Some(Arc::new(Confined { terms, written })))
    }

    #[must_use]
    pub fn instance(&self) -> &str {
        self.0
            .as_ref()
            .map_or("", |confined| &confined.terms.instance)
    }

    /// Returns the total size of the distinct blobs that were sent.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.0
            .as_ref()
            .map_or(0, |confined| confined.written.lock().bytes)
    }

    /// Returns the URIs of the refs that were sent.
    #[must_use]
    pub(crate) fn pushed_uris(&self) -> BTreeSet<String> {
        let uris = self
            .0
            .as_ref()
            .map(|confined| confined.written.lock().uris.clone());
        uris.unwrap_or_default()
    }

    /// Returns `true` once an upload has been rejected because of the size limit.
    #[must_use]
    pub(crate) fn is_exhausted(&self) -> bool {
        let confined = self.0.as_ref();
        confined.is_some_and(|confined| confined.written.lock().is_exhausted)
    }

    /// Returns a channel that connects on first use, and the credentials for its requests.
    pub(super) fn dial(
        &self,
        url: &str,
        timeout: Duration,
    ) -> Result<(Channel, Authorization), tonic::transport::Error> {
        let mut dialers = self.0.iter().flat_map(|confined| &confined.terms.dialers);
        Ok(match dialers.find(|dialer| dialer.to_string() == url) {
            Some(dialer) => (
                dialer.channel(|endpoint| connection::with_timeouts(endpoint, timeout)),
                dialer.authorization(),
            ),
            None => (connection::channel(url, timeout)?, Authorization::default()),
        })
    }

    /// Prefixes a ByteStream resource name with the instance.
    pub(super) fn resource(&self, name: &str) -> String {
        match self.instance() {
            "" => name.to_owned(),
            instance => format!("{instance}/{name}"),
        }
    }

    /// Counts a blob against the limit before it is sent, or rejects it. Each blob counts only
    /// once.
    pub(crate) fn admit_blob(&self, blob: Digest) -> CallResult<()> {
        let Some(confined) = &self.0 else {
            return Ok(());
        };
        let mut written = confined.written.lock();
        if written.blobs.contains(&blob) {
            return Ok(());
        }
        if written.bytes + blob.size > confined.terms.limit_bytes {
            written.is_exhausted = true;
            let status = Status::unavailable("the write limit is reached");
            return Err(CallError::from(&status));
        }
        written.blobs.insert(blob);
        written.bytes += blob.size;
        Ok(())
    }

    /// Like [`admit_blob`](Self::admit_blob). The data is hashed only in a confined scope.
    pub(super) fn admit_data(&self, data: &[u8]) -> CallResult<()> {
        match self.0 {
            Some(_) => self.admit_blob(Digest::of(data)),
            None => Ok(()),
        }
    }

    /// Moves a push into the instance, records its URIs, and makes it expire.
    pub(super) fn admit_push(&self, push: &mut PushBlobRequest) {
        let Some(confined) = &self.0 else {
            return;
        };
        push.instance_name.clone_from(&confined.terms.instance);
        if push.expire_at.is_none() {
            push.expire_at.get_or_insert_default().seconds = confined.terms.expire_at;
        }
        let uris = push.uris.iter().cloned();
        confined.written.lock().uris.extend(uris);
    }
}
