//! Test data: compressible blobs and damaged frames.

use bytes::Bytes;

use super::{MemoryStore, sample};
use crate::{
    Digest,
    blob::{Frame, put_bytes},
};

/// Generates `len` bytes that compress to about a quarter of their size. The result depends only on
/// the arguments.
#[must_use]
pub fn compressible(seed: u64, len: usize) -> Bytes {
    let random = sample(seed, len.div_ceil(4));
    let blocks: Vec<_> = random.chunks(256).map(|block| block.repeat(4)).collect();
    Bytes::from(blocks.concat()).slice(..len)
}

/// Stores a blob as compressed frames, and returns them.
pub async fn put_compressed(store: &MemoryStore, bytes: &Bytes) -> (Digest, Vec<Frame>) {
    let digest = put_bytes(store, bytes.clone()).await.expect("it fits");
    let frames = Frame::compress_all(bytes, 3);
    store.set_frames(digest, frames.clone());
    (digest, frames)
}

/// Returns copies of `frames` whose last frame is damaged in different ways, each with a name for
/// the damage.
#[must_use]
pub fn damaged(frames: &[Frame]) -> [(&'static str, Vec<Frame>); 3] {
    let (last, intact) = frames.split_last().expect("the blob is not empty");
    let encoded = last.encoded();
    let len = last.plain_len() as u32;
    let bomb = zstd::bulk::compress(&vec![0; 16 << 20], 1).expect("zeros can be compressed");
    [
        ("truncated", encoded.slice(..encoded.len() - 1)),
        ("noise", sample(1, encoded.len())),
        ("a bomb", bomb.into()),
    ]
    .map(|(name, bytes)| (name, [intact, &[Frame::Zstd { bytes, len }]].concat()))
}
