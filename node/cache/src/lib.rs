//! Services of the client port (blobs, refs, pushes), independent of the protocols that call them.
//!
//! Guarantees: OK means durable; every call is bounded by [`ApiConfig`]; each function takes
//! a [`Caller`](weir_listener::listen::caller::Caller), whose instance name was checked, and fails
//! with a typed [`Error`].
//!
//! No service chooses a node: bytes go through a [`BlobStore`], refs through a [`Consensus`]. Only
//! [`grpc_status`] names a protocol of the client port.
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

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::sync::Arc;

use tokio::sync::mpsc;
use weir_core::blob::BlobStore;
use weir_listener::{config::ApiConfig, listen::admission::Limits};
use weir_metadata::consensus::Consensus;
use weir_replication::{action_cache::ActionCache, chunking::Chunked, retention::Suspect};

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

pub mod action_results;
mod admitted_upload;
mod archived_refs;
mod batches;
pub mod blobs;
mod build_reader;
mod checked_assets;
mod checked_results;
pub mod closure_builder;
mod completeness;
mod compressed_reads;
pub mod compression;
mod copy_error;
mod demotion;
mod directories;
pub mod downloads;
pub mod error;
pub mod grpc_status;
mod jobs;
mod leaderless;
mod mirror;
pub mod origin;
pub mod parts;
pub mod publish;
mod purge_filter;
mod read_repair;
pub mod read_through;
mod readable;
mod rebuilds;
mod record_reads;
pub mod refs;
pub mod removals;
mod result_bytes;
pub mod result_finder;
mod result_outputs;
mod resumable_uploads;
pub mod settings;
mod single_flight;
pub mod sources;
pub mod split;
pub mod tree;
mod uploads;
pub mod values;
pub mod withdrawals;

pub use error::Error;

/// Dependencies of the services.
pub struct ServiceParts<'a> {
    pub store: Arc<dyn BlobStore>,
    pub chunked: Option<Chunked>,
    pub consensus: Arc<dyn Consensus>,
    pub action_cache: ActionCache,
    /// Channel for refs that have lost a blob, which are candidates for removal.
    pub suspects: mpsc::Sender<Suspect>,
    pub refusals: publish::RejectionSource,
    pub limits: Arc<Limits>,
    pub upstreams: Arc<dyn sources::Upstreams>,
    pub archive: Option<Arc<dyn sources::BlobSource>>,
    pub spool: weir_listener::spool::Spool,
    pub config: &'a ApiConfig,
}

/// The services, for all protocols of the client port.
pub struct Services {
    pub blobs: Arc<Blobs>,
    pub finder: RefFinder,
    pub publisher: Publisher,
    pub results: ActionResults,
    pub values: Values,
    pub downloads: downloads::Downloads,
    pub transfers: Transfers,
    pub splitter: split::Splitter,
    pub withdrawals: withdrawals::Withdrawals,
}

impl Services {
    /// Also returns the queue of the purged blobs whose parts have to be erased again.
    pub fn new(parts: ServiceParts<'_>) -> (Self, mpsc::Receiver<parts::Returned>) {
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
        let completeness = || {
            CompletenessChecker::new(
                store.clone(),
                readable.clone(),
                settings.clone(),
                limits.clone(),
                config,
            )
        };
        let closures = ClosureBuilder::new(store.clone(), chunked, settings.clone(), config);
        let builds = build_reader::BuildReader::new(store.clone());
        let guard = publish::PushGuard::new(consensus.clone(), builds.clone(), completeness());
        let publisher = Publisher::new(
            closures.clone(),
            consensus.clone(),
            store.clone(),
            guard,
            refusals,
        );
        let finder = RefFinder::new(
            consensus.clone(),
            builds,
            completeness(),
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
        let (part_lists, returned) = parts::PartLists::new(results.clone());
        let splitter = split::Splitter::new(blobs.clone(), part_lists.clone(), config);
        let withdrawals = withdrawals::Withdrawals::new(results.clone());
        let values = Values::new(
            results.clone(),
            reads.clone(),
            blobs.demotions.clone(),
            part_lists,
            config.max_blob_bytes,
        );
        let results = ActionResults::new(results, blobs.clone(), closures, reads, config);
        let downloads = downloads::Downloads::new(downloads::DownloadParts {
            downloader: crate::origin::Downloader::new(spool),
            blobs: blobs.clone(),
            finder: finder.clone(),
            publisher: publisher.clone(),
            settings,
            consensus,
        });
        let services = Self {
            splitter,
            withdrawals,
            blobs,
            finder,
            publisher,
            results,
            values,
            downloads,
            transfers,
        };
        (services, returned)
    }
}
