//! Packed encodings of the data that repair exchanges: slots, summaries, blob lists and verdicts on
//! offers.

use bytes::Bytes;
use weir_core::{
    Digest, Error, Slot, SlotSet,
    blob::{Held, OfferVerdict, SlotQuery, Summaries, Summary, Version, listing::PARTS},
    types::{digest::PACKED_BYTES, ids::SLOTS},
};
use weir_proto::cluster::{self as proto, LackingResponse, list_request};

/// Encoded size of a listed blob: its packed digest, idle seconds and lease seconds.
const HELD_BYTES: usize = PACKED_BYTES + 8;
/// Encoded size of a slot summary: the number of blobs and the sum of their fingerprints.
const SUMMARY_BYTES: usize = 12;
/// Encoded size of a slot set as a bitmap, with one bit per slot.
const SET_BYTES: usize = SLOTS / 8;

/// Packs a list of the blobs that a node holds. Retention pass numbers are only included if any
/// blob has one.
pub fn pack_held(blobs: &[Held]) -> Option<proto::Held> {
    if blobs.is_empty() {
        return None;
    }
    let mut out = Vec::with_capacity(blobs.len() * HELD_BYTES);
    for blob in blobs {
        blob.digest.pack_into(&mut out);
        out.extend_from_slice(&blob.idle_seconds.to_be_bytes());
        out.extend_from_slice(&blob.lease_seconds.to_be_bytes());
    }
    let passes = if blobs.iter().any(|blob| blob.pass > 0) {
        blobs
            .iter()
            .flat_map(|blob| blob.pass.to_be_bytes())
            .collect()
    } else {
        Bytes::new()
    };
    Some(proto::Held {
        blobs: out.into(),
        passes,
    })
}

pub fn unpack_held(packed: Option<&proto::Held>) -> Result<Vec<Held>, Error> {
    let Some(proto::Held { blobs, passes }) = packed else {
        return Ok(Vec::new());
    };
    let (items, rest) = blobs.as_chunks::<HELD_BYTES>();
    let (numbers, cut) = passes.as_chunks::<4>();
    let fits = numbers.is_empty() || numbers.len() == items.len();
    if !rest.is_empty() || !cut.is_empty() || !fits {
        let blobs = blobs.len();
        let passes = passes.len();
        return Err(Error::Invalid(format!(
            "a list of {blobs} bytes with {passes} bytes of passes is truncated: {HELD_BYTES} and \
             4 bytes per blob"
        )));
    }
    let mut passes = numbers.iter().map(|bytes| u32::from_be_bytes(*bytes));
    let held = items.iter().map(|item| {
        Ok(Held {
            digest: Digest::unpack_at(item, 0)?,
            idle_seconds: u32_at(item, PACKED_BYTES),
            lease_seconds: u32_at(item, PACKED_BYTES + 4),
            pass: passes.next().unwrap_or(0),
        })
    });
    held.collect()
}

/// Builds the response that reports each blob as missing, or with the seconds since its last use.
pub(crate) fn idle_message(idle: &[Option<u32>]) -> LackingResponse {
    let numbered = (0..).zip(idle);
    let missing = numbered.filter(|(_, idle)| idle.is_none());
    LackingResponse {
        lacking: missing.map(|(index, _)| index).collect(),
        idle_seconds: idle.iter().flatten().copied().collect(),
    }
}

/// Returns the seconds since the last use of each of `blobs` requested blobs, or `None` for those
/// that the node does not have. If the node sent no idle times, they are taken to be zero.
pub(crate) fn idle_of(response: &LackingResponse, blobs: usize) -> Vec<Option<u32>> {
    let mut missing = response.lacking.iter().peekable();
    let mut idle = response.idle_seconds.iter().copied();
    let blobs = 0..u32::try_from(blobs).unwrap_or(u32::MAX);
    let each = blobs.map(|index| match missing.next_if_eq(&&index) {
        Some(_) => None,
        None => Some(idle.next().unwrap_or(0)),
    });
    each.collect()
}

pub fn pack_each(summaries: &[Summary]) -> Bytes {
    let mut out = Vec::with_capacity(summaries.len() * SUMMARY_BYTES);
    for summary in summaries {
        out.extend_from_slice(&summary.blobs.to_be_bytes());
        out.extend_from_slice(&summary.sum.to_be_bytes());
    }
    out.into()
}

pub fn unpack_each(packed: &[u8]) -> Result<Vec<Summary>, Error> {
    let (items, rest) = packed.as_chunks::<SUMMARY_BYTES>();
    if !rest.is_empty() {
        let bytes = packed.len();
        return Err(Error::Invalid(format!(
            "summaries of {bytes} bytes are truncated: {SUMMARY_BYTES} bytes each"
        )));
    }
    let summaries = items.iter().map(|item| Summary {
        blobs: u32_at(item, 0),
        sum: u64::from(u32_at(item, 4)) << 32 | u64::from(u32_at(item, 8)),
    });
    Ok(summaries.collect())
}

