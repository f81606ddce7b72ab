//! Services of the client port (blobs, refs, pushes), apart from the protocols that call them.
//!
//! Promises: OK means durable; every call is bounded by [`ApiConfig`]; each function takes
//! a [`Caller`](crate::listen::caller::Caller), whose instance name was checked, and answers
//! with a typed [`Error`].
//!
//! Nothing here names a protocol, chooses a node or touches a disk: bytes go through a
//! [`BlobStore`], refs through a [`Consensus`].
//!
//! ```text
//! action_results, values ─────────────────────────┼─► ActionCache
//! blobs, batches, uploads (compression), tree ────┤
//! refs ─ completeness ─ readable ─────────────────┼─► BlobStore
//! publish ─ closure_builder ─ closure (no IO) ────┘
//!    └─► Consensus
//!
//! on a miss: mirror, archived_refs ─ jobs ─ read_through ─► sources
//! ```

use std::sync::Arc;

use tokio::sync::mpsc;
use weir_cluster::{
    action_cache::ActionCache, blob::BlobStore, chunking::Chunked, raft::Consensus,
    retention::Suspect,
};

use self::{
    action_results::ActionResults,
    archived_refs::ArchivedRefs,
    blobs::Blobs,
    closure_builder::ClosureBuilder,
    completeness::CompletenessChecker,
    leaderless::Leaderless,
    mirror::RefMirror,
    publish::Publisher,
    purge_filter::PurgeFilter,
    read_through::{Sources, Transfers},
    readable::ReadCheck,
    record_reads::RecordReads,
    refs::RefFinder,
    result_finder::ResultFinder,
    settings::ClusterSettings,
    values::Values,
};
use crate::{config::ApiConfig, listen::admission::Limits};

pub(crate) mod action_results;
mod archived_refs;
pub(crate) mod artifact;
pub(crate) mod batches;
pub(crate) mod blobs;
pub(crate) mod closure;
pub(crate) mod closure_builder;
mod completeness;
mod compressed_reads;
pub(crate) mod compression;
mod copy_error;
mod directories;
pub(crate) mod downloads;
pub(crate) mod error;
mod flights;
mod jobs;
mod leaderless;
mod mirror;
pub(crate) mod publish;
mod purge_filter;
mod read_repair;
pub(crate) mod read_through;
mod readable;
pub(crate) mod reapi_digest;
mod rebuilds;
mod record_reads;
pub(crate) mod refs;
mod result_bytes;
pub(crate) mod result_finder;
mod result_outputs;
mod resumable_uploads;
pub(crate) mod settings;
pub(crate) mod sources;
pub(crate) mod split;
pub(crate) mod tree;
pub(crate) mod uploads;
pub(crate) mod values;

pub(crate) use error::Error;

/// Dependencies of the services.
pub(crate) struct ServiceParts<'a> {
    pub(crate) store: Arc<dyn BlobStore>,
    pub(crate) chunked: Option<Chunked>,
    pub(crate) consensus: Arc<dyn Consensus>,
    pub(crate) action_cache: ActionCache,
    /// Receives refs that have lost a blob, to be withdrawn.
    pub(crate) suspects: mpsc::Sender<Suspect>,
    pub(crate) refusals: publish::RejectionSource,
    pub(crate) limits: Arc<Limits>,
    pub(crate) upstreams: Arc<dyn sources::Upstreams>,
    pub(crate) archive: Option<Arc<dyn sources::BlobSource>>,
    pub(crate) spool: crate::spool::Spool,
    pub(crate) config: &'a ApiConfig,
}

/// The services, for all protocols of the client port.
pub(crate) struct Services {
    pub(crate) blobs: Arc<Blobs>,
    pub(crate) finder: RefFinder,
    pub(crate) publisher: Publisher,
    pub(crate) results: ActionResults,
    pub(crate) values: Values,
    pub(crate) downloads: downloads::Downloads,
    pub(crate) transfers: Transfers,
}

impl Services {
    pub(crate) fn new(parts: ServiceParts<'_>) -> Self {
        let ServiceParts {
            store,
            chunked,
            consensus,
            action_cache,
            suspects,
            refusals,
            limits,
            upstreams,
            archive,
            spool,
            config,
        } = parts;
        let settings = ClusterSettings::new(&*consensus);
        let store: Arc<dyn BlobStore> = Arc::new(PurgeFilter {
            inner: store,
            settings: settings.clone(),
        });
        let transfers = Transfers::new(
            store.clone(),
            settings.clone(),
            limits.clone(),
            spool.clone(),
            config,
        );
        let sources = Sources {
            transfers: transfers.clone(),
            archive,
            upstreams,
        };
        let readable = ReadCheck::new(store.clone());
        let leaderless = Leaderless::new(consensus.clone());
        let blobs = Arc::new(Blobs::new(
            sources.clone(),
            chunked.clone(),
            readable.clone(),
            settings.clone(),
            limits.clone(),
            config,
        ));
        let completeness = CompletenessChecker::new(
            store.clone(),
            readable.clone(),
            settings.clone(),
            limits.clone(),
            config,
        );
        let closures = ClosureBuilder::new(store.clone(), chunked, settings.clone(), config);
        let publisher =
            Publisher::new(closures.clone(), consensus.clone(), store.clone(), refusals);
        let finder = RefFinder::new(
            consensus.clone(),
            settings.clone(),
            completeness,
            suspects,
            leaderless.clone(),
            ArchivedRefs::new(sources.clone(), config),
            RefMirror::new(
                sources,
                consensus.clone(),
                closures.clone(),
                publisher.clone(),
                config,
            ),
        );
        let reads = RecordReads {
            readable,
            leaderless,
            limits,
            lookups: finder.lookups(),
        };
        let results = ResultFinder {
            cache: action_cache,
            store,
            settings: settings.clone(),
            consensus: Arc::clone(&consensus),
        };
        let values = Values::new(results.clone(), reads.clone(), config.max_blob_bytes);
        let results = ActionResults::new(results, blobs.clone(), closures, reads, config);
        let downloads = downloads::Downloads::new(downloads::DownloadParts {
            downloader: crate::download::Downloader::new(spool),
            blobs: blobs.clone(),
            finder: finder.clone(),
            publisher: publisher.clone(),
            settings,
            consensus,
        });
        Self {
            blobs,
            finder,
            publisher,
            results,
            values,
            downloads,
            transfers,
        }
    }
}
