//! Action cache: action results, keyed by the action's hash and the instance. The action's size is
//! not part of the key, since HTTP clients do not send it.
//!
//! A result is served only if every blob that it references is readable, and the leases of those
//! blobs are renewed. If one were missing, some clients would fail the build and others would
//! continue with empty files. Any uncertain lookup is a miss, after which the client runs the
//! action. A confirmed miss is passed on to the instance's fallback, if any, and then to the
//! upstreams, unless an operator removed the result.

mod update;

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use prost::Message;
use tracing::instrument;
use weir_core::BlobHash;
use weir_proto::{
    cluster::{
        ActionRecord,
        build_entry::{Cache as Noted, Outcome},
    },
    reapi::{self, ActionResult},
};

pub use self::update::check_entries;
use weir_auth::access::Denied;
use weir_listener::{
    config::ApiConfig,
    listen::{admission::memory_budget::MemoryPermit, caller::Caller},
    telemetry::metrics::{Cache, Lookup},
};
use weir_reapi::digest;

use crate::{
    Error,
    blobs::Blobs,
    checked_results::CheckedResults,
    closure_builder::ClosureBuilder,
    mirror::ResultMirror,
    record_reads::{RECORD_BYTES, RecordReads},
    result_bytes,
    result_finder::{Finding, ResultFinder, find_with_fallback, memory_bytes},
    sources::{Miss, Reply},
};

/// Maximum size of a response with inlined contents. Clients accept messages up to 4 MiB.
const MAX_RESPONSE_BYTES: usize = 3 << 20;

/// Maximum length of the client tool name that is stored with a result.
const MAX_TOOL_BYTES: usize = 256;

/// The action cache service: reads and stores action results, subject to the caller's permissions.
#[derive(Clone)]
pub struct ActionResults {
    finder: ResultFinder,
    blobs: Arc<Blobs>,
    closures: ClosureBuilder,
    mirror: Arc<ResultMirror>,
    reads: RecordReads,
    checked: Arc<CheckedResults>,
    max_bytes: u64,
}

/// The outputs that a client wants inlined in the response, to save a call for each.
#[derive(Default, Debug)]
pub struct Inline {
    pub stdout: bool,
    pub stderr: bool,
    /// Paths of the output files to inline.
    pub files: Vec<String>,
}

impl Inline {
    fn is_empty(&self) -> bool {
        !self.stdout && !self.stderr && self.files.is_empty()
    }

    /// Returns the memory to reserve for the inlined contents.
    fn reserved_bytes(&self) -> u64 {
        if self.is_empty() {
            0
        } else {
            MAX_RESPONSE_BYTES as u64
        }
    }
}

impl ActionResults {
    pub(super) fn new(
        finder: ResultFinder,
        blobs: Arc<Blobs>,
        closures: ClosureBuilder,
        reads: RecordReads,
        config: &ApiConfig,
    ) -> Self {
        let sources = blobs.sources.clone();
        Self {
            mirror: ResultMirror::new(sources, finder.clone(), closures.clone(), config),
            checked: Arc::new(CheckedResults::new(
                reads.readable.clone(),
                finder.settings.clone(),
                config,
            )),
            finder,
            blobs,
            closures,
            reads,
            max_bytes: config.max_result_bytes,
        }
    }

    /// Returns a finder for reading results without a caller, and so without permission checks.
    pub fn finder(&self) -> ResultFinder {
        self.finder.clone()
    }

