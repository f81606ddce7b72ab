//! Order-preserving encoding of row keys: the encoded bytes sort in the same order as the keys.

use std::io;

use weir_core::{
    Digest,
    types::{digest::PACKED_BYTES, key::KEYSPACE_BYTES},
};
use weir_metadata::{PinId, RefKey, RefKind, history::Lane, records::RecordKey};

/// The first byte of every encoded record key. It is greater than the first byte of any ref key.
pub(super) const RECORDS: u8 = 0x80;

/// Encodes a ref key as its kind, instance, URI and qualifiers. Each string ends with a zero byte,
/// which is escaped inside strings. Refs with the same instance and URI prefix are therefore
/// adjacent.
pub(crate) fn encode_key(key: &RefKey) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.text_bytes() + 16);
    out.push(match key.kind {
        RefKind::Blob => 1,
        RefKind::Directory => 2,
        RefKind::BuildStream1 => 3,
    });
    let qualifiers = key
        .qualifiers
        .iter()
        .flat_map(|(name, value)| [name.as_str(), value.as_str()]);
    for text in [key.instance.as_str(), key.uri.as_str()]
        .into_iter()
        .chain(qualifiers)
    {
        push_escaped(&mut out, text.as_bytes());
    }
    out
}

/// Decodes a ref key. Fails unless the bytes are exactly the encoding of some key.
pub(crate) fn decode_key(bytes: &[u8]) -> io::Result<RefKey> {
    let (kind, mut rest) = bytes.split_first().ok_or_else(bad)?;
    let kind = match kind {
        1 => RefKind::Blob,
        2 => RefKind::Directory,
        3 => RefKind::BuildStream1,
        _ => return Err(bad()),
    };
    let instance = take_text(&mut rest)?;
    let uri = take_text(&mut rest)?;
    let mut qualifiers = Vec::new();
    while !rest.is_empty() {
        qualifiers.push((take_text(&mut rest)?, take_text(&mut rest)?));
    }
    Ok(RefKey {
        kind,
        instance,
        uri,
        qualifiers,
    })
}

/// Encodes the key of a record: [`RECORDS`], a byte for the variant, and its fields.
pub(crate) fn encode_record_key(key: &RecordKey) -> Vec<u8> {
    let (variant, fields) = match key {
        RecordKey::Block(key, target) => {
            // Digests sort by hash, size and keyspace.
            let mut packed = Vec::new();
            target.pack_into(&mut packed);
            packed.rotate_left(KEYSPACE_BYTES);
            (1, [&escape(&encode_key(key))[..], &packed].concat())
        }
        RecordKey::HistoryIndex => (2, Vec::new()),
        RecordKey::Entry(lane, position) => {
            (3, [&[*lane as u8][..], &position.to_be_bytes()].concat())
        }
        RecordKey::ReleaseTotals => (4, Vec::new()),
        RecordKey::Release(number) => (5, number.to_be_bytes().into()),
        RecordKey::ReleaseName(id) => (
            6,
            [&id.name, &id.owner]
                .map(|text| escape(text.as_bytes()))
                .concat(),
        ),
    };
    [&[RECORDS, variant][..], &fields].concat()
}

pub(crate) fn decode_record_key(bytes: &[u8]) -> io::Result<RecordKey> {
    let number = |bytes: &[u8]| bytes.try_into().map(u64::from_be_bytes).map_err(|_| bad());
    let [RECORDS, variant, fields @ ..] = bytes else {
        return Err(bad());
    };
    Ok(match (variant, fields) {
        (1, mut rest) => {
            let key = decode_key(&unescape(&mut rest)?)?;
            let mut target: [u8; PACKED_BYTES] = rest.try_into().map_err(|_| bad())?;
            target.rotate_right(KEYSPACE_BYTES);
            RecordKey::Block(key, Digest::unpack_at(&target, 0).map_err(|_| bad())?)
        }
        (2, []) => RecordKey::HistoryIndex,
        (3, [lane, position @ ..]) => RecordKey::Entry(
            *Lane::ALL.get(usize::from(*lane)).ok_or_else(bad)?,
            number(position)?,
        ),
        (4, []) => RecordKey::ReleaseTotals,
        (5, rest) => RecordKey::Release(number(rest)?),
        (6, mut rest) => {
            let name = take_text(&mut rest)?;
            let owner = take_text(&mut rest)?;
            RecordKey::ReleaseName(PinId { name, owner })
        }
        _ => return Err(bad()),
    })
}

