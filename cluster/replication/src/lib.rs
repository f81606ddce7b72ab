//! Stores blobs across several nodes. The modules, from the bottom up:
//!
//! - [`peer`] calls other nodes, and serves their calls from the local store;
//! - [`gateway`] sends a client's reads and writes to the owners of each blob;
//! - [`chunking`] stores large blobs as chunks, and [`action_cache`] stores versioned records;
//! - [`repair`] moves copies to their owners, and [`retention`] decides which are retained.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod action_cache;
pub mod chunking;
pub mod gateway;
pub mod peer;
pub mod repair;
pub mod retention;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
