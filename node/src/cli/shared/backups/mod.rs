//! Opens a backup for a restore, and describes its contents.

pub(crate) mod bases;
pub(crate) mod source;

use weir_archive::backup_format::Head;
use weir_core::{
    clock::unix_now,
    types::units::display::{duration_text, time_text},
};
use weir_metadata::refs::RefCounts;

/// The file name that stands for standard input or standard output.
pub(crate) const STDIO_NAME: &str = "-";

/// Returns the warning for a cluster that knows nothing about its predecessor except this backup.
pub(crate) fn unknown_history(head: &Head) -> String {
    let time = match head.taken_at {
        0 => String::new(),
        at => format!(" ({})", time_text(at)),
    };
    format!(
        "Weir cannot know of purges and revocations that the old cluster made after the \
         backup{time}. They are not in force here: repeat them."
    )
}

/// Describes the changes that may be missing from a state that no majority has confirmed. The state
/// is at least as recent as its newest push.
pub(crate) fn age_text(counts: &RefCounts) -> String {
    match counts.newest_push {
        0 => "any change that did not reach this node; it has no refs".to_owned(),
        at => format!(
            "changes after its newest push, at {} ({} ago)",
            time_text(at),
            duration_text(unix_now().saturating_sub(at))
        ),
    }
}
