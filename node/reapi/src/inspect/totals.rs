//! Sizes of whole trees. Each distinct directory is read once, however often it occurs: a few
//! kilobytes can describe a tree that no walk would ever finish.

use std::collections::{HashMap, HashSet};

use weir_core::Digest;

use super::{Error, Node, Source, check_size, directory, next_batch};

/// Most subdirectories that the distinct directories of one count may list.
const MAX_SUBDIRECTORIES: usize = 200_000;

/// What is in a directory and below it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Totals {
    pub files: u64,
    pub bytes: u64,
    /// Files, directories and symlinks.
    pub(crate) entries: u64,
    /// Most bytes of directories that a [`Walk`](super::Walk) holds at once.
    pub(crate) walk_bytes: u64,
}

/// The totals of the roots and of all directories below them.
pub async fn count(
    source: &dyn Source,
    roots: &[Digest],
) -> Result<HashMap<Digest, Totals>, Error> {
    let mut seen: HashSet<_> = roots.iter().copied().collect();
    let mut queue = Vec::from_iter(seen.iter().copied());
    let (mut done, mut listed, mut read) = (0, 0, HashMap::new());
    while done < queue.len() {
        let batch = next_batch(&queue[done..]).to_vec();
        done += batch.len();
        check_size(batch[0], "directory", directory::MAX_BYTES)?;
        let (contents, size) = (
            source.read(&batch).await?,
            batch.iter().map(|it| it.size).sum(),
        );
        let summaries = batch
            .into_iter()
            .zip(contents)
            .map(|(blob, bytes)| Ok((blob, summarize(blob, directory::decode(blob, bytes)?))));
        let summaries: Vec<_> = directory::compute(size, || summaries.collect()).await?;
        for (blob, (own, children)) in summaries {
            listed += children.len();
            if listed > MAX_SUBDIRECTORIES {
                return Err(Error::Unreadable(format!(
                    "the tree has more than {MAX_SUBDIRECTORIES} directories"
                )));
            }
            queue.extend(children.iter().filter(|child| seen.insert(**child)));
            read.insert(blob, (own, children));
        }
    }
    Ok(add_up(queue, &read))
}

/// The totals of a directory without those of its subdirectories, and these.
fn summarize(blob: Digest, entries: Vec<directory::Entry>) -> (Totals, Vec<Digest>) {
    let mut own = Totals {
        entries: entries.len() as u64,
        walk_bytes: blob.size,
        ..Totals::default()
    };
    let mut children = Vec::new();
    for entry in entries {
        match entry.node {
            Node::File { digest, .. } => {
                own.files += 1;
                own.bytes = own.bytes.saturating_add(digest.size);
            }
            Node::Directory(child) => children.push(child),
            Node::Symlink(_) => {}
        }
    }
    (own, children)
}

/// Without recursion, since a tree may be as deep as it has directories.
fn add_up(
    mut stack: Vec<Digest>,
    read: &HashMap<Digest, (Totals, Vec<Digest>)>,
) -> HashMap<Digest, Totals> {
    let mut totals = HashMap::<Digest, Totals>::with_capacity(read.len());
    while let Some(&directory) = stack.last() {
        if totals.contains_key(&directory) {
            stack.pop();
            continue;
        }
        let (mut sum, children) = (read[&directory].0, &read[&directory].1);
        let waiting = stack.len();
        stack.extend(children.iter().filter(|it| !totals.contains_key(it)));
        if stack.len() > waiting {
            continue;
        }
        for child in children.iter().map(|child| totals[child]) {
            sum.files = sum.files.saturating_add(child.files);
            sum.bytes = sum.bytes.saturating_add(child.bytes);
            sum.entries = sum.entries.saturating_add(child.entries);
            sum.walk_bytes = sum.walk_bytes.max(directory.size + child.walk_bytes);
        }
        totals.insert(directory, sum);
    }
    totals
}
