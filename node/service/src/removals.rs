//! Log of the refs that were removed, so that a node can say why something is gone.
//!
//! Each node logs the removals that it applies, one JSON document per line, in `removed/new.jsonl`.
//! When that file is full it replaces `old.jsonl`. Together they hold about 200,000 refs. Nothing
//! depends on these files: a crash may lose the last lines, and a node that was offline may catch
//! up on the refs without logging their removals.

use std::{
    collections::{BTreeMap, HashSet},
    fs::{self, File, OpenOptions},
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use weir_core::{
    clock::unix_now,
    task::{spawn, spawn_blocking},
};
use weir_state::{
    RefKey,
    consensus::{RemovedRefs, RemovedRefsSink},
};

const NEW: &str = "new.jsonl";
const OLD: &str = "old.jsonl";

/// Size at which `new.jsonl` is rotated to `old.jsonl`.
const MAX_FILE_BYTES: u64 = 32 << 20;

/// Maximum number of removals that wait to be written. Further removals are not logged.
const MAX_QUEUED_REMOVALS: usize = 1_024;

/// A ref that was removed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[doc(hidden)]
pub struct RemovedRef {
    /// Unix time in seconds at which this node learned of the removal.
    pub at: u64,
    pub(crate) index: u64,
    pub key: RefKey,
    pub why: String,
}

/// Reader of a node's log of removed refs. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RemovalLog {
    dir: Arc<Path>,
}

impl RemovalLog {
    /// Opens the log in a directory. Returns the log and a function that appends to it in the
    /// background. Must be called within a Tokio runtime.
    #[must_use]
    pub fn open(dir: PathBuf) -> (Self, RemovedRefsSink) {
        let log = Self { dir: dir.into() };
        let (sender, removals) = mpsc::channel(MAX_QUEUED_REMOVALS);
        spawn(log.clone().write(removals));
        let sink = Arc::new(move |removal| drop(sender.try_send(removal)));
        (log, sink)
    }

    async fn write(self, mut removals: mpsc::Receiver<RemovedRefs>) {
        let mut batch = Vec::new();
        while removals.recv_many(&mut batch, MAX_QUEUED_REMOVALS).await > 0 {
            let (log, batch) = (self.clone(), std::mem::take(&mut batch));
            let written = spawn_blocking(move || log.append(batch, MAX_FILE_BYTES));
            if let Ok(Err(error)) = written.await {
                tracing::warn!(%error, "cannot record which refs were removed");
            }
        }
    }

    fn append(&self, removals: Vec<RemovedRefs>, limit: u64) -> io::Result<()> {
        let path = self.dir.join(NEW);
        let mut file = OpenOptions::new().create(true).append(true).open(&path)?;
        let at = unix_now();
        let mut lines = Vec::new();
        for RemovedRefs { keys, why, index } in removals {
            for key in keys {
                let why = why.clone();
                let removed = RemovedRef {
                    at,
                    index,
                    key,
                    why,
                };
                serde_json::to_writer(&mut lines, &removed)?;
                lines.push(b'\n');
            }
        }
        file.write_all(&lines)?;
        if file.metadata()?.len() > limit {
            fs::rename(&path, self.dir.join(OLD))?;
        }
        Ok(())
    }

    /// Returns the last removal of each ref that `fits` accepts, sorted by key. Blocks the thread.
    #[doc(hidden)]
    pub fn find(&self, fits: impl Fn(&RefKey) -> bool) -> io::Result<Vec<RemovedRef>> {
        self.scan(|_| true, fits)
    }

