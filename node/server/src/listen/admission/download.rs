//! Downloads within the memory budget.
//!
//! One that can keep memory streams its blob without copying it. Any other reads in *turns*: it opens
//! the blob at its offset, hands out what the client takes in a moment, and drops the rest.
//! So a client that has stopped reading holds neither memory nor a file.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use http::Response;
use tokio::{sync::Mutex, time::sleep};
use weir_core::{
    Error,
    blob::{BlobStream, ByteRange, STREAM_BUFFER_BYTES},
    task::spawn,
};

use super::{
    memory_budget::{MemoryPermit, Overloaded, SMALL_BYTES, Share},
    response::{GRACE, ResponsePermit, SLICE_BYTES},
};

/// Memory of a turn: a buffer, and what its source reads ahead.
const TURN_BYTES: u64 = 2 * STREAM_BUFFER_BYTES as u64;

/// Memory of a stream: also two buffers that wait in the connection.
const STREAM_BYTES: u64 = 2 * TURN_BYTES;

/// Bytes that a turn reads at least. It reads twice as many as the client took in the one before.
const LEAST_READ_BYTES: u64 = 256 << 10;

/// Opens a range of the blob, or of whatever else is downloaded.
pub type Opener =
    Box<dyn Fn(ByteRange) -> BoxFuture<'static, Result<BlobStream, Error>> + Send + Sync>;

/// The bytes of a download, with the memory that its response has to hold.
pub struct Download {
    stream: BlobStream,
    permit: Option<MemoryPermit>,
}

impl Download {
    pub fn whole(stream: BlobStream, permit: MemoryPermit) -> Self {
        let permit = Some(permit);
        Self { stream, permit }
    }

    /// For a stream from [`Turns::read`].
    pub fn sliced(stream: BlobStream) -> Self {
        Self {
            stream,
            permit: None,
        }
    }

    /// Makes it the body of a response, in the form that `encode` gives its bytes.
    pub fn into_body_of<A, B>(
        self,
        mut response: Response<A>,
        encode: impl FnOnce(BlobStream) -> B,
    ) -> Response<B> {
        if let Some(permit) = self.permit {
            response
                .extensions_mut()
                .insert(ResponsePermit::from(permit));
        }
        response.map(|_| encode(self.stream))
    }
}

/// How a download gets its memory.
pub enum Admitted {
    /// It may be read as one stream, whose response takes this permit.
    Stream(MemoryPermit),
    Turns(Turns),
}

/// A download that has the memory for its first turn.
pub struct Turns {
    share: Share,
    permit: MemoryPermit,
}

impl Share {
    /// Waits for the memory to begin a download from a blob of this size.
    pub async fn admit_download(&self, size: u64) -> Result<Admitted, Overloaded> {
        if let Some(permit) = self.keep(size.min(STREAM_BYTES)) {
            return Ok(Admitted::Stream(permit));
        }
        let permit = self.acquire(size.min(TURN_BYTES)).await?;
        Ok(match size <= SMALL_BYTES {
            true => Admitted::Stream(permit),
            false => Admitted::Turns(Turns {
                share: self.clone(),
                permit,
            }),
        })
    }
}

/// An open part of the blob.
struct Turn {
    source: BlobStream,
    /// The rest of the buffer that was taken from it last.
    buffer: Bytes,
    _permit: MemoryPermit,
}

struct Reader {
    share: Share,
    open: Opener,
    offset: u64,
    end: u64,
    /// The offset at which the last turn began.
    began: u64,
    /// None once its time is up. An async mutex: held while its source is waited for.
    turn: Arc<Mutex<Option<Turn>>>,
}

impl Turns {
    /// Reads a range. Fails if its first bytes cannot be read.
    pub async fn read(self, open: Opener, range: Range<u64>) -> Result<BlobStream, Error> {
        let (offset, end) = (range.start, range.end);
        let mut reader = Reader {
            share: self.share,
            open,
            offset,
            end,
            began: offset,
            turn: Arc::default(),
        };
        reader.begin_turn(self.permit).await?;
        let slices = stream::try_unfold(reader, async |mut reader| {
            Ok(reader.next().await?.map(|slice| (slice, reader)))
        });
        Ok(slices.boxed())
    }
}

impl Reader {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        while self.offset < self.end {
            if let Some(slice) = self.next_of_turn().await? {
                self.offset += slice.len() as u64;
                return Ok(Some(slice));
            }
            let permit = self.share.acquire(TURN_BYTES).await;
            let permit = permit.map_err(|error| Error::Exhausted(error.to_string()))?;
            self.begin_turn(permit).await?;
        }
        self.turn.lock().await.take();
        Ok(None)
    }

    async fn next_of_turn(&self) -> Result<Option<Bytes>, Error> {
        let mut current = self.turn.lock().await;
        while let Some(Turn { source, buffer, .. }) = &mut *current {
            if !buffer.is_empty() {
                let slice = buffer.split_to(SLICE_BYTES.min(buffer.len()));
                return Ok(Some(Bytes::copy_from_slice(&slice)));
            }
            match source.try_next().await? {
                Some(next) => *buffer = next,
                None => *current = None,
            }
        }
        Ok(None)
    }

    async fn begin_turn(&mut self, mut permit: MemoryPermit) -> Result<(), Error> {
        let (offset, is_kept) = (self.offset, permit.keep());
        let wanted = match is_kept {
            true => u64::MAX,
            false => LEAST_READ_BYTES.max(2 * (offset - self.began)),
        };
        let length = wanted.min(self.end - offset);
        let mut source = (self.open)(ByteRange { offset, length }).await?;
        // Before the time runs, so that each turn advances however slow its source is.
        let buffer = source.try_next().await?.unwrap_or_default();
        if buffer.is_empty() && length > 0 {
            return Err(Error::Internal("a download ended early".into()));
        }
        self.began = offset;
        self.turn = Arc::new(Mutex::new(Some(Turn {
            source,
            buffer,
            _permit: permit,
        })));
        if !is_kept {
            let turn = Arc::downgrade(&self.turn);
            spawn(async move {
                sleep(GRACE).await;
                if let Some(turn) = turn.upgrade() {
                    turn.lock().await.take();
                }
            });
        }
        Ok(())
    }
}
