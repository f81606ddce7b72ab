//! Read repair: blobs that FindMissing reports as missing, but that can still be read, are
//! written to their owners again.
//!
//! Such blobs exist while they move to new owners, or while fallback replicas hold them for
//! owners that were down: then no write quorum confirms them. It is tempting to treat them as
//! absent. But that would reject the push of a blob that was just uploaded, or leave an
//! existing reference out of the closure. A push waits for this repair; a read does not.

use std::{
    collections::HashSet,
    ops::ControlFlow::{self, Break, Continue},
};

use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, Put, Verified, copy_stream},
};
use weir_reapi::tree::BatchLimits;

use super::{closure_builder::is_indeterminate, directories};

/// Returns the unconfirmed blobs that are really absent. Those that can be read are stored again.
///
/// If nodes that may hold a blob do not respond, its presence is unknown. That is an error for
/// blobs that `must_be_known`. Others count as absent, since clients list references that they
/// never uploaded, and a node that is down must not stop their pushes.
pub(super) async fn find_absent(
    store: &dyn BlobStore,
    must_be_known: impl Fn(Digest) -> bool,
    unconfirmed: Vec<Digest>,
) -> Result<HashSet<Digest>, Error> {
    let mut absent = HashSet::new();
    let note = |digest: Digest, outcome: Result<(), Error>| match outcome {
        Ok(()) => Continue(()),
        Err(Error::NotFound(_) | Error::Corrupt(_)) => {
            absent.insert(digest);
            Continue(())
        }
        Err(error) if must_be_known(digest) || !is_indeterminate(&error) => Break(error),
        Err(error) => {
            tracing::debug!(%digest, %error, "treating an unreachable reference as absent");
            absent.insert(digest);
            Continue(())
        }
    };
    match store_again(store, unconfirmed, note).await {
        Continue(()) => Ok(absent),
        Break(error) => Err(error),
    }
}

/// Stores readable blobs again. Stops at the first failure, since the remaining blobs would go to
/// the same nodes.
pub(super) async fn restore(store: &dyn BlobStore, digests: Vec<Digest>) {
    let note = |_, outcome: Result<(), Error>| outcome.map_or_else(Break, Continue);
    if let Break(error) = store_again(store, digests, note).await {
        tracing::debug!(%error, "blobs did not reach their write quorum");
    }
}

/// Reads blobs and stores them again, passing each outcome to `note`. Stops when `note` returns
/// `Break`.
async fn store_again<B>(
    store: &dyn BlobStore,
    digests: Vec<Digest>,
    mut note: impl FnMut(Digest, Result<(), Error>) -> ControlFlow<B>,
) -> ControlFlow<B> {
    let (small, large): (Vec<_>, Vec<_>) = digests
        .into_iter()
        .partition(|digest| digest.size <= directories::READ_BATCH_BYTES);
    let mut rest = &small[..];
    while !rest.is_empty() {
        let batch = BatchLimits::STORE.first(rest);
        rest = &rest[batch.len()..];
        for (digest, outcome) in batch.iter().zip(store_again_small(store, batch).await) {
            note(*digest, outcome)?;
        }
    }
    for digest in large {
        note(digest, store_again_large(store, digest).await)?;
    }
    Continue(())
}

/// Reads small blobs and stores them again, with one result for each.
async fn store_again_small(store: &dyn BlobStore, digests: &[Digest]) -> Vec<Result<(), Error>> {
    let mut results = Vec::with_capacity(digests.len());
    let mut found = Vec::new();
    for (digest, read) in digests.iter().zip(store.get_batch(digests).await) {
        let checked = read.and_then(|bytes| Verified::check(*digest, bytes));
        results.push(checked.map(|blob| found.push(blob)));
    }
    let mut stored = store.put_batch(found).await.into_iter();
    for result in results.iter_mut().filter(|result| result.is_ok()) {
        *result = stored.next().unwrap_or(Ok(()));
    }
    results
}

/// Streams a large blob from any node that has it to its owners.
async fn store_again_large(store: &dyn BlobStore, digest: Digest) -> Result<(), Error> {
    let source = store.get(digest, ByteRange::ALL).await?;
    let Put::Upload(upload) = store.put(digest).await? else {
        return Ok(());
    };
    Ok(copy_stream(source, upload).await?)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use async_trait::async_trait;
    use bytes::Bytes;
    use weir_core::{
        BlobHash,
        blob::{BlobStream, Lease, put_bytes},
        testing::{MemoryStore, sample},
        types::error::QuorumError,
    };

    use super::*;

    /// A store that confirms only the blobs stored through it. It can read all other blobs, except
    /// those whose presence is unknown.
    struct Moving {
        elsewhere: MemoryStore,
        untold: Vec<Digest>,
        stored: Mutex<Vec<Digest>>,
    }

    impl Moving {
        fn check(&self, digest: Digest) -> Result<(), Error> {
            if self.untold.contains(&digest) {
                return Err(Error::NoQuorum(QuorumError {
                    doing: "read blob",
                    needed: 1,
                    got: 0,
                    causes: vec![],
                }));
            }
            Ok(())
        }
    }

    #[async_trait]
    impl BlobStore for Moving {
        async fn find_missing(&self, _: &[Digest], _: Lease) -> Result<Vec<u32>, Error> {
            unreachable!("asked before")
        }

        async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
            self.elsewhere.size_of(blob).await
        }

        async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
            self.check(digest)?;
            self.elsewhere.get(digest, range).await
        }

        async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
            let read = self.elsewhere.get_batch(digests).await;
            let told = |(digest, read): (&Digest, _)| self.check(*digest).and(read);
            digests.iter().zip(read).map(told).collect()
        }

        async fn put(&self, digest: Digest) -> Result<Put, Error> {
            self.stored.lock().unwrap().push(digest);
            self.elsewhere.remove(digest);
            self.elsewhere.put(digest).await
        }

        async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
            let digests = blobs.iter().map(Verified::digest);
            self.stored.lock().unwrap().extend(digests);
            self.elsewhere.put_batch(blobs).await
        }
    }

    mod slow {
        use super::*;

        #[tokio::test]
        #[ignore = "slow"]
        async fn what_can_be_read_is_stored_again_and_only_the_rest_is_absent() {
            let elsewhere = MemoryStore::new();
            let small = put_bytes(&elsewhere, sample(1, 2_000)).await.unwrap();
            let large = put_bytes(&elsewhere, sample(2, 5 << 20)).await.unwrap();
            let never = Digest::of(&sample(3, 100));
            let never_large = Digest::of(&sample(4, 5 << 20));
            let untold = Digest::of(&sample(5, 100));
            let store = Moving {
                elsewhere,
                untold: vec![untold],
                stored: Mutex::default(),
            };
            let requested = vec![small, never, large, never_large, untold];
            let absent = super::super::find_absent(&store, |digest| digest == small, requested)
                .await
                .unwrap();
            assert_eq!(absent, HashSet::from([never, never_large, untold]));
            assert_eq!(*store.stored.lock().unwrap(), [small, large]);
            // The presence of a push's target must be known.
            let error = super::super::find_absent(&store, |_| true, vec![untold]).await;
            assert!(matches!(error, Err(Error::NoQuorum(_))), "{error:?}");
            let absent = super::super::find_absent(&store, |_| true, vec![never])
                .await
                .unwrap();
            assert_eq!(absent, HashSet::from([never]));
        }
    }
}
