use std::{convert::Infallible, time::Duration};

use axum::body::Body;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::sleep;

use super::*;
use crate::{config::ApiConfig, listen::admission::COPIES};

/// Each frame is a message.
struct Frames;

impl Framing for Frames {
    fn scan(&mut self, data: &[u8]) -> Result<u64, TooLong> {
        Ok(data.len() as u64)
    }
}

fn admitted(inner: Body, limits: &Arc<Limits>) -> AdmittedBody<Body, Frames> {
    AdmittedBody::new(inner, &Extensions::new(), Frames, limits, 0, Arc::default())
}

/// An upload of messages of these lengths, whose first permit is for 100 bytes.
fn upload(lengths: &[usize], limits: &Limits) -> (AdmittedBody<Body, Frames>, Arc<CallMemory>) {
    let (memory, request) = (Arc::<CallMemory>::default(), Extensions::new());
    let messages = body(lengths.iter().copied().map(message).collect());
    let upload = AdmittedBody::new(messages, &request, Frames, limits, 100, memory.clone());
    (upload, memory)
}

fn message(length: usize) -> Bytes {
    vec![7; length].into()
}

fn body(data: Vec<Bytes>) -> Body {
    let frames = data.into_iter().map(Ok::<_, Infallible>);
    Body::from_stream(futures::stream::iter(frames))
}

fn is_overload<E>(refused: &RequestError<E>) -> bool {
    matches!(refused, RequestError::Overloaded(_))
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_for_memory_and_is_refused_in_the_end() {
    let config = ApiConfig {
        memory_bytes: 100,
        ..ApiConfig::default()
    };
    let limits = Limits::new(&config);
    let mut first = admitted(body(vec![message(80)]), &limits);
    let mut second = admitted(body(vec![message(30)]), &limits);
    let mut third = admitted(body(vec![message(30)]), &limits);
    assert!(first.frame().await.unwrap().is_ok());
    let rejected = second.frame().await.unwrap().unwrap_err();
    assert!(is_overload(&rejected), "{rejected}");
    let (admitted, ()) = tokio::join!(third.frame(), async {
        tokio::task::yield_now().await;
        drop(first);
    });
    assert!(admitted.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_silent_client_is_cut_off_and_a_slow_one_is_not() {
    let config = ApiConfig::default();
    let limits = Limits::new(&config);
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let frames = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let body = Body::new(StreamBody::new(frames));
    let mut admitted = admitted(body, &limits);
    for _ in 0..5 {
        let (frame, sent) = tokio::join!(admitted.frame(), async {
            sleep(config.stall() - Duration::from_secs(1)).await;
            sender
                .send(Ok::<_, Infallible>(Frame::data(message(1))))
                .await
        });
        assert!(sent.is_ok() && frame.unwrap().is_ok());
    }
    let error = admitted.frame().await.unwrap().unwrap_err();
    assert!(matches!(error, RequestError::Stalled(_)), "{error}");
    assert!(admitted.frame().await.is_none());
}

/// An upload of a small blob that waited half-way for memory would keep what it has
/// from others that do the same.
#[tokio::test(start_paused = true)]
async fn an_upload_that_began_never_waits_for_memory() {
    let config = ApiConfig {
        memory_bytes: 200 * COPIES,
        ..ApiConfig::default()
    };
    let limits = Limits::new(&config);
    let begin = || upload(&[10, 10, 80], &limits);
    let (mut first, memory) = begin();
    assert!(first.frame().await.unwrap().is_ok());
    // Of its first message the call learns how large its blob is.
    memory.cover(90);
    let (mut second, _share) = begin();
    assert!(second.frame().await.unwrap().is_ok());
    let mut third = admitted(body(vec![message(50)]), &limits);
    let rejected = third.frame().await.unwrap().unwrap_err();
    assert!(is_overload(&rejected), "{rejected}");
    for _ in 0..2 {
        assert!(first.frame().await.unwrap().is_ok());
    }
}

/// Bytes that a large upload has handed over are freed by themselves, so a client that
/// is silent holds none.
#[tokio::test(start_paused = true)]
async fn a_large_upload_holds_memory_for_one_message_at_a_time() {
    let config = ApiConfig {
        memory_bytes: 100 * COPIES,
        ..ApiConfig::default()
    };
    let limits = Limits::new(&config);
    let mut uploads = Vec::new();
    for _ in 0..5 {
        let (mut upload, memory) = upload(&[80, 80], &limits);
        assert!(upload.frame().await.unwrap().is_ok());
        memory.release();
        uploads.push(upload);
    }
    assert!(uploads[0].frame().await.unwrap().is_ok());
    let rejected = uploads[1].frame().await.unwrap().unwrap_err();
    assert!(is_overload(&rejected), "{rejected}");
}

#[tokio::test(start_paused = true)]
async fn a_tiny_blob_does_not_cover_a_large_message() {
    let config = ApiConfig {
        memory_bytes: 1 << 20,
        ..ApiConfig::default()
    };
    // It may begin before the call knows the size of its blob, or afterwards.
    for lengths in [[1 << 20, 10], [10, 1 << 20]] {
        let limits = Limits::new(&config);
        let (mut upload, memory) = upload(&lengths, &limits);
        assert!(upload.frame().await.unwrap().is_ok());
        memory.cover(20);
        assert!(upload.frame().await.unwrap().is_ok());
        let another = limits.requests.for_the_node().try_acquire(1);
        assert!(another.is_err(), "{lengths:?}");
    }
}
