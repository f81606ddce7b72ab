//! Hashes two messages in parallel with the SHA extensions. Each round instruction has to wait for
//! the previous one, and the other message's round runs during that wait.

use std::arch::x86_64::{
    __m128i, _mm_add_epi32, _mm_alignr_epi8, _mm_extract_epi32, _mm_set_epi32, _mm_set_epi64x,
    _mm_sha256msg1_epu32, _mm_sha256msg2_epu32, _mm_sha256rnds2_epu32, _mm_shuffle_epi8,
    _mm_shuffle_epi32,
};

use super::constants::K;
use crate::{Block, State};

/// The working variables, in the order that the instructions use.
#[derive(Clone, Copy)]
struct Variables {
    abef: __m128i,
    cdgh: __m128i,
}

/// The last sixteen words of the message schedule, the oldest first.
type Schedule = [__m128i; 4];

#[target_feature(enable = "sha,sse4.1")]
pub(super) fn compress(states: &mut [State; 2], [first, second]: [&[Block]; 2]) {
    let mut lanes = [pack(&states[0]), pack(&states[1])];
    for (first, second) in first.iter().zip(second) {
        let before = lanes;
        let mut words = [load(first), load(second)];
        macro_rules! rounds {
            ($($step:literal)+) => {$(
                four_rounds::<$step>(&mut lanes[0], &mut words[0]);
                four_rounds::<$step>(&mut lanes[1], &mut words[1]);
            )+};
        }
        rounds!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
        for (lane, before) in lanes.iter_mut().zip(before) {
            lane.abef = _mm_add_epi32(lane.abef, before.abef);
            lane.cdgh = _mm_add_epi32(lane.cdgh, before.cdgh);
        }
    }
    *states = [unpack(lanes[0]), unpack(lanes[1])];
}

#[inline]
#[target_feature(enable = "sha,sse4.1")]
fn four_rounds<const STEP: usize>(lane: &mut Variables, words: &mut Schedule) {
    let [mut next, second, third, newest] = *words;
    if STEP >= 4 {
        let seventh_last = _mm_alignr_epi8::<4>(newest, third);
        let partial = _mm_add_epi32(_mm_sha256msg1_epu32(next, second), seventh_last);
        next = _mm_sha256msg2_epu32(partial, newest);
    }
    *words = [second, third, newest, next];
    let k = &K[4 * STEP..];
    let sums = _mm_add_epi32(next, vector([k[3], k[2], k[1], k[0]]));
    lane.cdgh = _mm_sha256rnds2_epu32(lane.cdgh, lane.abef, sums);
    lane.abef = _mm_sha256rnds2_epu32(lane.abef, lane.cdgh, _mm_shuffle_epi32::<0x0e>(sums));
}

#[inline]
#[target_feature(enable = "sha,sse4.1")]
fn load(block: &Block) -> Schedule {
    let big_endian = _mm_set_epi64x(0x0c0d_0e0f_0809_0a0b, 0x0405_0607_0001_0203);
    let half = |at: usize| i64::from_le_bytes(block.as_chunks().0[at]);
    let words = |at| _mm_shuffle_epi8(_mm_set_epi64x(half(at + 1), half(at)), big_endian);
    [words(0), words(2), words(4), words(6)]
}

/// Builds a vector from four words, most significant first.
#[inline]
#[target_feature(enable = "sha,sse4.1")]
fn vector([a, b, c, d]: [u32; 4]) -> __m128i {
    _mm_set_epi32(a as i32, b as i32, c as i32, d as i32)
}

#[inline]
#[target_feature(enable = "sha,sse4.1")]
fn pack(&[a, b, c, d, e, f, g, h]: &State) -> Variables {
    let abef = vector([a, b, e, f]);
    let cdgh = vector([c, d, g, h]);
    Variables { abef, cdgh }
}

#[inline]
#[target_feature(enable = "sha,sse4.1")]
fn unpack(Variables { abef, cdgh }: Variables) -> State {
    let words = |vector| {
        [
            _mm_extract_epi32::<3>(vector) as u32,
            _mm_extract_epi32::<2>(vector) as u32,
            _mm_extract_epi32::<1>(vector) as u32,
            _mm_extract_epi32::<0>(vector) as u32,
        ]
    };
    let [a, b, e, f] = words(abef);
    let [c, d, g, h] = words(cdgh);
    [a, b, c, d, e, f, g, h]
}
