//! Downloads within the memory budget.
//!
//! A download that can reserve memory streams its blob without copying it. Any other download reads
//! in *bursts*: it opens the blob at its current offset, hands out what the client reads within a
//! short time, and drops the rest. A client that has stopped reading therefore holds neither memory
//! nor a file.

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

/// The memory of one burst: a buffer, and another that the source reads ahead.
const BURST_BYTES: u64 = 2 * STREAM_BUFFER_BYTES as u64;

/// The memory of a continuous stream: that of a burst, plus two buffers queued in the connection.
const STREAM_BYTES: u64 = 2 * BURST_BYTES;

/// Minimum number of bytes that a burst reads. Otherwise it reads twice as many as the client
/// consumed in the previous burst.
const MIN_READ_BYTES: u64 = 256 << 10;

/// A function that opens a byte range of the blob, or of whatever else is being downloaded.
pub type Opener =
    Box<dyn Fn(ByteRange) -> BoxFuture<'static, Result<BlobStream, Error>> + Send + Sync>;

/// The byte stream of a download, with the memory permit that its response has to hold.
pub struct Download {
    stream: BlobStream,
    permit: Option<MemoryPermit>,
}

impl Download {
    pub fn whole(stream: BlobStream, permit: MemoryPermit) -> Self {
        let permit = Some(permit);
        Self { stream, permit }
    }

    /// Wraps a stream from [`Bursts::read`], which manages its own memory.
    pub fn sliced(stream: BlobStream) -> Self {
        Self {
            stream,
            permit: None,
        }
    }

    /// Turns the download into the body of `response`, using `encode` to convert the byte stream.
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

/// The way in which an admitted download gets its memory.
pub enum Admitted {
    /// The blob may be read as one continuous stream, whose response holds this permit.
    Stream(MemoryPermit),
    Bursts(Bursts),
}

/// A download that has to read in bursts, and holds the memory for its first burst.
pub struct Bursts {
    share: Share,
    permit: MemoryPermit,
}

impl Share {
    /// Waits for the memory to start a download from a blob of `size` bytes.
    pub async fn admit_download(&self, size: u64) -> Result<Admitted, Overloaded> {
        if let Some(permit) = self.try_reserve(size.min(STREAM_BYTES)) {
            return Ok(Admitted::Stream(permit));
        }
        let permit = self.acquire(size.min(BURST_BYTES)).await?;
        Ok(if size <= SMALL_BYTES {
            Admitted::Stream(permit)
        } else {
            Admitted::Bursts(Bursts {
                share: self.clone(),
                permit,
            })
        })
    }
}

/// One burst of a download: an open range of the blob, and the permit for its memory.
struct Burst {
    source: BlobStream,
    /// The unsent part of the latest buffer from `source`.
    buffer: Bytes,
    _permit: MemoryPermit,
}

struct Reader {
    share: Share,
    open: Opener,
    offset: u64,
    end: u64,
    /// The offset at which the latest burst started.
    burst_start: u64,
    /// The current burst, or `None` once it has expired. This is an async mutex, because it is
    /// held while waiting for the source.
    burst: Arc<Mutex<Option<Burst>>>,
}

impl Bursts {
    /// Streams a byte range in bursts. Fails if its first bytes cannot be read.
    pub async fn read(self, open: Opener, range: Range<u64>) -> Result<BlobStream, Error> {
        let offset = range.start;
        let end = range.end;
        let mut reader = Reader {
            share: self.share,
            open,
            offset,
            end,
            burst_start: offset,
            burst: Arc::default(),
        };
        reader.begin_burst(self.permit).await?;
        let slices = stream::try_unfold(reader, async |mut reader| {
            Ok(reader.next().await?.map(|slice| (slice, reader)))
        });
        Ok(slices.boxed())
    }
}

impl Reader {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        while self.offset < self.end {
            if let Some(slice) = self.next_from_burst().await? {
                self.offset += slice.len() as u64;
                return Ok(Some(slice));
            }
            let permit = self.share.acquire(BURST_BYTES).await?;
            self.begin_burst(permit).await?;
        }
        self.burst.lock().await.take();
        Ok(None)
    }

    async fn next_from_burst(&self) -> Result<Option<Bytes>, Error> {
        let mut current = self.burst.lock().await;
        while let Some(Burst { source, buffer, .. }) = &mut *current {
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

    async fn begin_burst(&mut self, mut permit: MemoryPermit) -> Result<(), Error> {
        let offset = self.offset;
        let is_reserved = permit.try_reserve();
        let wanted = if is_reserved {
            u64::MAX
        } else {
            MIN_READ_BYTES.max(2 * (offset - self.burst_start))
        };
        let length = wanted.min(self.end - offset);
        let mut source = (self.open)(ByteRange { offset, length }).await?;
        // Read the first buffer before starting the timer, so that each burst makes progress
        // however slow the source is.
        let buffer = source.try_next().await?.unwrap_or_default();
        if buffer.is_empty() && length > 0 {
            return Err(Error::Internal("a download ended early".into()));
        }
        self.burst_start = offset;
        self.burst = Arc::new(Mutex::new(Some(Burst {
            source,
            buffer,
            _permit: permit,
        })));
        if !is_reserved {
            let burst = Arc::downgrade(&self.burst);
            spawn(async move {
                sleep(GRACE).await;
                if let Some(burst) = burst.upgrade() {
                    burst.lock().await.take();
                }
            });
        }
        Ok(())
    }
}
