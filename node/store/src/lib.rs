//! Local blob store: segments for small blobs, files for large ones, an index in
//! memory.
//!
//! ```text
//!  put_batch, small uploads ─▶ queue ─▶ appender ─▶ segments/   one write and
//!                                          │                    one sync for all
//!                                          ▼                    that wait
//!  find_missing ─────────────────────▶ index (memory)
//!                                          ▲
//!  large uploads ─▶ tmp/ ─▶ sync ─▶ rename ─▶ files/   a file each
//! ```
//!
//! Guarantees:
//!
//! - a blob is in the index only when it is durable (as configured), and a put is acknowledged only
//!   after that;
//! - bytes are checked against checksums each time they are read;
//! - a leased blob is never evicted, and a crash loses no lease that was granted; when nothing else
//!   can be evicted, writes are rejected with `Error::Exhausted`;
//! - the first write or sync that fails fences the volume: later writes fail with `Error::Fenced`,
//!   but reads continue;
//! - while the disk hangs, writes fail in the same way instead of waiting (see `stall`);
//! - a purged blob is neither served nor stored, even if it is leased (see `purge`);
//! - compression changes neither the bytes that are read nor a blob's last use, lease or retention
//!   mark (see `compressor`);
//! - the index can be rebuilt from the files alone;
//! - a start logs what it discards, and the store remembers every possible loss until its user has
//!   checked what that affects (see `quarantine`);
//! - all replicas are verified once per scrub interval, if one is set (see `scrub`);
//! - all I/O happens in the directory that was opened, and the volume is fenced if its path comes
//!   to refer to another directory.
//!
//! `layout` defines the bytes on disk. `index`, `leases` and `checkpoint` track the blobs, `read`
//! and `write` move them, `eviction` frees space, and `maintenance`, `compressor` and `scrub` run
//! in the background. Each part holds the parts below it that it uses; `local_store` connects them.
//!
//! Not guaranteed: that two processes can open the same directory.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod absent;
mod admission;
mod blocking;
mod capacity;
mod checkpoint;
mod clean_stop;
mod clock;
mod compressor;
mod compressor_control;
mod config;
mod error;
mod eviction;
mod files;
mod format_guard;
pub mod fsck;
mod headroom;
mod index;
mod layout;
mod lease_state;
mod leases;
mod local_store;
mod maintenance;
mod maintenance_queue;
mod new_segment;
mod output;
mod purge;
mod purged;
mod quarantine;
mod read;
mod recovery;
mod reset_marks;
mod rewind;
mod scrub;
mod segments;
mod stall;
mod statistics;
#[cfg(test)]
mod tests;
mod uptime;
mod volume;
mod write;

pub use self::{
    capacity::Capacity,
    config::{Durability, StoreConfig},
    error::{OpenError, UnknownFormat},
    headroom::INDEX_BYTES_PER_BLOB,
    local_store::{CompressionStats, LocalStore},
    reset_marks::reset_retention_marks,
};
