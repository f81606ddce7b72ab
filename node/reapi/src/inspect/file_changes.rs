//! Lists the differences between two trees in path order. Directories that are identical in both
//! are not read.

use std::collections::{BTreeMap, HashSet};

use weir_core::{Digest, types::units::display::bytes_text};

use super::{
    Error, Node, Source,
    directory::{check_path, join},
    read_directory,
};

/// Memory limit for changes that have been found but not yet returned. It fits about 700,000.
const MAX_UNVISITED_BYTES: usize = 128 << 20;

/// A path that differs between two trees. A directory that exists in only one tree is a single
/// change, without its contents.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileChange {
    pub path: String,
    pub(crate) old: Option<Node>,
    pub(crate) new: Option<Node>,
}

pub struct FileChanges {
    /// A stack of pending changes, with the next one on top.
    unvisited: Vec<FileChange>,
    after: String,
}

impl FileChange {
    pub fn kind(&self) -> &'static str {
        match (&self.old, &self.new) {
            (None, _) => "added",
            (_, None) => "removed",
            _ => "changed",
        }
    }

    /// Describes the old and new node, for example `1.0 KiB → 1.2 KiB, executable`.
    pub fn summary(&self) -> String {
        let describe = |node: &Node| match node {
            Node::File { digest, executable } => {
                bytes_text(digest.size) + if *executable { ", executable" } else { "" }
            }
            Node::Directory(_) => "directory".into(),
            Node::Symlink(target) => format!("link to {target}"),
        };
        let mut sides: Vec<_> = self.old.iter().chain(&self.new).map(describe).collect();
        sides.dedup();
        sides.join(" → ")
    }
}

impl FileChanges {
    /// Creates an iterator that starts after the path `after`, or at the beginning if that is
    /// empty. A missing tree counts as empty.
    pub fn new(old: Option<Digest>, new: Option<Digest>, after: &str) -> Self {
        let root = |tree: Option<Digest>| Some(Node::Directory(tree.unwrap_or(Digest::EMPTY)));
        let roots = FileChange {
            path: String::new(),
            old: root(old),
            new: root(new),
        };
        Self {
            unvisited: vec![roots],
            after: after.to_owned(),
        }
    }

    pub async fn next(&mut self, source: &dyn Source) -> Result<Option<FileChange>, Error> {
        // A pair of directories that was opened in this call has had no change. Without this set, a
        // few that repeat each other would keep the search busy for years.
        let mut opened = HashSet::new();
        while let Some(change) = self.unvisited.pop() {
            let is_ahead = change.path.split('/').gt(self.after.split('/'));
            let leads_to_start =
                || change.path.is_empty() || self.after.starts_with(&format!("{}/", change.path));
            match (&change.old, &change.new) {
                (old, new) if old == new => {}
                (Some(Node::Directory(old)), Some(Node::Directory(new)))
                    if is_ahead || leads_to_start() =>
                {
                    if !is_ahead || opened.insert([*old, *new]) {
                        self.open(source, &change.path, [*old, *new]).await?;
                    }
                }
                _ if is_ahead => return Ok(Some(change)),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Returns up to `limit` further changes.
    pub async fn take(
        &mut self,
        source: &dyn Source,
        limit: usize,
    ) -> Result<Vec<FileChange>, Error> {
        let mut changes = Vec::new();
        while changes.len() < limit
            && let Some(change) = self.next(source).await?
        {
            changes.push(change);
        }
        Ok(changes)
    }

    async fn open(
        &mut self,
        source: &dyn Source,
        path: &str,
        sides: [Digest; 2],
    ) -> Result<(), Error> {
        check_path(path)?;
        let mut names = BTreeMap::<String, [Option<Node>; 2]>::new();
        for (side, directory) in sides.into_iter().enumerate() {
            for entry in read_directory(source, directory).await? {
                names.entry(entry.name).or_default()[side] = Some(entry.node);
            }
        }
        names.retain(|_, [old, new]| old != new);
        let each = size_of::<FileChange>() + path.len();
        if (self.unvisited.len() + names.len()) * each > MAX_UNVISITED_BYTES {
            let text = "the trees have too many differences to compare within the memory limit";
            return Err(Error::Unreadable(text.into()));
        }
        self.unvisited.extend(
            names
                .into_iter()
                .rev()
                .map(|(name, [old, new])| FileChange {
                    path: join(path, &name),
                    old,
                    new,
                }),
        );
        Ok(())
    }
}