    /// Returns the encoded result of an action, with the permit for its memory. Returns a miss if
    /// there is no result or one of its blobs is missing. `action_size` is `None` for HTTP clients,
    /// which do not send it.
    #[instrument(level = "debug", skip_all, fields(%caller, %action))]
    pub async fn get(
        &self,
        caller: &Caller,
        action: BlobHash,
        action_size: Option<u64>,
        inline: &Inline,
    ) -> Result<Reply<(Bytes, MemoryPermit)>, Error> {
        let action = action.within(caller.keyspace());
        let note = |outcome| caller.note(Noted::Actions, outcome, || action.to_string());
        let fallback = caller.fallback();
        let found = match caller.check_pull() {
            Ok(()) => {
                let find = |caller| self.find_refreshed(caller, action, action_size, inline);
                find_with_fallback(caller, fallback.as_ref(), find).await
            }
            Err(error @ (Denied::NoRules | Denied::CutOff { .. })) => Err(error.into()),
            Err(denied) => {
                note(Outcome::Denied);
                return Err(denied.into());
            }
        };
        // The upstreams are those of the fallback, so the instance's own records do not concern them.
        let is_own =
            |record: &ActionRecord| fallback.is_some() && record.instance == caller.instance();
        let caller = fallback.as_ref().unwrap_or(caller);
        let is_removed = matches!(found, Ok((Finding::Removed { .. }, _)));
        let query_upstreams = |incomplete| {
            Box::pin(self.find_upstream(caller, action, action_size, inline, incomplete))
        };
        let (miss, hit) = match found {
            Ok((Finding::Complete { result, .. }, permit)) => (Lookup::Hit, Ok((result, permit))),
            Ok((Finding::Removed { record }, _)) if !is_own(&record) => {
                (Lookup::Absent, Err(Miss::Absent))
            }
            Ok((Finding::Absent | Finding::Removed { .. }, permit)) => {
                drop(permit);
                (Lookup::Absent, query_upstreams(None).await)
            }
            Ok((Finding::Incomplete { record, blob }, permit)) => {
                tracing::debug!(%blob, "a result has a missing blob");
                drop(permit);
                let copy = Some(record).filter(|record| !is_own(record));
                (Lookup::Incomplete, query_upstreams(copy).await)
            }
            Err(error) => {
                tracing::debug!(%error, "treating a failed result lookup as a miss");
                (Lookup::Unreachable, Err(Miss::Unconfirmed))
            }
        };
        let outcome = if hit.is_ok() { Lookup::Hit } else { miss };
        self.reads.lookups.count(Cache::Actions, outcome);
        note(if is_removed && hit.is_err() {
            Outcome::Removed
        } else {
            outcome.into()
        });
        let (result, mut permit) = match hit {
            Ok(hit) => hit,
            Err(miss) => return Ok(Err(miss)),
        };
        let filled = self.inline_outputs(caller, result, inline).await;
        let filled = filled.map_err(malformed)?;
        permit.shrink_to(filled.len() as u64);
        Ok(Ok((filled, permit)))
    }

    /// Finds a stored result. If it was copied from an upstream and a refresh is due, compares it
    /// with the upstream's result.
    async fn find_refreshed(
        &self,
        caller: &Caller,
        action: BlobHash,
        action_size: Option<u64>,
        inline: &Inline,
    ) -> Result<(Finding, MemoryPermit), Error> {
        let find = || {
            self.reads
                .leaderless
                .limit_lookup(self.find(caller, action, inline))
        };
        let found = find().await?;
        if let Finding::Complete { record, result } = &found.0
            && let Some(refresh) = self
                .mirror
                .refresh(caller, action, action_size, record, result)
        {
            // The upstream may be slow, so no memory is held meanwhile.
            drop(found);
            refresh.await;
            return find().await;
        }
        Ok(found)
    }

    /// Looks up a result at the upstreams. No memory permit is held during the lookup, since
    /// upstreams may be slow.
    async fn find_upstream(
        &self,
        caller: &Caller,
        action: BlobHash,
        action_size: Option<u64>,
        inline: &Inline,
        incomplete: Option<ActionRecord>,
    ) -> Reply<(Bytes, MemoryPermit)> {
        let result = self.mirror.find(caller, action, action_size, incomplete);
        let result = result.await?;
        // Reserve memory for the result and for its copy in the response.
        let bytes = 2 * result.len() as u64 + inline.reserved_bytes();
        let permit = self.reads.reserve(caller, bytes).await;
        Ok((result, permit.map_err(|_| Miss::Unconfirmed)?))
    }

