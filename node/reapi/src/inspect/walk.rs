//! A depth-first walk over all entries of a tree. It holds only the ancestors of the current entry
//! in memory.

use std::vec;

use weir_core::Digest;

use super::{
    Entry, Error, Node, Source,
    directory::{check_path, join},
    read_directory,
};

pub struct Walk {
    /// The path and digest of the directory that was just returned and has not been read yet.
    unread: Option<(String, Digest)>,
    open: Vec<(String, vec::IntoIter<Entry>)>,
}

impl Walk {
    pub fn new(root: Digest) -> Self {
        Self {
            unread: Some((String::new(), root)),
            open: Vec::new(),
        }
    }

    /// Returns the next entry, named by its path below the root. A directory precedes its contents.
    pub async fn next(&mut self, source: &dyn Source) -> Result<Option<Entry>, Error> {
        if let Some((path, directory)) = self.unread.take() {
            let entries = read_directory(source, directory).await?;
            self.open.push((path, entries.into_iter()));
        }
        while let Some((directory, entries)) = self.open.last_mut() {
            let Some(Entry { name, node }) = entries.next() else {
                self.open.pop();
                continue;
            };
            let name = join(directory, &name);
            check_path(&name)?;
            if let Node::Directory(digest) = node {
                self.unread = Some((name.clone(), digest));
            }
            return Ok(Some(Entry { name, node }));
        }
        Ok(None)
    }
}