/// Packs a set of slots into at most 2 KiB: as a list of slot numbers or, for large sets, as a
/// bitmap.
pub(crate) fn pack_slots(slots: &SlotSet) -> Bytes {
    if 2 * slots.count() < SET_BYTES {
        let numbers = slots.iter().map(|slot| slot.index() as u16);
        return numbers.flat_map(u16::to_be_bytes).collect();
    }
    let mut bits = vec![0; SET_BYTES];
    for slot in slots.iter() {
        bits[slot.index() / 8] |= 1 << (slot.index() % 8);
    }
    bits.into()
}

pub(crate) fn unpack_slots(packed: &[u8]) -> Result<SlotSet, Error> {
    if packed.len() == SET_BYTES {
        let is_in = |slot: &Slot| packed[slot.index() / 8] & (1 << (slot.index() % 8)) != 0;
        return Ok(Slot::all().filter(is_in).collect());
    }
    let (numbers, rest) = packed.as_chunks::<2>();
    if !rest.is_empty() || packed.len() > SET_BYTES {
        let bytes = packed.len();
        return Err(Error::Invalid(format!(
            "{bytes} bytes are not a set of slots"
        )));
    }
    let numbers = numbers.iter().map(|number| u16::from_be_bytes(*number));
    numbers.map(|number| slot_of(number.into())).collect()
}

/// Packs the non-empty slots among `slots`, and their summaries.
pub(crate) fn pack_summaries(summaries: &Summaries, slots: &SlotSet) -> (Bytes, Bytes) {
    let filled = slots.iter().filter(|slot| summaries.of(*slot).blobs > 0);
    let filled: SlotSet = filled.collect();
    let each: Vec<_> = filled.iter().map(|slot| summaries.of(slot)).collect();
    (pack_slots(&filled), pack_each(&each))
}

pub fn unpack_summaries(version: Version, filled: &[u8], each: &[u8]) -> Result<Summaries, Error> {
    let filled = unpack_slots(filled)?;
    let each = unpack_each(each)?;
    if filled.count() != each.len() {
        let slots = filled.count();
        let summaries = each.len();
        return Err(Error::Invalid(format!(
            "{summaries} summaries of {slots} slots"
        )));
    }
    let mut summaries = Summaries::empty(version);
    for (slot, summary) in filled.iter().zip(each) {
        summaries.slots[slot.index()] = summary;
    }
    Ok(summaries)
}

pub fn slot_queries_message(queries: &[SlotQuery]) -> Vec<list_request::Asked> {
    let message = |query: &SlotQuery| list_request::Asked {
        slot: query.slot.index() as u32,
        parts: pack_each(&query.parts),
    };
    queries.iter().map(message).collect()
}

pub fn slot_query_of(message: &list_request::Asked) -> Result<SlotQuery, Error> {
    let parts = unpack_each(&message.parts)?;
    if !parts.is_empty() && parts.len() != PARTS {
        let got = parts.len();
        return Err(Error::Invalid(format!(
            "a slot has {PARTS} parts, not {got}"
        )));
    }
    Ok(SlotQuery {
        slot: slot_of(message.slot)?,
        parts,
    })
}

pub(crate) fn pack_verdicts(verdicts: &[OfferVerdict]) -> Bytes {
    verdicts.iter().map(|verdict| *verdict as u8).collect()
}

pub(crate) fn unpack_verdicts(packed: &[u8]) -> Result<Vec<OfferVerdict>, Error> {
    const VERDICTS: [OfferVerdict; 3] = [
        OfferVerdict::Holds,
        OfferVerdict::Declines,
        OfferVerdict::Wants,
    ];
    let verdict = |byte: &u8| VERDICTS.get(usize::from(*byte)).copied();
    let verdicts: Option<Vec<_>> = packed.iter().map(verdict).collect();
    verdicts.ok_or_else(|| Error::Invalid("unknown verdict".into()))
}

pub(crate) fn slot_of(number: u32) -> Result<Slot, Error> {
    Slot::from_index(number as usize)
        .ok_or_else(|| Error::Invalid(format!("there is no slot {number}")))
}

pub(crate) fn version_of(version: &proto::Version) -> Version {
    Version {
        opened: version.opened,
        changes: version.changes,
    }
}

