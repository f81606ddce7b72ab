//! Random numbers for everything outside the policy code, which takes a seeded
//! generator as a parameter.
//!
//! In a simulation (see `weir_raft::simulation`), everything on the thread shares one seeded
//! generator, so that a run depends only on its seed.

#![expect(clippy::disallowed_methods, reason = "this is the one implementation")]

use std::convert::Infallible;

use rand::{
    Rng, RngExt, TryRng,
    distr::{Distribution, StandardUniform},
};

/// Random number generator of this thread. Not for secrets.
pub struct ThreadEntropy;

/// Returns the random number generator of this thread.
pub fn rng() -> ThreadEntropy {
    ThreadEntropy
}

/// Returns a uniformly distributed random value.
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    rng().random()
}

fn draw<T>(from: impl FnOnce(&mut dyn Rng) -> T) -> T {
    #[cfg(feature = "testing")]
    if simulated::is_on() {
        return simulated::draw(from);
    }
    from(&mut rand::rng())
}

impl TryRng for ThreadEntropy {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(draw(|rng| rng.next_u32()))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(draw(|rng| rng.next_u64()))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        draw(|rng| rng.fill_bytes(bytes));
        Ok(())
    }
}

/// Seeded generator of a simulated thread.
#[cfg(feature = "testing")]
pub mod simulated {
    use std::cell::RefCell;

    use rand::{Rng, SeedableRng, rngs::StdRng};

    thread_local! {
        static GENERATOR: RefCell<Option<StdRng>> = const { RefCell::new(None) };
    }

    /// Seeds every random number that this thread draws from now on.
    pub fn begin(seed: u64) {
        GENERATOR.set(Some(StdRng::seed_from_u64(seed)));
    }

    /// Ends the simulation on this thread, which then uses unseeded random numbers again.
    pub fn end() {
        GENERATOR.set(None);
    }

    /// Returns `true` if this thread is running a simulation.
    pub fn is_on() -> bool {
        GENERATOR.with_borrow(Option::is_some)
    }

    pub(super) fn draw<T>(from: impl FnOnce(&mut dyn Rng) -> T) -> T {
        GENERATOR.with_borrow_mut(|generator| {
            from(generator.as_mut().expect("only called where it is enabled"))
        })
    }
}
