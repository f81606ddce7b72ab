//! The checks of clients' histories.

mod available;
mod blobs;
mod degraded;
mod linear;
mod placement;
mod unreliable;
