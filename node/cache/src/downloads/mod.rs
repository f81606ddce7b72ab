//! Finds assets by URI and qualifiers: in the CAS by checksum, through refs, or by downloading
//! them.
//!
//! | The request has | Needed for a download | A ref is stored |
//! |---|---|---|
//! | a checksum | `pull`: the caller gets only bytes that it could name | always: it is verified |
//! | none | `store` | with `push`, if the origin got no header and no query |

use std::{sync::Arc, time::Duration};

use weir_auth::access::{Permission, Permit};
use weir_core::{BlobHash, Digest, clock::unix_now};
use weir_listener::{
    listen::caller::Caller,
    telemetry::metrics::{Cache, Lookup},
};
use weir_metadata::{RefFlags, RefKind, consensus::Consensus};

use self::{job::Job, queue::Queue};
use super::{
    Error,
    blobs::Blobs,
    publish::Publisher,
    refs::{Hit, RefFinder, RefLookup, RefNames},
    settings::ClusterSettings,
};
use crate::origin::{self, Download, Downloader, Failure, Failures};

#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod job;
mod queue;
mod request;

pub(crate) use queue::Busy;
pub use request::{AssetRequest, CANONICAL_ID, CHECKSUM, is_header, is_web_url};

pub(crate) struct DownloadParts {
    pub(crate) downloader: Arc<Downloader>,
    pub(crate) blobs: Arc<Blobs>,
    pub(crate) finder: RefFinder,
    pub(crate) publisher: Publisher,
    pub(crate) settings: ClusterSettings,
    pub(crate) consensus: Arc<dyn Consensus>,
}

/// An asset whose content is in the CAS and has a lease.
#[derive(Clone, Copy)]
pub struct Asset {
    /// Index of the asset's URI in the request.
    pub index: usize,
    pub digest: Digest,
    /// Unix time in seconds until which the content stays available.
    pub expires_at: Option<u64>,
}

impl From<Hit> for Asset {
    fn from(
        Hit {
            index,
            value,
            expires_at,
        }: Hit,
    ) -> Self {
        Self {
            index,
            digest: value.digest,
            expires_at,
        }
    }
}

/// Error of a download. Every caller that shared the download gets a clone.
#[derive(Clone)]
pub enum DownloadError {
    Origins(Failures),
    Busy(Busy),
    /// The file arrived, but the cluster did not store it.
    Store(Error),
}

/// Finds and downloads assets. Cheap to clone.
#[derive(Clone)]
pub struct Downloads {
    parts: Arc<DownloadParts>,
    queue: Arc<Queue<Job, Result<Asset, DownloadError>>>,
}

impl Downloads {
    pub(super) fn new(parts: DownloadParts) -> Self {
        Self {
            parts: Arc::new(parts),
            queue: Arc::default(),
        }
    }

    /// Finds the blob that matches the request's checksum, regardless of its age, and renews its
    /// lease. Contacts no upstream or origin.
    pub async fn find_by_checksum(
        &self,
        caller: &Caller,
        request: &AssetRequest<'_>,
    ) -> Option<Asset> {
        let DownloadParts {
            blobs,
            finder,
            settings,
            ..
        } = &*self.parts;
        let checksums = request.checksums()?;
        // Missing permissions and cluster failures are reported by the ref lookup that follows.
        if caller.check_pull().is_err() || settings.is_index_only(caller.instance()) {
            return None;
        }
        self.retain_for_pusher(caller, request).await;
        let space = caller.keyspace();
        let expires_at = Some(self.parts.lease_end());
        for hash in checksums.by(space.function) {
            let blob = BlobHash { hash, space };
            let Some(size) = blobs.store.size_of(blob).await.ok()? else {
                continue;
            };
            let digest = blob.with_size(size);
            // Prefer the ref if there is one, because fetching it also renews the blobs that were
            // pushed with it.
            if self.has_ref(caller, &request.names)
                && let Ok(RefLookup::Hit(hit)) =
                    finder.find_local(caller, &request.names, None).await
                && hit.value.digest == digest
            {
                return Some(hit.into());
            }
            if blobs.is_present(caller, digest).await.ok()? {
                finder.lookups().count(Cache::Refs, Lookup::Hit);
                request.names.note(caller, Lookup::Hit.into());
                return Some(Asset {
                    index: 0,
                    digest,
                    expires_at,
                });
            }
        }
        None
    }

    /// Makes the retention rules apply to a file that was first downloaded for a caller without
    /// push permission, once a caller with that permission requests it. Otherwise the first
    /// requester would decide whether the file is retained.
    async fn retain_for_pusher(&self, caller: &Caller, request: &AssetRequest<'_>) {
        if caller.check(Permission::Push) != Ok(Permit::Keep) {
            return;
        }
        let uris = request.public_uris();
        let qualifiers = request.public_qualifiers();
        let names = RefNames {
            kind: RefKind::Blob,
            uris: &uris,
            qualifiers,
        };
        for key in names.keys(caller) {
            if let Ok(Some(held)) = self.parts.consensus.applied_ref(&key)
                && held.flags.contains(RefFlags::UNRETAINED)
                // The pushes of merge requests have that flag too.
                && held.value.manifest.is_none()
                && !caller.is_provisional()
                // Without a leader, the lookup would wait for the proposal to time out.
                && self.parts.consensus.roles().leader.is_some()
                && let Err(error) = Box::pin(self.parts.publisher.keep_download(caller, key, held.value.digest)).await
            {
                tracing::debug!(%error, "cannot retain an earlier download");
            }
        }
    }

