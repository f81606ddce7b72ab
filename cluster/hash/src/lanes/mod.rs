//! Kernels that hash blocks of several messages in parallel.
//!
//! The kernels are safe Rust: they read slices and use no pointers. Only calling one is unsafe,
//! because the processor must support its instructions. A value of [`ShaNi`] or [`Avx2`] proves
//! that it does.

#![cfg_attr(
    target_arch = "x86_64",
    expect(
        unsafe_code,
        reason = "calls after run-time detection: docs/design/build.md#hashing"
    )
)]

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod constants;
#[cfg(target_arch = "x86_64")]
mod sha_ni;

use crate::{Block, State};

/// A kernel that hashes `N` messages in parallel, one in each lane.
pub(crate) trait Lanes<const N: usize>: Copy {
    /// The factor by which one lane is slower than the code for a single message.
    const SLOWDOWN: usize;

    /// Hashes the first `count` blocks of each lane into that lane's state.
    fn compress(self, states: &mut [State; N], blocks: [&[Block]; N], count: usize);
}

macro_rules! kernel {
    ($name:ident, $module:ident, $lanes:literal, $slowdown:literal, $($feature:tt),+) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) struct $name(Detected);

        impl $name {
            pub(crate) fn detect() -> Option<Self> {
                #[cfg(target_arch = "x86_64")]
                if $(is_x86_feature_detected!($feature))&&+ {
                    return Some(Self(()));
                }
                None
            }
        }

        impl Lanes<$lanes> for $name {
            const SLOWDOWN: usize = $slowdown;

            #[cfg(target_arch = "x86_64")]
            fn compress(self, states: &mut [State; $lanes], blocks: [&[Block]; $lanes], count: usize) {
                // SAFETY: only `detect` makes a `Self`, and it has found the kernel's features.
                unsafe { $module::compress(states, blocks.map(|lane| &lane[..count])) }
            }

            #[cfg(not(target_arch = "x86_64"))]
            fn compress(self, _: &mut [State; $lanes], _: [&[Block]; $lanes], _: usize) {
                match self.0 {}
            }
        }
    };
}

#[cfg(target_arch = "x86_64")]
type Detected = ();
#[cfg(not(target_arch = "x86_64"))]
type Detected = std::convert::Infallible;

kernel!(ShaNi, sha_ni, 2, 1, "sha", "sse4.1");
kernel!(Avx2, avx2, 8, 3, "avx2");
