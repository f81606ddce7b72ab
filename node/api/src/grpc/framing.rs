//! Parser of the gRPC framing: a length prefix of five bytes before each message.

use weir_server::listen::admission::request::{Framing, TooLong};

/// The position between two length prefixes.
pub(crate) struct GrpcFraming {
    /// Limit of the next message.
    limit_bytes: usize,
    is_single: bool,
    weight: u64,
    prefix: [u8; 5],
    prefix_bytes: usize,
    /// Bytes of the current message that are still to come.
    rest: usize,
}

impl GrpcFraming {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Self {
            limit_bytes,
            is_single: false,
            weight: 1,
            prefix: [0; 5],
            prefix_bytes: 0,
            rest: 0,
        }
    }

    /// For a request of one message: the limit of any other is 0 bytes. tonic would skip those
    /// and keep the first, whose memory permit is returned when the next begins.
    pub(crate) fn single(limit_bytes: usize) -> Self {
        Self {
            is_single: true,
            ..Self::new(limit_bytes)
        }
    }

    /// Counts each byte of a message so many times.
    pub(crate) fn weighing(self, weight: u64) -> Self {
        Self { weight, ..self }
    }
}

impl Framing for GrpcFraming {
    fn scan(&mut self, mut data: &[u8]) -> Result<u64, TooLong> {
        let mut begun = 0;
        loop {
            let skip = self.rest.min(data.len());
            data = &data[skip..];
            self.rest -= skip;
            if data.is_empty() {
                return Ok(begun);
            }
            let take = (5 - self.prefix_bytes).min(data.len());
            self.prefix[self.prefix_bytes..self.prefix_bytes + take].copy_from_slice(&data[..take]);
            self.prefix_bytes += take;
            data = &data[take..];
            if self.prefix_bytes < 5 {
                return Ok(begun);
            }
            self.prefix_bytes = 0;
            let [_, length @ ..] = self.prefix;
            let length = u32::from_be_bytes(length);
            if length as usize > self.limit_bytes {
                return Err(TooLong {
                    bytes: length.into(),
                    limit_bytes: self.limit_bytes as u64,
                });
            }
            if self.is_single {
                self.limit_bytes = 0;
            }
            self.rest = length as usize;
            begun += u64::from(length) * self.weight;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(length: u32) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend_from_slice(&length.to_be_bytes());
        bytes.resize(5 + length as usize, 7);
        bytes
    }

    #[test]
    fn framing_is_followed_through_any_cuts() {
        let lengths = [0, 3, 300, 0, 70_000, 1];
        let all: Vec<u8> = lengths.into_iter().flat_map(message).collect();
        for cut in [1, 2, 4, 5, 6, 7, 1_000, all.len()] {
            let mut framing = GrpcFraming::new(70_000);
            let mut begun = 0;
            for piece in all.chunks(cut) {
                begun += framing.scan(piece).unwrap();
            }
            let expected: u64 = lengths.iter().map(|length| u64::from(*length)).sum();
            assert_eq!(begun, expected);
        }
        let too_long = TooLong {
            bytes: 1 << 24,
            limit_bytes: 99,
        };
        assert_eq!(GrpcFraming::new(99).scan(&[0, 1, 0, 0, 0]), Err(too_long));
    }
}