pub(crate) fn version_message(version: Version) -> proto::Version {
    proto::Version {
        opened: version.opened,
        changes: version.changes,
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_be_bytes(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_summaries_and_verdicts_come_back_as_they_were() {
        let held: Vec<_> = (0..5_u32)
            .map(|number| Held {
                digest: Digest::of(&number.to_be_bytes()),
                idle_seconds: number * 7,
                lease_seconds: u32::MAX - number,
                pass: 0,
            })
            .collect();
        assert_eq!(unpack_held(pack_held(&held).as_ref()).unwrap(), held);
        assert_eq!(unpack_held(pack_held(&[]).as_ref()).unwrap(), []);

        let version = Version {
            opened: 3,
            changes: 9,
        };
        let mut summaries = Summaries::empty(version);
        for blob in &held {
            summaries.slots[blob.digest.slot().index()].add(&blob.digest);
        }
        let all: SlotSet = Slot::all().collect();
        let (filled, each) = pack_summaries(&summaries, &all);
        assert_eq!((filled.len(), each.len()), (5 * 2, 5 * 12));
        let unpacked = unpack_summaries(version, &filled, &each).unwrap();
        assert_eq!(unpacked, summaries);
        assert!(unpack_summaries(version, &filled, &each[12..]).is_err());
        let none = pack_summaries(&summaries, &SlotSet::new());
        assert_eq!(none, (Bytes::new(), Bytes::new()));

        let verdicts = [
            OfferVerdict::Wants,
            OfferVerdict::Holds,
            OfferVerdict::Declines,
        ];
        assert_eq!(
            unpack_verdicts(&pack_verdicts(&verdicts)).unwrap(),
            verdicts
        );
        assert!(unpack_verdicts(&[3]).is_err());
        for idle in [vec![], vec![None, Some(3), Some(0), None], vec![Some(9)]] {
            assert_eq!(idle_of(&idle_message(&idle), idle.len()), idle);
        }
        let older = LackingResponse {
            lacking: vec![1],
            idle_seconds: vec![],
        };
        assert_eq!(idle_of(&older, 3), [Some(0), None, Some(0)]);
        assert!(slot_of(16_383).is_ok() && slot_of(16_384).is_err());
    }

    /// Retention pass numbers only take space if some blob has one.
    #[test]
    fn packed_lists_and_summaries_stay_as_they_are() {
        let digest = Digest {
            hash: [0xab; 32],
            size: 5,
            ..Digest::EMPTY
        };
        let blob = Held {
            digest,
            idle_seconds: 1,
            lease_seconds: 2,
            pass: 0,
        };
        let kept = Held { pass: 3, ..blob };
        let bytes = [
            &[1, 1, 0, 0, 0, 0][..],
            &[0xab; 32],
            &[0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 1, 0, 0, 0, 2],
        ]
        .concat();
        let packed = pack_held(&[blob]).unwrap();
        assert_eq!(
            (&packed.blobs[..], &packed.passes[..]),
            (&bytes[..], &[][..])
        );
        let both = pack_held(&[kept, blob]).unwrap();
        let passes = [0, 0, 0, 3, 0, 0, 0, 0];
        assert_eq!((both.blobs.len(), &both.passes[..]), (108, &passes[..]));
        assert_eq!(unpack_held(Some(&both)).unwrap(), [kept, blob]);

        let mut summary = Summary::default();
        summary.add(&digest);
        let sum = [0, 0, 0, 1, 0xf8, 0xfc, 0x37, 0xdf, 0xd7, 0xdf, 0xc7, 0xc2];
        assert_eq!(pack_each(&[summary])[..], sum);
    }

    #[test]
    fn lists_that_are_cut_or_of_unknown_keyspaces_are_refused() {
        let blob = Held {
            digest: Digest::of(b"blob"),
            idle_seconds: 0,
            lease_seconds: 0,
            pass: 1,
        };
        let whole = pack_held(&[blob; 2]).unwrap();
        let changed = |change: &dyn Fn(&mut proto::Held)| {
            let mut packed = whole.clone();
            change(&mut packed);
            unpack_held(Some(&packed)).unwrap_err()
        };
        for cut in [
            changed(&|held| drop(held.blobs.split_off(107))),
            changed(&|held| drop(held.passes.split_off(7))),
            changed(&|held| drop(held.passes.split_off(4))),
        ] {
            assert!(matches!(cut, Error::Invalid(_)), "{cut}");
        }
        let unknown = changed(&|held| {
            let mut blobs = held.blobs.to_vec();
            blobs[0] = 9;
            held.blobs = blobs.into();
        });
        assert!(matches!(unknown, Error::Unsupported(_)), "{unknown}");
    }

    #[test]
    fn sets_of_any_size_and_parts_of_slots_come_back_as_they_were() {
        for every in [1, 15, 16, 17, 5_000] {
            let slots = Slot::all().filter(|slot| slot.index() % every == every - 1);
            let slots: SlotSet = slots.collect();
            let packed = pack_slots(&slots);
            assert!(packed.len() <= SET_BYTES);
            assert_eq!(unpack_slots(&packed).unwrap(), slots);
        }
        for wrong in [&[0xff, 0xff][..], &[1], &[0; SET_BYTES + 2]] {
            assert!(unpack_slots(wrong).is_err());
        }
        let mut summary = Summary::default();
        summary.add(&Digest::of(b"blob"));
        let slot = Slot::from_index(7).unwrap();
        let mut queries = vec![SlotQuery {
            slot,
            parts: vec![summary; PARTS],
        }];
        let message = slot_queries_message(&queries);
        assert_eq!(slot_query_of(&message[0]).unwrap(), queries[0]);
        queries[0].parts.pop();
        assert!(slot_query_of(&slot_queries_message(&queries)[0]).is_err());
    }
}
