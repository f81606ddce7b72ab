//! Rate limit of HTTP/2 control frames, against floods (RFC 9113, section 10.5).
//!
//! The HTTP server bounds the memory that a flood takes, but not the processor time: it reads
//! WINDOW_UPDATE, PRIORITY and unknown frames as fast as they come. Here each frame that carries
//! no request costs a credit, and useful traffic earns credits. A connection without any is not
//! read for a moment. It is not closed, so a client that is merely odd is merely slower.

use std::time::Duration;

use super::{accept::PREFACE, wrong_protocol::HTTP2_PREFACE};

/// Time for which a connection without credits is not read. It has all of them again afterwards.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// Credits at the beginning and after a pause.
const BURST: i64 = 1_000;
/// Most credits that are saved up: for window updates of 4 GiB that are under way, and more.
const CREDITS_LIMIT: i64 = 1 << 19;
/// Cost of opening a stream whose body is yet to come. 256 of them cost less than a burst.
const OPENING: i64 = 3;
/// Credits for bytes of a request, or a whole one: for its opening, window updates, a ping and a
/// reset.
const EARNED: i64 = 16;
/// Bytes of answers that earn a credit; more than the answer to a control frame has.
const SENT_PER_CREDIT: usize = 32;

const FRAME_HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;

/// Counter of the frames that one connection receives.
pub(super) struct FloodMeter {
    /// Bytes of the preface that have come; none if the connection is not of HTTP/2.
    greeted: Option<usize>,
    /// Bytes until the next frame begins.
    skip: usize,
    head: Vec<u8>,
    credits: i64,
}

impl FloodMeter {
    pub(super) fn new() -> Self {
        Self {
            greeted: Some(0),
            skip: PREFACE.len(),
            head: Vec::new(),
            credits: BURST,
        }
    }

    /// Counts received bytes; `true` if the connection has to pause now.
    pub(super) fn receive(&mut self, mut bytes: &[u8]) -> bool {
        self.greeted = self.greeted.and_then(|greeted| {
            let len = bytes.len().min(HTTP2_PREFACE.len() - greeted);
            HTTP2_PREFACE[greeted..]
                .starts_with(&bytes[..len])
                .then_some(greeted + len)
        });
        while self.greeted.is_some() && !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            let end = bytes
                .len()
                .min(skipped + FRAME_HEAD_BYTES - self.head.len());
            self.head.extend_from_slice(&bytes[skipped..end]);
            bytes = &bytes[end..];
            if let [high, middle, low, kind, flags, _, _, _, _] = self.head[..] {
                self.head.clear();
                self.skip = u32::from_be_bytes([0, high, middle, low]) as usize;
                self.earn(match kind {
                    DATA if self.skip > 0 => EARNED,
                    HEADERS if flags & END_STREAM != 0 => EARNED,
                    HEADERS => -OPENING,
                    _ => -1,
                });
            }
        }
        let is_spent = self.credits < 0;
        if is_spent {
            self.credits = BURST;
        }
        is_spent
    }

    /// Counts sent bytes.
    pub(super) fn send(&mut self, bytes: usize) {
        self.earn((bytes / SENT_PER_CREDIT) as i64);
    }

    fn earn(&mut self, credits: i64) {
        self.credits = CREDITS_LIMIT.min(self.credits + credits);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW_UPDATE: &[u8] = &[0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 0, 0, 1];
    const OPEN: &[u8] = &[0, 0, 1, HEADERS, 4, 0, 0, 0, 1, 0x83];
    const ONE_BYTE: &[u8] = &[0, 0, 1, DATA, 0, 0, 0, 0, 1, 7];

    #[test]
    fn only_floods_are_paused_however_the_bytes_arrive() {
        let upload = [OPEN, ONE_BYTE, WINDOW_UPDATE, WINDOW_UPDATE].concat();
        for (first, repeated, sent, is_flood) in [
            (PREFACE, OPEN, 0, true),
            (PREFACE, WINDOW_UPDATE, 0, true),
            (PREFACE, WINDOW_UPDATE, 16 << 10, false),
            (PREFACE, &upload[..], 0, false),
            (
                &b"PUT /cas/01 HTTP/1.1\r\n\r\n"[..],
                WINDOW_UPDATE,
                0,
                false,
            ),
        ] {
            let bytes = [first, &repeated.repeat(3_000)].concat();
            for piece in [1, 10, 1_000] {
                let mut meter = FloodMeter::new();
                let is_paused = bytes.chunks(piece).any(|bytes| {
                    meter.send(sent);
                    meter.receive(bytes)
                });
                assert_eq!(is_paused, is_flood, "{repeated:?} in pieces of {piece}");
            }
        }
    }
}
