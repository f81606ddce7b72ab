//! The backup format, used by `weir backup` and in the archive's bucket.
//!
//! ```text
//!   head       settings, rules, nodes, and the keys that the cluster trusts
//!   release    once, before the first ref that it pins          (version 2)
//!   ref        in version 2 with the positions of its releases
//!   block, history, discarded                                   (version 2)
//!   removed    lines of the base that no longer apply           (version 3)
//!   end        the number of refs, a checksum, and a signature
//! ```
//!
//! Each line is a JSON document, and the whole may be compressed with zstd.

mod file;
mod increment;
mod records;
mod releases;
mod seal;
mod verified;
mod writer;

pub use self::{
    file::Summary,
    records::{BackupNode, BackupPurge, BackupRef, Head, SavedRecord},
    releases::{Positions, ReleaseTable, SavedRef},
    seal::Seal,
    verified::Verified,
    writer::Writer,
};
pub(crate) use self::{
    file::scan,
    increment::{LineId, LineIndex, LineSelector, Overlay},
    seal::generate_key,
};

/// Current version of the backup format. Increase it whenever an older program could misread a
/// backup.
pub const VERSION: u32 = 2;

/// The first format version, which has no releases, history or signature.
const INLINE_PINS_VERSION: u32 = 1;

/// Format version of an increment, which an older program would mistake for a whole backup.
const INCREMENT_VERSION: u32 = 3;
