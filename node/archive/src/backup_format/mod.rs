//! The backup format, of `weir backup` and of the archive's bucket.
//!
//! A JSON document a line: [`Head`], a [`BackupRef`] for each ref, and a last line with their
//! number and checksum. The whole may be compressed with zstd.

mod file;
mod records;

pub use self::file::Verified;
pub use self::file::Writer;
pub(crate) use self::file::scan;
pub use self::records::BackupNode;
pub use self::records::BackupPurge;
pub use self::records::BackupRef;
pub use self::records::Head;

/// Raised when an older program could read a backup wrongly.
pub const VERSION: u32 = 1;