    /// Returns the last removals of these URIs. This is several times faster than [`Self::find`],
    /// because it parses only the lines that contain one of them.
    #[doc(hidden)]
    pub fn find_uris(&self, instance: &str, uris: &[String]) -> io::Result<Vec<RemovedRef>> {
        let quoted: Vec<_> = uris
            .iter()
            .map(serde_json::to_string)
            .collect::<Result<_, _>>()?;
        let quoted: HashSet<_> = quoted.iter().map(String::as_str).collect();
        let may_fit = |line: &[u8]| {
            let line = std::str::from_utf8(line).unwrap_or_default();
            let uri = line
                .split_once(r#","u":"#)
                .and_then(|it| it.1.rsplit_once(r#","q":"#));
            uri.is_some_and(|(uri, _)| quoted.contains(uri))
        };
        self.scan(may_fit, |key| key.instance == instance)
    }

    fn scan(
        &self,
        may_fit: impl Fn(&[u8]) -> bool,
        fits: impl Fn(&RefKey) -> bool,
    ) -> io::Result<Vec<RemovedRef>> {
        let mut found: BTreeMap<RefKey, RemovedRef> = BTreeMap::new();
        for name in [OLD, NEW] {
            let file = match File::open(self.dir.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            for line in BufReader::new(file).split(b'\n') {
                let line = Some(line?).filter(|line| may_fit(line));
                // A line may be cut off by a crash.
                let Some(Ok(removed)) = line.map(|it| serde_json::from_slice::<RemovedRef>(&it))
                else {
                    continue;
                };
                let is_new = |known: &RemovedRef| known.index < removed.index;
                if fits(&removed.key) && found.get(&removed.key).is_none_or(is_new) {
                    found.insert(removed.key.clone(), removed);
                }
            }
        }
        Ok(found.into_values().collect())
    }
}

#[cfg(test)]
mod tests {
    use weir_state::RefKind;

    use super::*;

    #[test]
    fn a_line_cut_off_within_a_character_hides_no_others() {
        let dir = tempfile::tempdir().unwrap();
        let log = RemovalLog {
            dir: dir.path().into(),
        };
        fs::write(dir.path().join(OLD), b"{\"why\":\"\xc3").unwrap();
        let removal = RemovedRefs {
            keys: vec![RefKey::new(RefKind::Blob, "", "a", vec![])],
            why: "evicted".into(),
            index: 1,
        };
        log.append(vec![removal], MAX_FILE_BYTES).unwrap();
        assert_eq!(log.find(|_| true).unwrap().len(), 1);
    }

    #[test]
    fn the_last_removal_is_found_and_old_ones_are_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let log = RemovalLog {
            dir: dir.path().into(),
        };
        let remove = |index, names: &[&str], why: &str| {
            let key = |name: &&str| RefKey::new(RefKind::Blob, "", *name, vec![]);
            let removal = RemovedRefs {
                keys: names.iter().map(key).collect(),
                why: why.into(),
                index,
            };
            log.append(vec![removal], 600).unwrap();
        };
        let find = |name: &str| {
            let found = log.find(|key| key.uri.starts_with(name)).unwrap();
            let found = found.into_iter();
            found.map(|one| (one.key.uri, one.why)).collect::<Vec<_>>()
        };
        let gone = |name: &str, why: &str| (name.to_owned(), why.to_owned());
        remove(3, &["a", "b"], "evicted");
        remove(5, &["a"], "an operator");
        // The same removal is reported again after a restart.
        remove(3, &["a"], "evicted");
        assert_eq!(find(""), [gone("a", "an operator"), gone("b", "evicted")]);
        let odd = r#"x","q":"\"#;
        remove(4, &[odd], "evicted");
        let by_uri = |instance| log.find_uris(instance, &["b".into(), odd.into()]).unwrap();
        assert_eq!([by_uri("").len(), by_uri("other").len()], [2, 0]);
        fs::write(dir.path().join(NEW), "{\"at\":1,\"ind").unwrap();
        assert_eq!(find(""), []);
        for index in 6..30 {
            remove(index, &["c"], "evicted");
        }
        remove(30, &["d"], "evicted");
        assert_eq!(find("a"), []);
        assert_eq!(find("d").len(), 1);
        let bytes =
            [NEW, OLD].map(|name| fs::metadata(dir.path().join(name)).map_or(0, |it| it.len()));
        assert!(bytes.iter().sum::<u64>() < 1_500, "{bytes:?}");
    }
}
