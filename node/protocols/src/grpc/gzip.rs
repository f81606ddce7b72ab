//! gzip for the response messages of reads, on slow links and on the ports in `listen.gzip_ports`.
//!
//! gRPC flags each message as compressed or not. A message is sent uncompressed if it is small, if
//! it does not shrink, or if no thread or memory is free. The obvious alternative, tonic's gzip,
//! compresses every message at level 6 on the threads that serve all other calls.

use std::{
    io::{Cursor, Write},
    sync::Arc,
};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::{TryStreamExt, stream};
use http::{HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::{Status, body::Body};
use weir_core::blob;
use weir_listener::listen::{
    GzipOffered, SlowLink,
    admission::{Limits, compressors::Compressors, memory_budget::Share, response::hold_permit},
    caller::Connection,
};

/// gzip compression level. Level 2 would send a seventh fewer bytes, but take nearly twice as long.
const LEVEL: u32 = 1;

/// Bytes before each gRPC message: a flag for compression, and the length.
const PREFIX_BYTES: usize = 5;

/// Minimum size of a message to compress. Compressing a smaller one saves a packet at best.
const MIN_BYTES: usize = 2 << 10;

/// Maximum size of a message to compress. A message of this size occupies a thread for about 200
/// ms.
const MAX_BYTES: usize = 16 << 20;

/// Memory that an encoder needs in addition to its output.
const ENCODER_BYTES: usize = 512 << 10;

/// Number and size of the evenly spaced samples that are used to test whether a large message is
/// compressible.
const SAMPLES: usize = 16;
const SAMPLE_BYTES: usize = 4 << 10;

/// Compressor for the response of one call.
pub(super) struct Gzip {
    compressors: Compressors,
    memory: Share,
    /// The link whose speed decides for each message, or `None` on a port that always compresses.
    link: Option<SlowLink>,
}

impl Gzip {
    /// Returns a compressor if the port or the link calls for gzip, and the client accepts it.
    pub(super) fn negotiate(request: &Request<Body>, limits: &Limits) -> Option<Self> {
        let (compressors, link) = match request.extensions().get::<GzipOffered>() {
            Some(_) => (&limits.compressors, None),
            None => {
                let link = request.extensions().get::<SlowLink>()?;
                (limits.spare_compressors.as_ref()?, Some(link))
            }
        };
        let values = request.headers().get_all("grpc-accept-encoding");
        let values = values.into_iter().filter_map(|value| value.to_str().ok());
        let mut names = values.flat_map(|value| value.split(','));
        let call = request
            .extensions()
            .get::<Connection>()
            .and_then(|connection| connection.call.as_ref());
        names.any(|name| name.trim() == "gzip").then(|| Self {
            compressors: compressors.clone(),
            link: link.cloned(),
            memory: limits.responses.share(call),
        })
    }

    pub(super) fn apply(self, mut response: Response<Body>) -> Response<Body> {
        let headers = response.headers_mut();
        // An error in the headers must not be followed by a body, even an empty one.
        if headers.contains_key(Status::GRPC_STATUS) {
            return response;
        }
        headers.insert("grpc-encoding", HeaderValue::from_static("gzip"));
        response.map(|body| {
            let messages = Messages {
                gzip: self,
                body: Some(body),
                unread: None,
            };
            let frames = stream::try_unfold(messages, Messages::next);
            let frames =
                frames.map_ok(|frames| stream::iter(frames.into_iter().map(Ok::<_, Status>)));
            Body::new(StreamBody::new(frames.try_flatten()))
        })
    }

    /// Returns the compressed message with its prefix, or `None` if the message should be sent
    /// uncompressed.
    async fn compress(&self, pieces: &[Bytes], len: usize) -> Option<Bytes> {
        let is_wanted = self
            .link
            .as_ref()
            .is_none_or(|link| link.0.record_message(len));
        if !is_wanted || !(MIN_BYTES..=MAX_BYTES).contains(&len) {
            return None;
        }
        let mut permit = self.memory.try_reserve((len + ENCODER_BYTES) as u64)?;
        let pieces = pieces.to_vec();
        let work = move || {
            let message = compress(&pieces, len)?;
            permit.shrink_to(message.len() as u64);
            Some(hold_permit(message.into(), Arc::new(permit)))
        };
        self.compressors.run_unless_busy(work).await?
    }
}

/// Reader of a response body, one message at a time. It never reads ahead.
struct Messages {
    gzip: Gzip,
    /// The response body, or `None` once it has ended.
    body: Option<Body>,
    /// Remainder of the last frame, which belongs to the next message.
    unread: Option<Bytes>,
}

impl Messages {
    /// Returns the HTTP frames of the next message, or the trailers.
    async fn next(mut self) -> Result<Option<(Vec<Frame<Bytes>>, Self)>, Status> {
        if self.unread.is_none() {
            match self.frame().await?.map(Frame::into_data) {
                Some(Ok(data)) => self.unread = Some(data),
                Some(Err(trailers)) => return Ok(Some((vec![trailers], self))),
                None => return Ok(None),
            }
        }
        let prefix = self.take(PREFIX_BYTES).await?.concat();
        let len = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        let pieces = self.take(len).await?;
        let frames = match self.gzip.compress(&pieces, len).await {
            Some(message) => vec![message],
            None => [Bytes::from(prefix)].into_iter().chain(pieces).collect(),
        };
        Ok(Some((frames.into_iter().map(Frame::data).collect(), self)))
    }

    /// Returns the next `len` bytes without copying them.
    async fn take(&mut self, mut len: usize) -> Result<Vec<Bytes>, Status> {
        let mut pieces = Vec::new();
        while len > 0 {
            let mut piece = match self.unread.take() {
                Some(piece) => piece,
                None => {
                    let data = self.frame().await?.and_then(|frame| frame.into_data().ok());
                    data.ok_or_else(|| Status::internal("a response ended within a message"))?
                }
            };
            if piece.len() > len {
                self.unread = Some(piece.split_off(len));
            }
            len -= piece.len();
            pieces.push(piece);
        }
        Ok(pieces)
    }

    /// Returns the next non-empty frame.
    async fn frame(&mut self) -> Result<Option<Frame<Bytes>>, Status> {
        while let Some(body) = &mut self.body {
            match body.frame().await.transpose()? {
                Some(frame) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
                Some(frame) => return Ok(Some(frame)),
                None => self.body = None,
            }
        }
        Ok(None)
    }
}

/// Returns the compressed message with its prefix, if gzip saves at least a tenth of its `len`
/// bytes.
fn compress(pieces: &[Bytes], len: usize) -> Option<Vec<u8>> {
    if looks_incompressible(pieces) {
        return None;
    }
    let mut message = vec![0; len / 10 * 9];
    // Writing fails once the output exceeds this buffer.
    let output = Cursor::new(&mut message[PREFIX_BYTES..]);
    let mut encoder = GzEncoder::new(output, Compression::new(LEVEL));
    for piece in pieces {
        encoder.write_all(piece).ok()?;
    }
    let written = encoder.finish().ok()?.position() as usize;
    message[0] = 1;
    message[1..PREFIX_BYTES].copy_from_slice(&(written as u32).to_be_bytes());
    message.truncate(PREFIX_BYTES + written);
    message.shrink_to_fit();
    Some(message)
}

/// Tests samples of a large message with zstd, which takes a fraction of the time that gzip would
/// waste on archives and on blobs that are already compressed.
fn looks_incompressible(pieces: &[Bytes]) -> bool {
    let largest = pieces.iter().max_by_key(|piece| piece.len());
    let Some(piece) = largest.filter(|piece| piece.len() >= 2 * SAMPLES * SAMPLE_BYTES) else {
        return false;
    };
    let parts = piece.chunks_exact(piece.len() / SAMPLES);
    let samples: Vec<_> = parts.map(|part| &part[..SAMPLE_BYTES]).collect();
    !blob::Frame::compress(samples.concat().into(), 1).is_compressed()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use futures::StreamExt;
    use weir_core::testing::{frames::compressible, sample};
    use weir_listener::config::ApiConfig;

    use super::*;

    /// Sends messages in frames of `cut` bytes. Returns for each whether it arrived compressed.
    async fn send(gzip: Gzip, messages: &[Bytes], cut: usize) -> Vec<bool> {
        let prefixed =
            |bytes: &Bytes| [&[0][..], &(bytes.len() as u32).to_be_bytes(), bytes].concat();
        let all: Vec<u8> = messages.iter().flat_map(prefixed).collect();
        let frames: Vec<_> = all.chunks(cut).map(Bytes::copy_from_slice).collect();
        let frames = stream::iter(frames).map(|data| Ok::<_, Status>(Frame::data(data)));
        let response = gzip.apply(Response::new(Body::new(StreamBody::new(frames))));
        let mut rest = response.into_body().collect().await.unwrap().to_bytes();
        let flags = messages.iter().map(|expected| {
            let prefix = rest.split_to(PREFIX_BYTES);
            let len = u32::from_be_bytes(prefix[1..].try_into().unwrap());
            let mut message = rest.split_to(len as usize).to_vec();
            if prefix[0] == 1 {
                let compressed = std::mem::take(&mut message);
                let mut decoder = flate2::read::GzDecoder::new(&compressed[..]);
                decoder.read_to_end(&mut message).unwrap();
            }
            assert!(message == *expected);
            prefix[0] == 1
        });
        let flags = flags.collect();
        assert!(rest.is_empty());
        flags
    }

    fn gzip(limits: &Limits, threads: usize) -> Gzip {
        Gzip {
            compressors: Compressors::new(threads),
            memory: limits.responses.for_the_node(),
            link: None,
        }
    }

    #[tokio::test]
    async fn only_messages_that_gain_are_compressed_however_they_are_cut() {
        let limits = Limits::new(&ApiConfig::default());
        let messages = [
            compressible(1, MIN_BYTES - 1),
            compressible(2, 20_000),
            Bytes::new(),
            sample(3, 20_000),
            compressible(4, 140_000),
            sample(5, 140_000),
        ];
        for cut in [3, 7_001, 1 << 20] {
            let flags = send(gzip(&limits, 1), &messages, cut).await;
            assert_eq!(flags, [false, true, false, false, true, false], "{cut}");
        }
    }

    #[tokio::test]
    async fn without_a_thread_or_memory_messages_are_sent_as_they_are() {
        let limits = Limits::new(&ApiConfig::default());
        let messages = [compressible(1, 20_000)];
        assert_eq!(send(gzip(&limits, 0), &messages, 999).await, [false]);
        let all_memory = gzip(&limits, 1).memory.acquire(u64::MAX).await.unwrap();
        assert_eq!(send(gzip(&limits, 1), &messages, 999).await, [false]);
        drop(all_memory);
        assert_eq!(send(gzip(&limits, 1), &messages, 999).await, [true]);
    }

    #[tokio::test]
    async fn a_slow_link_gets_gzip_until_it_is_fast_unless_compression_is_off() {
        let link = SlowLink::default();
        let mut config = ApiConfig::default();
        let request = Request::builder().header("grpc-accept-encoding", "gzip");
        let request = request.extension(link.clone()).body(Body::empty()).unwrap();
        let negotiate = |config: &ApiConfig| Gzip::negotiate(&request, &Limits::new(config));
        let messages = [compressible(1, 20_000)];
        assert_eq!(
            send(negotiate(&config).unwrap(), &messages, 999).await,
            [true]
        );
        let gzip = negotiate(&config).unwrap();
        link.0.record_message(usize::MAX);
        assert_eq!(send(gzip, &messages, 999).await, [false]);
        config.compression = false;
        assert!(negotiate(&config).is_none());
    }

    #[test]
    fn the_listener_and_the_client_both_have_to_agree() {
        let limits = Limits::new(&ApiConfig::default());
        for (is_offered, accepted, expected) in [
            (true, "identity, deflate, gzip", true),
            (true, "identity,deflate", false),
            (false, "gzip", false),
        ] {
            let request = Request::builder().header("grpc-accept-encoding", accepted);
            let mut request = request.body(Body::empty()).unwrap();
            if is_offered {
                request.extensions_mut().insert(GzipOffered);
            }
            assert_eq!(Gzip::negotiate(&request, &limits).is_some(), expected);
        }
    }
}