fn escape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    push_escaped(&mut out, field);
    out
}

/// Appends an escaped field, followed by a terminating zero byte.
fn push_escaped(out: &mut Vec<u8>, field: &[u8]) {
    for part in field.split_inclusive(|byte| *byte <= 1) {
        out.extend_from_slice(part);
        // The bytes 0 and 1 are escaped as two bytes each, in a way that preserves the sort order.
        if let Some(byte) = out.pop_if(|byte| *byte <= 1) {
            out.extend([1, byte + 1]);
        }
    }
    out.push(0);
}

/// Removes one escaped field from the start of `rest`, and returns it unescaped.
fn unescape(rest: &mut &[u8]) -> io::Result<Vec<u8>> {
    let mut field = Vec::new();
    loop {
        let plain = rest.iter().position(|byte| *byte <= 1).ok_or_else(bad)?;
        field.extend_from_slice(&rest[..plain]);
        match &rest[plain..] {
            [0, after @ ..] => {
                *rest = after;
                return Ok(field);
            }
            [1, byte @ (1 | 2), after @ ..] => {
                field.push(byte - 1);
                *rest = after;
            }
            _ => return Err(bad()),
        }
    }
}

fn take_text(rest: &mut &[u8]) -> io::Result<String> {
    String::from_utf8(unescape(rest)?).map_err(|_| bad())
}

fn bad() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the key of a row cannot be read",
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keys() -> impl Strategy<Value = RefKey> {
        let kind = prop_oneof![
            Just(RefKind::Blob),
            Just(RefKind::Directory),
            Just(RefKind::BuildStream1)
        ];
        let text = "[a-c\u{0}\u{1}\u{2}é/]{0,6}";
        let qualifiers = proptest::collection::vec((text, text), 0..3);
        (kind, text, text, qualifiers)
            .prop_map(|(kind, instance, uri, rest)| RefKey::new(kind, instance, uri, rest))
    }

    fn record_keys() -> impl Strategy<Value = RecordKey> {
        let text = "[a\u{0}\u{1}]{0,3}";
        prop_oneof![
            (keys(), 0..3_u8).prop_map(|(key, byte)| RecordKey::Block(key, Digest::of(&[byte]))),
            Just(RecordKey::HistoryIndex),
            (0..Lane::ALL.len(), any::<u64>())
                .prop_map(|(lane, at)| RecordKey::Entry(Lane::ALL[lane], at)),
            Just(RecordKey::ReleaseTotals),
            any::<u64>().prop_map(RecordKey::Release),
            (text, text).prop_map(|(name, owner)| RecordKey::ReleaseName(PinId { name, owner })),
        ]
    }

    proptest! {
        #[test]
        fn record_keys_come_back_and_keep_their_order(a in record_keys(), b in record_keys()) {
            prop_assert_eq!(&decode_record_key(&encode_record_key(&a)).unwrap(), &a);
            prop_assert_eq!(encode_record_key(&a).cmp(&encode_record_key(&b)), a.cmp(&b));
        }

        #[test]
        fn keys_come_back_and_keep_their_order(a in keys(), b in keys()) {
            prop_assert_eq!(&decode_key(&encode_key(&a)).unwrap(), &a);
            prop_assert_eq!(encode_key(&a).cmp(&encode_key(&b)), a.cmp(&b));
        }

        #[test]
        fn arbitrary_bytes_are_refused_not_believed(bytes: Vec<u8>) {
            if let Ok(key) = decode_key(&bytes) {
                prop_assert_eq!(encode_key(&key), bytes);
            }
        }
    }
}
