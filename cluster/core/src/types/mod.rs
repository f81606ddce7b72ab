//! Basic types that everything else uses: digests, keys, identifiers, sets of slots,
//! errors, patterns, units and printable text.

pub mod blob_hash;
pub mod census;
pub mod cluster_version;
pub mod digest;
pub mod error;
pub mod glob;
pub mod hasher;
pub mod ids;
pub mod instance_name;
pub mod key;
pub mod printable;
pub(crate) mod slot_set;
pub mod units;
