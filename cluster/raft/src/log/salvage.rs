//! Reads the intact part of a possibly damaged Raft log, without modifying it.

use std::{io, sync::Arc};

use weir_core::disk::{Disk, is_process_limit};
use weir_journal::{Journal, JournalError, dry_run::DryRun};

use super::{
    LogConfig,
    index::{Index, Source},
};
use crate::types::Entry;

/// The contents of a log up to its first damaged record.
pub(crate) struct ReadableLog {
    /// The readable entries, in index order and without gaps.
    pub(crate) entries: Vec<Arc<Entry>>,
    pub(crate) damage: Option<String>,
}

/// Reads the log up to its first damaged record. Fails on records of another version, and on errors
/// that do not indicate damage, such as missing permissions. Blocks.
pub(crate) fn read(disk: Arc<dyn Disk>) -> io::Result<ReadableLog> {
    let config = LogConfig::default().journal;
    let disk = Arc::new(DryRun(disk));
    let is_missing = disk.list(&config.dir)?.is_empty();
    let mut index = Index::new(usize::MAX);
    let opened = Journal::open(disk, config, &mut |position, kind, payload| {
        index.replay(position, kind, payload)
    });
    let is_media_error = |error: &io::Error| {
        error.kind() != io::ErrorKind::PermissionDenied && !is_process_limit(error)
    };
    let damage = match opened {
        Ok(_) => is_missing.then(|| "it is missing".to_owned()),
        Err(JournalError::Damaged { file, offset, what }) => {
            Some(format!("{} at offset {offset}: {what}", file.display()))
        }
        Err(JournalError::Io { file, source, .. }) if is_media_error(&source) => {
            Some(format!("{}: {source}", file.display()))
        }
        Err(error) => return Err(error.into()),
    };
    let sources = index.sources(.., usize::MAX).into_iter();
    let entries = sources.map_while(|source| match source {
        Source::Memory(entry) => Some(entry),
        Source::File(_) => None,
    });
    Ok(ReadableLog {
        entries: entries.collect(),
        damage,
    })
}
