//! The backup format, of `weir backup` and of the archive's bucket.
//!
//! A JSON document a line: [`Head`], a [`BackupRef`] for each ref, and a last line with their
//! number and checksum. The whole may be compressed with zstd.

mod file;
mod records;

pub(crate) use self::file::scan;
pub use self::{
    file::{Verified, Writer},
    records::{BackupNode, BackupPurge, BackupRef, Head},
};

/// Raised when an older program could read a backup wrongly.
pub const VERSION: u32 = 1;
