//! Tests of the reader of upload messages against the generated decoder.

use std::convert::Infallible;

use futures::stream;
use proptest::{collection::vec, prelude::*};
use weir_core::{blocking::block_on, testing::sample};

use super::*;

fn framed(message: &[u8]) -> Vec<u8> {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

fn messages(frames: Vec<Bytes>) -> Messages {
    let frames = stream::iter(frames.into_iter().map(Ok::<_, Infallible>));
    Messages::new(
        Body::new(axum::body::Body::from_stream(frames)),
        Limits::new(&Default::default()),
        None,
    )
}

/// Reads a request that is split into frames whose lengths cycle through `cuts`.
fn read(request: &[u8], cuts: &[usize]) -> Result<Vec<WriteRequest>, Code> {
    let mut rest = Bytes::copy_from_slice(request);
    let mut frames = vec![Bytes::new()];
    for cut in cuts.iter().cycle() {
        if rest.is_empty() {
            break;
        }
        frames.push(rest.split_to(rest.len().min(*cut)));
    }
    let mut messages = messages(frames);
    let reading = async {
        let mut all = Vec::new();
        while let Some(head) = messages.next().await? {
            let mut data = Vec::new();
            if all.len() % 2 == 1 {
                data.extend(messages.data().await?.0);
            }
            while let Some(piece) = messages.piece().await? {
                data.extend(piece);
            }
            assert_eq!(data.len(), head.data_bytes);
            all.push(WriteRequest {
                resource_name: head.resource_name,
                write_offset: head.write_offset,
                finish_write: head.finish_write,
                data: data.into(),
            });
        }
        Ok(all)
    };
    block_on(reading).map_err(|status: Status| status.code())
}

/// Generates one encoded field: a field of the message, an unknown field, or invalid bytes.
fn field() -> impl Strategy<Value = Vec<u8>> {
    let none = WriteRequest::default;
    let known = prop_oneof![
        (1..2 * HEAD_BYTES).prop_map(move |len| WriteRequest {
            resource_name: "n".repeat(len),
            ..none()
        }),
        any::<i64>().prop_map(move |write_offset| WriteRequest {
            write_offset,
            ..none()
        }),
        Just(WriteRequest {
            finish_write: true,
            ..none()
        }),
        (1..3 * HEAD_BYTES).prop_map(move |len| WriteRequest {
            data: sample(len as u64, len),
            ..none()
        }),
    ];
    prop_oneof![
        20 => known.prop_map(|message| message.encode_to_vec()),
        2 => Just(vec![(DATA_FIELD << 3 | 2) as u8, 0]),
        2 => Just(vec![7 << 3 | 2, 2, 1, 1]),
        1 => vec(any::<u8>(), 1..4),
    ]
}

proptest! {
    /// Fields may come in any order and more than once, and frames may end anywhere.
    #[test]
    fn messages_are_those_of_the_generated_decoder(
        encoded in vec(vec(field(), 0..5).prop_map(|fields| fields.concat()), 0..4),
        cuts in vec(prop_oneof![1..8usize, 1..5_000usize], 1..6),
    ) {
        let request: Vec<u8> = encoded.iter().flat_map(|message| framed(message)).collect();
        let decoded = encoded.iter().map(|message| WriteRequest::decode(&message[..]));
        let expected: Result<Vec<_>, _> = decoded.collect();
        prop_assert_eq!(read(&request, &cuts), expected.map_err(|_| Code::InvalidArgument));
    }
}

fn ordinary(data_bytes: usize) -> Vec<u8> {
    let message = WriteRequest {
        resource_name: "uploads/u/blobs/h/1".into(),
        write_offset: 7,
        finish_write: true,
        data: sample(1, data_bytes),
    };
    framed(&message.encode_to_vec())
}

#[tokio::test]
async fn data_are_slices_of_their_frames() {
    let request = Bytes::from(ordinary(100_000));
    let mut messages = messages(vec![request.slice(..50_000), request.slice(50_000..)]);
    messages.next().await.unwrap();
    for start in [request.len() - 100_000, 50_000] {
        let piece = messages.piece().await.unwrap().unwrap();
        assert_eq!(piece.as_ptr(), request[start..].as_ptr());
    }
}

#[test]
fn a_message_that_is_cut_off_or_compressed_is_an_error() {
    let mut request = ordinary(2 * HEAD_BYTES);
    for len in 1..request.len() {
        assert_eq!(read(&request[..len], &[100]), Err(Code::InvalidArgument));
    }
    request[0] = 1;
    assert_eq!(read(&request, &[100]), Err(Code::Internal));
}

#[test]
fn data_do_not_keep_the_padding_of_their_message_in_memory() {
    let mut message = WriteRequest {
        data: sample(1, 1_000),
        ..WriteRequest::default()
    }
    .encode_to_vec();
    let unknown_field = 99;
    prost::encoding::bytes::encode(unknown_field, &vec![0; 1 << 20], &mut message);
    let frame = Bytes::from(framed(&message));
    let mut messages = messages(vec![frame.clone()]);
    block_on(messages.next()).unwrap();
    let data = block_on(messages.data()).unwrap();
    drop(messages);
    assert!(frame.is_unique(), "the data hold the frame");
    assert_eq!(data.0, sample(1, 1_000));
}
