//! Seeded faults while a cluster mirrors an upstream, and while it archives to a bucket.
//!
//! `WEIR_SEED` repeats the artifacts and faults of a run, but not their timing. `WEIR_MINUTES` sets
//! its length. A run continues beyond that until every kind of fault has hit work in progress, and
//! fails if one never does.

mod archive;
mod artifact;
mod mirror;
mod schedule;
