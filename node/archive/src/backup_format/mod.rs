//! The backup format, used by `weir backup` and in the archive's bucket.
//!
//! ```text
//!   head       settings, rules, nodes, and the keys that the cluster trusts
//!   release    once, before the first ref that it pins          (version 2)
//!   ref        in version 2 with the positions of its releases
//!   block, history, discarded                                   (version 2)
//!   end        the number of refs, a checksum, and a signature
//! ```
//!
//! Each line is a JSON document, and the whole may be compressed with zstd.

mod file;
mod records;
mod releases;
mod seal;
mod writer;

pub(crate) use self::{file::scan, seal::generate_key};
pub use self::{
    file::{Summary, Verified},
    records::{BackupNode, BackupPurge, BackupRef, Head, SavedRecord},
    releases::{Positions, ReleaseTable, SavedRef},
    seal::Seal,
    writer::Writer,
};

/// Current version of the backup format. Increase it whenever an older program could misread a
/// backup.
pub const VERSION: u32 = 2;

/// Format version that a cluster writes until it is finalized to a cluster version with releases.
pub const INLINE_PINS_VERSION: u32 = 1;
