//! Encoding of frames in messages between nodes.

use bytes::Bytes;
use weir_core::blob::Frame;
use weir_proto::cluster::{Frames, frames};

/// Splits a frame into the message fields `data` and `uncompressed_bytes`.
pub(crate) fn frame_fields(frame: Frame) -> (Bytes, u32) {
    match frame {
        Frame::Plain(data) => (data, 0),
        Frame::Zstd { bytes, len } => (bytes, len),
    }
}

/// Builds a frame from its message fields. The frame is not validated until it is used.
pub(crate) fn frame_of(data: Bytes, uncompressed_bytes: u32) -> Frame {
    match uncompressed_bytes {
        0 => Frame::Plain(data),
        len => Frame::Zstd { bytes: data, len },
    }
}

pub(crate) fn frames_message(frames: Vec<Frame>) -> Frames {
    let fields = frames.into_iter().map(frame_fields);
    let frames = fields.map(|(data, uncompressed_bytes)| frames::Frame {
        data,
        uncompressed_bytes,
    });
    Frames {
        frames: frames.collect(),
    }
}

pub(crate) fn frames_of(message: Frames) -> Vec<Frame> {
    let frames = message.frames.into_iter();
    let frames = frames.map(|frame| frame_of(frame.data, frame.uncompressed_bytes));
    frames.collect()
}