    /// Finds a result within the memory budget. If the result needs more memory than was reserved
    /// and that is not available immediately, the lookup restarts with a larger permit, because no
    /// call may wait for memory while it holds some.
    async fn find(
        &self,
        caller: &Caller,
        action: BlobHash,
        inline: &Inline,
    ) -> Result<(Finding, MemoryPermit), Error> {
        let share = self.reads.limits.responses.share_of(caller);
        let mut reserved = RECORD_BYTES;
        loop {
            let mut permit = share.acquire(reserved).await?;
            let record = self.finder.newest(caller.instance(), action).await?;
            let needed = record
                .as_ref()
                .map_or(0, |record| memory_bytes(record) + inline.reserved_bytes());
            if needed > reserved {
                // At least double the reservation, so that concurrent updates cannot make this loop
                // run forever.
                reserved = needed.max(2 * reserved);
                match share.try_acquire(needed) {
                    Some(larger) => permit = larger,
                    None => continue,
                }
            }
            permit.shrink_to(needed);
            let readable = &self.reads.readable;
            let checked = Some(&*self.checked);
            let finding = self.finder.check(record, action, readable, checked);
            return Ok((finding.await?, permit));
        }
    }

    /// Inlines the outputs that the client requested, as long as the response stays small enough.
    /// Outputs that cannot be read now are left for the client to read itself.
    async fn inline_outputs(
        &self,
        caller: &Caller,
        result: Bytes,
        inline: &Inline,
    ) -> Result<Bytes, prost::DecodeError> {
        if inline.is_empty() || result.len() >= MAX_RESPONSE_BYTES {
            return result_bytes::with_metadata(result);
        }
        let message = ActionResult::decode(result.clone())?;
        let space = caller.keyspace();
        let mut remaining_bytes = MAX_RESPONSE_BYTES.saturating_sub(result.len());
        let mut small = |digest: &Option<reapi::Digest>| {
            let digest = digest::parse(digest.as_ref()?).ok()?.within(space);
            remaining_bytes = remaining_bytes.checked_sub(usize::try_from(digest.size).ok()?)?;
            Some(digest).filter(|digest| !digest.is_empty_blob())
        };
        let mut streams = Vec::new();
        if inline.stdout && message.stdout_raw.is_empty() {
            let digest = small(&message.stdout_digest);
            streams.extend(digest.map(|digest| (result_bytes::STDOUT_RAW, digest)));
        }
        if inline.stderr && message.stderr_raw.is_empty() {
            let digest = small(&message.stderr_digest);
            streams.extend(digest.map(|digest| (result_bytes::STDERR_RAW, digest)));
        }
        // Contents are inserted into every file with a matching path, regardless of the size limit.
        // So inline only paths that occur once.
        let mut uses: HashMap<_, usize> = inline.files.iter().map(|path| (path, 0)).collect();
        for file in &message.output_files {
            uses.entry(&file.path).and_modify(|count| *count += 1);
        }
        let files = message.output_files.iter();
        let files =
            files.filter(|file| file.contents.is_empty() && uses.get(&file.path) == Some(&1));
        let files = files.filter_map(|file| Some((file.path.clone(), small(&file.digest)?)));
        let files: Vec<_> = files.collect();
        let digests = streams.iter().map(|(_, digest)| *digest);
        let digests: Vec<_> = digests
            .chain(files.iter().map(|(_, digest)| *digest))
            .collect();
        drop(message);
        let store = self.blobs.sources.store_for(caller);
        let read = store.get_batch(&digests).await;
        let mut read = read.into_iter().map(Result::ok);
        let mut response = result;
        for (field, _) in streams {
            if let Some(bytes) = read.next().flatten() {
                response = result_bytes::with_bytes(&response, field, &bytes);
            }
        }
        let contents = files.into_iter().zip(read);
        let contents = contents.filter_map(|((path, _), bytes)| Some((path, bytes?)));
        let contents: HashMap<_, _> = contents.collect();
        if !contents.is_empty() {
            response = result_bytes::with_contents(&response, &contents)?;
        }
        result_bytes::with_metadata(response)
    }
}

/// Returns the name of a client's tool as it is stored in records: truncated, and without control
/// characters.
pub fn tool_name(name: &str) -> String {
    let printable = name.chars().filter(|character| !character.is_control());
    let name: String = printable.take(MAX_TOOL_BYTES / 4).collect();
    name.trim().to_owned()
}

fn malformed(error: prost::DecodeError) -> Error {
    Error::invalid(format!("the result cannot be read: {error}"))
}
