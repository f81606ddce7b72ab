//! Validates the resource name, offset and size of ByteStream.Write messages. Performs no I/O.

use tonic::Status;
use weir_core::Digest;

use super::messages::Head;

/// Tracks the offset of an upload, and validates each message against it.
pub(super) struct Cursor {
    name: String,
    digest: Digest,
    /// `true` if the upload is compressed. The decoder then checks the blob's size instead of this
    /// type.
    is_compressed: bool,
    /// Expected offset of the next message. For a compressed upload it counts compressed bytes.
    offset: u64,
}

impl Cursor {
    /// Creates a cursor at the offset of the first message, which is nonzero for a resumed upload.
    pub(super) fn begin(digest: Digest, is_compressed: bool, first: &Head) -> Result<Self, Status> {
        let offset = u64::try_from(first.write_offset).map_err(|_| {
            Status::invalid_argument(format!("write_offset {} is negative", first.write_offset))
        })?;
        if offset > digest.size {
            return Err(Status::invalid_argument(format!(
                "write_offset {offset} is past the end of blob {digest}"
            )));
        }
        Ok(Self {
            name: first.resource_name.clone(),
            digest,
            is_compressed,
            offset,
        })
    }

    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Validates a message and advances past its data. Call this before using the data.
    pub(super) fn accept(&mut self, message: &Head) -> Result<(), Status> {
        if !message.resource_name.is_empty() && message.resource_name != self.name {
            return Err(Status::invalid_argument(
                "resource_name changed in the middle of an upload; start a new call",
            ));
        }
        if u64::try_from(message.write_offset) != Ok(self.offset) {
            return Err(Status::invalid_argument(format!(
                "write_offset is {}, but {} bytes were received",
                message.write_offset, self.offset
            )));
        }
        let end = self.offset + message.data_bytes as u64;
        if !self.is_compressed {
            self.check_end(end, message.finish_write)?;
        }
        self.offset = end;
        Ok(())
    }

    fn check_end(&self, end: u64, is_last: bool) -> Result<(), Status> {
        if end > self.digest.size {
            return Err(Status::invalid_argument(format!(
                "upload goes beyond the size of blob {}",
                self.digest
            )));
        }
        if is_last && end < self.digest.size {
            return Err(Status::invalid_argument(format!(
                "upload finished after {end} bytes of blob {}",
                self.digest
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(name: &str, offset: i64, data: usize, finish: bool) -> Head {
        Head {
            resource_name: name.into(),
            write_offset: offset,
            finish_write: finish,
            data_bytes: data,
        }
    }

    /// Validates the messages of a ten-byte upload. The error is the index of the first rejected
    /// message.
    fn check(is_compressed: bool, messages: &[Head]) -> Result<(), usize> {
        let digest = Digest::of(&[0; 10]);
        let cursor = Cursor::begin(digest, is_compressed, &messages[0]);
        let mut cursor = cursor.map_err(|_| 0usize)?;
        for (index, message) in messages.iter().enumerate() {
            cursor.accept(message).map_err(|_| index)?;
        }
        Ok(())
    }

    #[test]
    fn messages_follow_each_other() {
        let m = message;
        for (messages, expected) in [
            (vec![m("n", 0, 10, true)], Ok(())),
            (
                vec![m("n", 0, 4, false), m("", 4, 0, false), m("n", 4, 6, true)],
                Ok(()),
            ),
            (vec![m("n", 0, 10, false), m("", 10, 0, true)], Ok(())),
            (vec![m("n", 7, 3, true)], Ok(())),
            (vec![m("n", 0, 4, false), m("other", 4, 6, true)], Err(1)),
            (vec![m("n", 0, 4, false), m("", 0, 6, true)], Err(1)),
            (vec![m("n", 0, 4, false), m("", 5, 5, true)], Err(1)),
            (vec![m("n", 0, 11, true)], Err(0)),
            (vec![m("n", 0, 9, true)], Err(0)),
            (vec![m("n", 0, 9, false), m("", 9, 2, false)], Err(1)),
            (vec![m("n", -1, 10, true)], Err(0)),
            (vec![m("n", 11, 0, true)], Err(0)),
            (vec![m("n", i64::MAX, 1, true)], Err(0)),
            (vec![m("n", i64::MIN, 1, true)], Err(0)),
        ] {
            assert_eq!(check(false, &messages), expected, "{messages:?}");
        }
    }

    /// The decoder, not the cursor, determines where a compressed blob ends.
    #[test]
    fn compressed_messages_may_be_of_any_length() {
        let m = message;
        for (messages, expected) in [
            (vec![m("n", 0, 5, true)], Ok(())),
            (vec![m("n", 0, 30, false), m("", 30, 1, true)], Ok(())),
            (vec![m("n", 4, 5, false), m("", 9, 5, true)], Ok(())),
            (vec![m("n", 0, 5, false), m("", 6, 5, true)], Err(1)),
            (vec![m("n", 11, 5, true)], Err(0)),
        ] {
            assert_eq!(check(true, &messages), expected, "{messages:?}");
        }
    }
}
