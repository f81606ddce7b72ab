//! Rate-limits HTTP/2 control frames to protect against floods (RFC 9113, section 10.5).
//!
//! The HTTP server bounds the memory that a flood takes, but not the CPU time: it reads
//! WINDOW_UPDATE, PRIORITY and unknown frames as fast as they arrive. Here, each frame that carries
//! no request costs a credit, and useful traffic earns credits. A connection that runs out of
//! credits is not read for a moment. It is not closed, so a client that is merely unusual is only
//! slowed down.

use std::time::Duration;

use super::{accept::PREFACE, wrong_protocol::HTTP2_PREFACE};

/// How long a connection that has run out of credits is not read. Its credits are then reset to
/// `BURST`.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// The credits that a connection has initially and after a pause.
const BURST: i64 = 1_000;
/// Maximum number of credits that a connection can accumulate. It is more than enough for the
/// window updates of 4 GiB in flight.
const CREDITS_LIMIT: i64 = 1 << 19;
/// The cost of opening a stream whose body is still to come. Opening 256 streams costs less than
/// `BURST`.
const OPENING: i64 = 3;
/// The credits earned by a frame of request data or by a complete request. They pay for opening the
/// stream, window updates, a ping and a reset.
const EARNED: i64 = 16;
/// The number of response bytes that earn one credit. It is more than the size of a response to a
/// control frame.
const SENT_PER_CREDIT: usize = 32;

const FRAME_HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;

/// Tracks the credits of one connection, based on the HTTP/2 frames that it receives.
pub(super) struct FloodMeter {
    /// The number of HTTP/2 preface bytes received so far, or `None` if the connection does not use
    /// HTTP/2.
    preface_bytes: Option<usize>,
    /// The number of bytes until the next frame header.
    skip: usize,
    head: Vec<u8>,
    credits: i64,
}

impl FloodMeter {
    pub(super) fn new() -> Self {
        Self {
            preface_bytes: Some(0),
            skip: PREFACE.len(),
            head: Vec::new(),
            credits: BURST,
        }
    }

    /// Accounts for received bytes. Returns `true` if reading from the connection has to pause.
    pub(super) fn receive(&mut self, mut bytes: &[u8]) -> bool {
        self.preface_bytes = self.preface_bytes.and_then(|preface_bytes| {
            let len = bytes.len().min(HTTP2_PREFACE.len() - preface_bytes);
            HTTP2_PREFACE[preface_bytes..]
                .starts_with(&bytes[..len])
                .then_some(preface_bytes + len)
        });
        while self.preface_bytes.is_some() && !bytes.is_empty() {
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

    /// Earns credits for bytes that were sent.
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
