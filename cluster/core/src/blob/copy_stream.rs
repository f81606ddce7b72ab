//! Copies a stream into an upload.

use std::pin::pin;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream::BoxStream};

use super::{CheckedFrame, Upload};
use crate::Error;

/// Error of [`copy_stream`], which says whether the source or the upload failed.
#[derive(Debug)]
pub enum CopyError {
    Read(Error),
    /// The upload failed. This includes [`Error::Mismatch`], although that is caused by the source.
    Write(Error),
}

impl From<CopyError> for Error {
    fn from(error: CopyError) -> Self {
        match error {
            CopyError::Read(error) | CopyError::Write(error) => error,
        }
    }
}

/// Writes a whole stream to an upload, one buffer at a time, and commits it. An error or a
/// cancellation aborts the upload.
pub async fn copy_stream(
    source: BoxStream<'_, Result<Bytes, Error>>,
    upload: Box<dyn Upload>,
) -> Result<(), CopyError> {
    copy_frames(source.map_ok(CheckedFrame::from), upload).await
}

/// Like [`copy_stream`], for a source that also provides the compressed form of the data.
pub async fn copy_frames(
    source: impl Stream<Item = Result<CheckedFrame, Error>>,
    mut upload: Box<dyn Upload>,
) -> Result<(), CopyError> {
    let mut source = pin!(source);
    while let Some(frame) = source.next().await {
        let frame = frame.map_err(CopyError::Read)?;
        upload.write_frame(frame).await.map_err(CopyError::Write)?;
    }
    upload.commit().await.map_err(CopyError::Write)
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;
    use crate::{
        Digest,
        blob::{BlobStore, Put},
        testing::MemoryStore,
    };

    #[tokio::test]
    async fn a_failed_copy_names_its_side_and_stores_nothing() {
        let store = MemoryStore::new();
        let digest = Digest::of(b"weir");
        let copy = async |last: Result<Bytes, Error>| {
            let Ok(Put::Upload(upload)) = store.put(digest).await else {
                panic!("a failed copy was stored");
            };
            copy_stream(stream::iter([Ok("we".into()), last]).boxed(), upload).await
        };
        let cut = copy(Err(Error::NotFound(digest))).await;
        assert!(matches!(cut, Err(CopyError::Read(Error::NotFound(_)))));
        let wrong = copy(Ok("xx".into())).await;
        assert!(matches!(
            wrong,
            Err(CopyError::Write(Error::Mismatch { .. }))
        ));
        copy(Ok("ir".into())).await.unwrap();
        assert_eq!(store.digests().len(), 1);
    }
}
