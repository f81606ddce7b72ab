//! Reads action results for the web pages.

use std::sync::Arc;

use prost::Message;
use weir_core::{BlobHash, DigestFunction, types::digest};
use weir_proto::{cluster::ActionRecord, reapi::ActionResult};
use weir_reapi::inspect::{Error, Outputs, Source};

use super::Instance;

/// An action result with its metadata and outputs.
pub(crate) struct StoredResult {
    /// The action cache record, with the inline result taken out.
    pub(crate) record: ActionRecord,
    pub(crate) exit_code: i32,
    pub(crate) outputs: Outputs,
}

impl Instance {
    /// Returns the action's hash once for each digest function, since the hash does not show which
    /// function produced it.
    pub(super) fn hash_variants(&self, action: BlobHash) -> impl Iterator<Item = BlobHash> + use<> {
        let space = self.space;
        let hash_variants = DigestFunction::ALL.into_iter();
        hash_variants.map(move |function| action.within(space.hashed_by(function)))
    }

    /// Returns the record of an action's result, or `None` if the result is absent or was removed.
    pub(crate) async fn result_record(
        &self,
        action: BlobHash,
    ) -> Result<Option<(BlobHash, ActionRecord)>, Error> {
        let results = &self.parts().results;
        for action in self.hash_variants(action) {
            let record = results.newest(self.name(), action).await?;
            if let Some(record) =
                record.filter(|record| record.value.is_none() && !results.is_removed(record))
            {
                return Ok(Some((action, record)));
            }
        }
        Ok(None)
    }

    pub(crate) async fn result(&self, action: BlobHash) -> Result<StoredResult, Error> {
        let missing = || Error::NotFound(format!("the cache has no result of action {action}"));
        let malformed = || Error::Unreadable(format!("the result of action {action} is malformed"));
        let (action, mut record) = self.result_record(action).await?.ok_or_else(missing)?;
        let large = digest::unpack(&record.result_blob).map_err(|_| malformed())?;
        let bytes = self.read(&large).await?.pop();
        let bytes = bytes.unwrap_or_else(|| std::mem::take(&mut record.result));
        let result = ActionResult::decode(bytes).map_err(|_| malformed())?;
        Ok(StoredResult {
            record,
            exit_code: result.exit_code,
            outputs: Outputs::read(Arc::new(self.clone()), action.space, result).await?,
        })
    }
}
