//! Random numbers for everything outside the policy code, which takes a seeded
//! generator as a parameter.
//!
//! A simulated thread (see `weir_cluster::simulation`) has one seeded generator for all that
//! runs on it, so that a run depends on its seed alone.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use rand::{
    Rng, RngCore,
    distr::{Distribution, StandardUniform},
};

/// Random number generator of this thread. Not for secrets.
pub struct ThreadEntropy;

/// The random number generator of this thread.
pub fn rng() -> ThreadEntropy {
    ThreadEntropy
}

/// A uniformly distributed random value.
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    rng().random()
}

fn draw<T>(from: impl FnOnce(&mut dyn RngCore) -> T) -> T {
    #[cfg(feature = "testing")]
    if simulated::is_on() {
        return simulated::draw(from);
    }
    from(&mut rand::rng())
}

impl RngCore for ThreadEntropy {
    fn next_u32(&mut self) -> u32 {
        draw(|rng| rng.next_u32())
    }

    fn next_u64(&mut self) -> u64 {
        draw(|rng| rng.next_u64())
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        draw(|rng| rng.fill_bytes(bytes));
    }
}

/// Seeded generator of a simulated thread.
#[cfg(feature = "testing")]
pub mod simulated {
    use std::cell::RefCell;

    use rand::{RngCore, SeedableRng, rngs::StdRng};

    thread_local! {
        static GENERATOR: RefCell<Option<StdRng>> = const { RefCell::new(None) };
    }

    /// Seeds every random number that this thread draws from now on.
    pub fn begin(seed: u64) {
        GENERATOR.set(Some(StdRng::seed_from_u64(seed)));
    }

    /// Makes this thread an ordinary one again.
    pub fn end() {
        GENERATOR.set(None);
    }

    /// `true` on a thread that is simulated.
    pub(crate) fn is_on() -> bool {
        GENERATOR.with_borrow(Option::is_some)
    }

    pub(super) fn draw<T>(from: impl FnOnce(&mut dyn RngCore) -> T) -> T {
        GENERATOR.with_borrow_mut(|generator| {
            from(generator.as_mut().expect("only called where it is enabled"))
        })
    }
}
