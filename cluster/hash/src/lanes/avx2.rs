//! Hashes eight messages in parallel with AVX2. This is the algorithm of FIPS 180-4, section 6.2.2,
//! with each word replaced by a vector that has one element per message.

use std::arch::x86_64::{
    __m256i, _mm256_add_epi32 as add, _mm256_and_si256 as and, _mm256_extract_epi32,
    _mm256_or_si256 as or, _mm256_permute2x128_si256, _mm256_set1_epi32, _mm256_setr_epi32,
    _mm256_setr_epi64x, _mm256_shuffle_epi8, _mm256_slli_epi32, _mm256_srli_epi32,
    _mm256_unpackhi_epi32, _mm256_unpackhi_epi64, _mm256_unpacklo_epi32, _mm256_unpacklo_epi64,
    _mm256_xor_si256 as xor,
};

use super::constants::K;
use crate::{Block, State};

type Vectors = [__m256i; 8];

macro_rules! rotate {
    ($x:expr, $bits:literal) => {
        or(
            _mm256_srli_epi32::<$bits>($x),
            _mm256_slli_epi32::<{ 32 - $bits }>($x),
        )
    };
}

/// Builds an array by evaluating an expression for each lane. Unlike `map`, it is always inlined.
macro_rules! each_lane {
    ($lane:ident => $value:expr) => {
        each_lane!($lane => $value; 0 1 2 3 4 5 6 7)
    };
    ($lane:ident => $value:expr; $($number:literal)+) => {
        [$({ const $lane: usize = $number; $value }),+]
    };
}

/// Hashes the blocks of each lane into its state. All lanes must have the same number of blocks.
#[target_feature(enable = "avx2")]
pub(super) fn compress(states: &mut [State; 8], blocks: [&[Block]; 8]) {
    let mut state = transpose(each_lane!(LANE => vector(states[LANE])));
    for number in 0..blocks[0].len() {
        let block = each_lane!(LANE => &blocks[LANE][number]);
        let mut schedule = [state[0]; 64];
        schedule[..8].copy_from_slice(&transpose(each_lane!(LANE => load(block[LANE], 0))));
        schedule[8..16].copy_from_slice(&transpose(each_lane!(LANE => load(block[LANE], 1))));
        let mut variables = state;
        for first in (0..64).step_by(8) {
            // Unrolled, so that rotating the working variables costs nothing.
            each_lane!(STEP => round(&mut variables, &mut schedule, first + STEP));
        }
        state = each_lane!(WORD => add(state[WORD], variables[WORD]));
    }
    let state = transpose(state);
    *states = each_lane!(LANE => words(state[LANE]));
}

#[inline]
#[target_feature(enable = "avx2")]
fn round(variables: &mut Vectors, w: &mut [__m256i; 64], t: usize) {
    if t < 48 {
        let x = w[t + 1];
        let y = w[t + 14];
        let s0 = xor(
            xor(rotate!(x, 7), rotate!(x, 18)),
            _mm256_srli_epi32::<3>(x),
        );
        let s1 = xor(
            xor(rotate!(y, 17), rotate!(y, 19)),
            _mm256_srli_epi32::<10>(y),
        );
        w[t + 16] = add(add(w[t], s0), add(w[t + 9], s1));
    }
    let [a, b, c, d, e, f, g, h] = *variables;
    let sum1 = xor(xor(rotate!(e, 6), rotate!(e, 11)), rotate!(e, 25));
    let sum0 = xor(xor(rotate!(a, 2), rotate!(a, 13)), rotate!(a, 22));
    let choice = xor(and(xor(f, g), e), g);
    let majority = xor(and(xor(a, b), xor(b, c)), b);
    let input = add(w[t], _mm256_set1_epi32(K[t] as i32));
    let t1 = add(add(h, input), add(sum1, choice));
    *variables = [add(t1, add(sum0, majority)), a, b, c, add(d, t1), e, f, g];
}

/// Loads the eight big-endian words in one half of a block.
#[inline]
#[target_feature(enable = "avx2")]
fn load(block: &Block, half: usize) -> __m256i {
    let low = 0x0405_0607_0001_0203;
    let high = 0x0c0d_0e0f_0809_0a0b;
    let part = |at: usize| i64::from_le_bytes(block.as_chunks().0[4 * half + at]);
    let bytes = _mm256_setr_epi64x(part(0), part(1), part(2), part(3));
    _mm256_shuffle_epi8(bytes, _mm256_setr_epi64x(low, high, low, high))
}

/// Transposes an 8 by 8 matrix of words.
#[inline]
#[target_feature(enable = "avx2")]
fn transpose([r0, r1, r2, r3, r4, r5, r6, r7]: Vectors) -> Vectors {
    let words = |x, y| (_mm256_unpacklo_epi32(x, y), _mm256_unpackhi_epi32(x, y));
    let pairs = |x, y| (_mm256_unpacklo_epi64(x, y), _mm256_unpackhi_epi64(x, y));
    let halves = |x, y| {
        let low = _mm256_permute2x128_si256::<0x20>(x, y);
        (low, _mm256_permute2x128_si256::<0x31>(x, y))
    };
    let (w0, w1) = words(r0, r1);
    let (w2, w3) = words(r2, r3);
    let (w4, w5) = words(r4, r5);
    let (w6, w7) = words(r6, r7);
    let (p0, p1) = pairs(w0, w2);
    let (p2, p3) = pairs(w1, w3);
    let (p4, p5) = pairs(w4, w6);
    let (p6, p7) = pairs(w5, w7);
    let (c0, c4) = halves(p0, p4);
    let (c1, c5) = halves(p1, p5);
    let (c2, c6) = halves(p2, p6);
    let (c3, c7) = halves(p3, p7);
    [c0, c1, c2, c3, c4, c5, c6, c7]
}

#[inline]
#[target_feature(enable = "avx2")]
fn vector(words: State) -> __m256i {
    let [a, b, c, d, e, f, g, h] = words.map(u32::cast_signed);
    _mm256_setr_epi32(a, b, c, d, e, f, g, h)
}

#[inline]
#[target_feature(enable = "avx2")]
fn words(vector: __m256i) -> State {
    each_lane!(WORD => _mm256_extract_epi32::<{ WORD as i32 }>(vector).cast_unsigned())
}
