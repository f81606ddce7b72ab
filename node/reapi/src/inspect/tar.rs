//! Streams a directory tree in the tar format.
//!
//! All paths are relative and none passes through a symlink, because [`Walk`] returns only
//! validated names. Symlink targets are preserved, and are often absolute in operating system
//! images.

use std::{collections::VecDeque, io, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tar::{Builder, EntryType, Header};
use weir_core::Digest;

use super::{BATCH_BLOBS, BATCH_BYTES, Content, Entry, Error, Node, Source, Walk, totals::Totals};

/// Maximum number of files, directories and symlinks in one tar archive.
const MAX_ENTRIES: u64 = 10_000_000;
const MAX_WALK_BYTES: u64 = 64 << 20;

/// Maximum size of a file that is read as part of a batch. Larger files are streamed.
const SMALL_FILE_BYTES: u64 = 256 << 10;

const BLOCK_BYTES: u64 = 512;

/// The modification time that BuildStream gives to all files, in Unix seconds.
const MODIFIED_AT: u64 = 1_321_009_871;

/// Checks that a tree is within the limits for a tar archive, and returns the maximum memory that
/// streaming it takes.
pub fn check(totals: Totals) -> Result<u64, Error> {
    if totals.entries > MAX_ENTRIES || totals.walk_bytes > MAX_WALK_BYTES {
        return Err(Error::Unreadable(format!(
            "the tree has more than {MAX_ENTRIES} entries, or nested directories of more than \
             {MAX_WALK_BYTES} bytes; download its directories one by one"
        )));
    }
    Ok(3 * BATCH_BYTES + 3 * totals.walk_bytes)
}

/// Streams the tar archive of a directory that has passed [`check`]. After an error the archive is
/// incomplete.
pub fn stream(source: Arc<dyn Source>, root: Digest) -> Content {
    let writer = Writer {
        source,
        walk: Walk::new(root),
        pieces: VecDeque::new(),
        is_complete: false,
    };
    let pieces = stream::try_unfold(writer, |mut writer| async move {
        Ok(writer.next().await?.map(|bytes| (bytes, writer)))
    });
    pieces.boxed()
}

struct Writer {
    source: Arc<dyn Source>,
    walk: Walk,
    pieces: VecDeque<Piece>,
    is_complete: bool,
}

enum Piece {
    Bytes(Bytes),
    File(Content),
}

impl Writer {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            match self.pieces.pop_front() {
                Some(Piece::Bytes(bytes)) => return Ok(Some(bytes)),
                Some(Piece::File(mut file)) => {
                    if let Some(bytes) = file.try_next().await? {
                        self.pieces.push_front(Piece::File(file));
                        return Ok(Some(bytes));
                    }
                }
                None if self.is_complete => return Ok(None),
                None => self.write_batch().await?,
            }
        }
    }

    /// Queues the next entries of the archive: as many as fit into one batch, ending early at a
    /// large file.
    async fn write_batch(&mut self) -> Result<(), Error> {
        let mut entries = Vec::new();
        let mut small = Vec::new();
        let mut large = None;
        let mut bytes = 0;
        while large.is_none()
            && entries.len() < BATCH_BLOBS
            && bytes + SMALL_FILE_BYTES <= BATCH_BYTES
        {
            let Some(entry) = self.walk.next(&*self.source).await? else {
                self.is_complete = true;
                break;
            };
            bytes += entry.name.len() as u64;
            match &entry.node {
                Node::File { digest, .. } if digest.size > SMALL_FILE_BYTES => {
                    large = Some(*digest)
                }
                Node::File { digest, .. } => {
                    bytes += digest.size;
                    small.push(*digest);
                }
                Node::Symlink(target) => bytes += target.len() as u64,
                Node::Directory(_) => {}
            }
            entries.push(entry);
        }
        let mut contents = self.source.read(&small).await?.into_iter();
        let mut archive = Builder::new(Vec::new());
        for entry in &entries {
            let is_file = matches!(entry.node, Node::File { .. });
            // A large file is always the last entry, and only its header is written here.
            let content = is_file.then(|| contents.next()).flatten();
            append(&mut archive, entry, &content.unwrap_or_default()).map_err(|error| {
                Error::Unreadable(format!("cannot archive {:?}: {error}", entry.name))
            })?;
        }
        if self.is_complete {
            archive.get_mut().extend([0; 2 * BLOCK_BYTES as usize]);
        }
        let written = std::mem::take(archive.get_mut());
        self.pieces.push_back(Piece::Bytes(written.into()));
        if let Some(file) = large {
            let padding = vec![0; (file.size.wrapping_neg() % BLOCK_BYTES) as usize];
            let file = Piece::File(self.source.open(file).await?);
            self.pieces.extend([file, Piece::Bytes(padding.into())]);
        }
        Ok(())
    }
}

fn append(archive: &mut Builder<Vec<u8>>, entry: &Entry, content: &[u8]) -> io::Result<()> {
    let (kind, mode, size) = match entry.node {
        Node::File { digest, executable } => {
            let mode = if executable { 0o755 } else { 0o644 };
            (EntryType::Regular, mode, digest.size)
        }
        Node::Directory(_) => (EntryType::Directory, 0o755, 0),
        Node::Symlink(_) => (EntryType::Symlink, 0o777, 0),
    };
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size);
    header.set_mtime(MODIFIED_AT);
    header.set_uid(0);
    header.set_gid(0);
    match &entry.node {
        // Only `set_link_name_literal` stores a short target without normalizing it.
        Node::Symlink(target) if header.set_link_name_literal(target).is_err() => {
            archive.append_link(&mut header, &entry.name, target)
        }
        _ => archive.append_data(&mut header, &entry.name, content),
    }
}
