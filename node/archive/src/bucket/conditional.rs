//! Conditional writes, in the strictest form that the service accepts.
//!
//! Ceph 16 matches an ETag only without its quotes, and in a versioned bucket it matches none.
//! Other services reject the headers as unsupported.

use bytes::Bytes;
use object_store::{PutMode, UpdateVersion};

use super::{Bucket, BucketError};

/// The state of an object that a conditional write replaces.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Replaces {
    Nothing,
    /// An object with this ETag, or `None` if the service provides no ETags.
    Object(Option<String>),
}

impl Replaces {
    /// Returns the write modes to try, strictest first.
    fn modes(&self) -> Vec<PutMode> {
        let if_match = |e_tag: &str| {
            PutMode::Update(UpdateVersion {
                e_tag: Some(e_tag.into()),
                version: None,
            })
        };
        match self {
            Self::Nothing => vec![PutMode::Create],
            Self::Object(None) => vec![PutMode::Overwrite],
            Self::Object(Some(e_tag)) => {
                let unquoted = if_match(e_tag.trim_matches('"'));
                vec![if_match(e_tag), unquoted, PutMode::Overwrite]
            }
        }
    }
}

impl Bucket {
    /// Writes an object unless it has changed. A service without conditional writes writes it
    /// regardless, and a lost response looks like a conflict, so callers must read the object back.
    pub(crate) async fn put_if(
        &self,
        name: &str,
        bytes: Bytes,
        replaces: Replaces,
    ) -> Result<(), BucketError> {
        for (attempt, mode) in replaces.modes().into_iter().enumerate() {
            // Fall back to a weaker mode only if the service rejected a condition that actually
            // holds.
            if attempt > 0 && self.get_for_update(name).await?.1 != replaces {
                break;
            }
            match self.put_in_mode(name, vec![bytes.clone()], mode).await {
                Err(BucketError::Rejected { status: 412, .. }) => {}
                // Status 409 means that another write is in progress, which a read may not show yet.
                Ok(_) | Err(BucketError::Rejected { status: 409, .. }) => break,
                Err(error) if error.is_unsupported() => {
                    return self.put(name, vec![bytes]).await.map(drop);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