    /// Finds a ref that was pushed, or stored by a download. Credentials and headers are never sent
    /// to an upstream.
    pub async fn find_ref(
        &self,
        caller: &Caller,
        request: &AssetRequest<'_>,
    ) -> Result<RefLookup, Error> {
        let finder = &self.parts.finder;
        let oldest = request.oldest;
        let depends_on_headers = request.depends_on_headers();
        let mut found = if request.has_credentials() || depends_on_headers {
            finder.find_local(caller, &request.names, oldest).await?
        } else {
            finder.find(caller, &request.names, oldest).await?
        };
        if depends_on_headers
            && matches!(&found, RefLookup::Hit(hit) if self.may_be_download(request, hit))
        {
            found = RefLookup::Miss;
        }
        // Earlier releases made headers part of the key. If both refs exist, the later push wins,
        // as it would with a single key.
        if let Some(names) = request.names_with_headers()
            && self.has_ref(caller, &names)
            && let RefLookup::Hit(old) = finder.find_local(caller, &names, oldest).await?
            && !matches!(&found, RefLookup::Hit(new) if new.value.pushed_at >= old.value.pushed_at)
        {
            found = RefLookup::Hit(old);
        }
        found = self.verified(caller, request, found).await;
        if !matches!(found, RefLookup::Hit(_)) && request.checksums().is_some() {
            let uris = request.public_uris();
            let qualifiers = request.public_qualifiers();
            if uris != request.names.uris || qualifiers != request.names.qualifiers {
                let names = RefNames {
                    kind: request.names.kind,
                    uris: &uris,
                    qualifiers,
                };
                found = finder.find(caller, &names, oldest).await?;
                found = self.verified(caller, request, found).await;
            }
        }
        Ok(found)
    }

    /// Returns `true` if the ref may stem from a download rather than a client's push. Its content
    /// may then be an origin's response to different headers.
    fn may_be_download(&self, request: &AssetRequest<'_>, hit: &Hit) -> bool {
        let uri = &request.names.uris[hit.index];
        let state = self.parts.consensus.state();
        let is_allowed = origin::is_allowed(uri, &state.borrow().settings.downloads);
        hit.value.upstream().is_some() || (is_allowed && request.names.kind == RefKind::Blob)
    }

    /// Turns a hit into a miss unless its file matches the request's checksum.
    async fn verified(
        &self,
        caller: &Caller,
        request: &AssetRequest<'_>,
        found: RefLookup,
    ) -> RefLookup {
        let (RefLookup::Hit(hit), Some(checksums), RefKind::Blob) =
            (&found, request.checksums(), request.names.kind)
        else {
            return found;
        };
        let file = hit.value.digest;
        let sources = &self.parts.blobs.sources;
        let matches = if self.parts.settings.is_index_only(caller.instance()) {
            // Another server has the file.
            checksums.match_digest(file).unwrap_or(true)
        } else {
            let checked = &sources.transfers.checked_assets;
            let store = sources.store_for(caller);
            checked
                .matches(&**store, file, &checksums)
                .await
                .unwrap_or(false)
        };
        if matches { found } else { RefLookup::Miss }
    }

    /// Downloads a blob. Returns `None` if downloads are disabled or the request is not for a plain
    /// file on the web. Equal requests share one download, which outlives its callers: a client
    /// whose deadline or `timeout` has passed finds it running or finished when it retries.
    pub async fn download(
        &self,
        caller: &Caller,
        request: &AssetRequest<'_>,
        timeout: Option<Duration>,
    ) -> Result<Option<Result<Asset, DownloadError>>, Error> {
        let state = self.parts.consensus.state();
        let settings = state.borrow().settings.downloads.clone();
        let is_index = self.parts.settings.is_index_only(caller.instance());
        if settings.allow.is_empty() || is_index || !request.is_downloadable() {
            return Ok(None);
        }
        let locations = request.locations()?;
        let checksums = request.valid_checksums()?;
        caller.check_pull()?;
        if checksums.is_none() && caller.check(Permission::Store)? == Permit::Skip {
            return Ok(None);
        }
        let timed_out = timeout.zip(locations.first());
        let timed_out =
            timed_out.map(|(limit, first)| Failures::of(first, Failure::TimedOut(limit)));
        let job = Job {
            download: Download {
                locations,
                checksums,
                space: caller.keyspace(),
            },
            instance: caller.instance().to_owned(),
            qualifiers: request.public_qualifiers(),
            may_push: caller.check(Permission::Push) == Ok(Permit::Keep),
        };
        let parts = Arc::clone(&self.parts);
        let caller = caller.clone();
        let run = move |job: Arc<Job>| async move { job.run(&parts, &caller, &settings).await };
        let outcome = self.queue.join(job, run);
        let outcome = match timeout.zip(timed_out) {
            Some((limit, failures)) => {
                let outcome = tokio::time::timeout(limit, outcome).await;
                outcome.unwrap_or(Ok(Err(DownloadError::Origins(failures))))
            }
            None => outcome.await,
        };
        Ok(Some(
            outcome.unwrap_or_else(|busy| Err(DownloadError::Busy(busy))),
        ))
    }

    /// Returns `true` if this node has applied a ref with one of these names, whether or not its
    /// closure is complete.
    fn has_ref(&self, caller: &Caller, names: &RefNames<'_>) -> bool {
        let is_applied = |key| matches!(self.parts.consensus.applied_ref(key), Ok(Some(_)));
        names.keys(caller).iter().any(is_applied)
    }
}

impl DownloadParts {
    /// Returns the earliest Unix time at which a lease that is granted after this call can end.
    fn lease_end(&self) -> u64 {
        unix_now() + u64::from(self.consensus.state().borrow().settings.lease_seconds)
    }
}
