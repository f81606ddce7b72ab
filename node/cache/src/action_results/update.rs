//! Updates of the action cache. A result is validated, and stored only after everything that it
//! depends on.

use bytes::Bytes;
use prost::Message;
use tracing::instrument;
use weir_auth::access::{Denied, Permission, Permit};
use weir_core::{BlobHash, clock::unix_now, types::key::ActionKey};
use weir_listener::listen::{admission::memory_budget::MemoryPermit, caller::Caller};
use weir_metadata::action_records::ResultEvent;
use weir_proto::{
    cluster::build_entry::{Cache, Outcome},
    entries,
    reapi::ActionResult,
};

use super::{ActionResults, MAX_RESPONSE_BYTES, malformed};
use crate::{
    Error,
    closure_builder::ClosureError,
    compression::Content,
    publish::to_service_error,
    record_reads::RECORD_BYTES,
    result_bytes,
    result_outputs::{Output, outputs},
};

impl ActionResults {
    /// Stores the result of an action, replacing any previous one. Returns the result with the
    /// metadata that clients expect and, if it is large, with the permit for its memory.
    ///
    /// The result's output directories must be present, whereas its files are checked only when the
    /// result is read. The result is not stored if one of the directories is purged.
    #[instrument(level = "debug", skip_all, fields(%caller, %action, bytes = result.len()))]
    pub async fn update(
        &self,
        caller: &Caller,
        action: BlobHash,
        result: Bytes,
        tool: String,
    ) -> Result<(Bytes, Option<MemoryPermit>), Error> {
        check_entries(&result)?;
        let response = result_bytes::with_metadata(result.clone()).map_err(malformed)?;
        let permit = caller.permit(Permission::Push);
        let permit = permit.inspect_err(|_| self.note_rejection(caller, action))?;
        // Reserve the record's memory in the same step, because no call may wait for memory while
        // it holds some.
        let memory = if response.len() > MAX_RESPONSE_BYTES {
            let bytes = RECORD_BYTES + response.len() as u64;
            Some(self.reads.reserve(caller, bytes).await?)
        } else {
            None
        };
        let note = |outcome| caller.note(Cache::Actions, outcome, || action.to_string());
        if permit == Permit::Skip {
            note(Outcome::Dropped);
            self.note_rejection(caller, action);
            return Ok((response, memory));
        }
        self.check_size(result.len() as u64)?;
        ActionResult::decode(result.clone()).map_err(malformed)?;
        let space = caller.keyspace();
        let action = action.within(space);
        let outputs = outputs(&result, space)?;
        let directories = outputs.iter().filter(|output| output.is_directory);
        let directories: Vec<_> = directories.map(|output| output.digest).collect();
        let manifest = if directories.is_empty() {
            None
        } else {
            match self.closures.list(space, directories).await {
                Err(ClosureError::Purged(_)) => {
                    note(Outcome::Dropped);
                    return Ok((response, memory));
                }
                Err(ClosureError::TargetAbsent(blob)) => return Err(Error::OutputAbsent(blob)),
                listed => Some(listed.map_err(|error| to_service_error(error, caller))?),
            }
        };
        self.store_inline(caller, outputs).await?;
        let mut record = self.finder.new_record(caller, action, tool);
        record.result = result;
        // An update first reads the record that it replaces.
        let _record_memory = match memory {
            Some(_) => None,
            None => Some(self.reads.reserve(caller, RECORD_BYTES).await?),
        };
        self.finder.put(action, record, manifest).await?;
        note(Outcome::Pushed);
        Ok((response, memory))
    }

    /// Returns the maximum size of a result that can be stored.
    pub fn max_bytes(&self) -> u64 {
        self.max_bytes
    }

    /// Rejects a result that is too large.
    pub(crate) fn check_size(&self, bytes: u64) -> Result<(), Error> {
        if bytes > self.max_bytes {
            Err(Error::ResultTooLarge(self.max_bytes))
        } else {
            Ok(())
        }
    }

    /// Stores inline contents as blobs too, since other clients read outputs by their digests.
    async fn store_inline(&self, caller: &Caller, outputs: Vec<Output>) -> Result<(), Error> {
        let inline = outputs
            .into_iter()
            .filter(|output| !output.contents.is_empty());
        let blobs: Vec<_> = inline
            .map(|output| (output.digest, Content::Plain(output.contents)))
            .collect();
        if !blobs.is_empty() {
            for outcome in self.blobs.store_batch(caller, blobs).await? {
                outcome?;
            }
        }
        Ok(())
    }

    /// Checks that the caller may store results, before it sends one.
    pub fn check_update(&self, caller: &Caller, action: BlobHash) -> Result<(), Denied> {
        let checked = caller.check(Permission::Push).map(drop);
        checked.inspect_err(|_| self.note_rejection(caller, action))
    }

    /// Records who was denied storing a result, so that a later miss can be explained.
    fn note_rejection(&self, caller: &Caller, action: BlobHash) {
        let action = ActionKey::of(caller.instance(), action.within(caller.keyspace()));
        let event = ResultEvent {
            at: unix_now(),
            refused: Some(caller.identity()),
        };
        self.finder.cache.note(action, event);
    }
}

/// Rejects an encoded result that would take too much memory to decode.
pub fn check_entries(result: &Bytes) -> Result<(), Error> {
    entries::check::<ActionResult>(result).map_err(|reason| {
        Error::invalid(format!(
            "{reason}; put files into directories (output_directories)"
        ))
    })
}
