//! Says when and why refs were removed.
//!
//! The history has every removal, on every node, but only the last few thousand evictions. So each
//! node also logs the removals that it applies, one JSON document per line, in `removed/new.jsonl`.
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
use serde_json::Value;
use tokio::sync::mpsc;
use weir_core::{
    Error,
    clock::unix_now,
    task::{spawn, spawn_blocking},
};
use weir_metadata::{
    RefKey,
    consensus::{Consensus, RemovedRefs, RemovedRefsSink},
    history::{Event, Lane, reader::HistoryReader},
};

const NEW: &str = "new.jsonl";
const OLD: &str = "old.jsonl";

/// Size at which `new.jsonl` is rotated to `old.jsonl`.
const MAX_FILE_BYTES: u64 = 32 << 20;

/// Maximum number of removals that wait to be written. Further removals are not logged.
const MAX_QUEUED_REMOVALS: usize = 1_024;

/// The removals of each ref, oldest first.
pub type Removals = BTreeMap<RefKey, Vec<Removal>>;

/// One removal of a ref.
#[derive(Debug)]
pub struct Removal {
    /// Unix time in seconds.
    pub at: u64,
    /// The log index of the command.
    index: u64,
    pub why: String,
}

/// One line of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
            let log = self.clone();
            let batch = std::mem::take(&mut batch);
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

    /// Returns the removals of the refs that `fits` accepts.
    pub async fn find(
        &self,
        consensus: &dyn Consensus,
        fits: impl Fn(&RefKey) -> bool + Send + Sync + 'static,
    ) -> Result<Removals, Error> {
        self.search(consensus, |_| true, fits).await
    }

    /// Returns the removals of these URIs in these instances. This is several times faster than
    /// [`Self::find`], because it parses only the lines that contain one of the URIs.
    pub async fn find_uris(
        &self,
        consensus: &dyn Consensus,
        instances: Vec<String>,
        uris: HashSet<String>,
    ) -> Result<Removals, Error> {
        let quoted = uris.iter().map(|uri| Value::from(&**uri).to_string());
        let quoted: HashSet<_> = quoted.collect();
        let may_fit = move |line: &[u8]| {
            let line = std::str::from_utf8(line).unwrap_or_default();
            let uri = line
                .split_once(r#","u":"#)
                .and_then(|pair| pair.1.rsplit_once(r#","q":"#));
            uri.is_some_and(|(uri, _)| quoted.contains(uri))
        };
        let fits = move |key: &RefKey| instances.contains(&key.instance) && uris.contains(&key.uri);
        self.search(consensus, may_fit, fits).await
    }

    /// Reads the history, and adds the logged removals that it does not have.
    async fn search(
        &self,
        consensus: &dyn Consensus,
        may_fit: impl Fn(&[u8]) -> bool + Send + 'static,
        fits: impl Fn(&RefKey) -> bool + Send + Sync + 'static,
    ) -> Result<Removals, Error> {
        let mut found = Removals::new();
        let mut history = HistoryReader::of_lanes(consensus, &[Lane::Operators, Lane::Cleanup])?;
        while let Some((_, entry)) = history.next().await? {
            if let Event::Ref {
                key,
                new: None,
                why,
                ..
            } = entry.event
                && fits(&key)
            {
                let at = entry.at;
                let index = entry.revision;
                found
                    .entry(key)
                    .or_default()
                    .push(Removal { at, index, why });
            }
        }
        let log = self.clone();
        let scanned = spawn_blocking(move || log.scan(may_fit, fits, found)).await;
        let scanned = scanned.map_err(io::Error::other).and_then(|result| result);
        scanned.map_err(|error| Error::io("cannot read the log of removed refs", error))
    }

    fn scan(
        &self,
        may_fit: impl Fn(&[u8]) -> bool,
        fits: impl Fn(&RefKey) -> bool,
        mut found: Removals,
    ) -> io::Result<Removals> {
        for name in [OLD, NEW] {
            let file = match File::open(self.dir.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            for line in BufReader::new(file).split(b'\n') {
                let line = Some(line?).filter(|line| may_fit(line));
                // A line may be cut off by a crash.
                if let Some(Ok(RemovedRef {
                    at,
                    index,
                    key,
                    why,
                })) = line.map(|line| serde_json::from_slice(&line))
                    && fits(&key)
                {
                    let known = found.entry(key).or_default();
                    if known.iter().all(|removal| removal.index != index) {
                        known.push(Removal { at, index, why });
                    }
                }
            }
        }
        for removals in found.values_mut() {
            removals.sort_by_key(|removal| (removal.at, removal.index));
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use weir_core::{Digest, NodeId};
    use weir_metadata::testing::commands::set_refs;
    use weir_metadata::{
        Command, RefKind, RefValue, Settings,
        history::Author,
        testing::{MemoryConsensus, member},
    };

    use super::*;

    fn key(name: &str) -> RefKey {
        RefKey::new(RefKind::Blob, "", name, vec![])
    }

    fn log_in(dir: &Path) -> RemovalLog {
        RemovalLog { dir: dir.into() }
    }

    fn append(log: &RemovalLog, index: u64, names: &[&str], why: &str) {
        let keys = names.iter().copied().map(key).collect();
        let why = why.into();
        log.append(vec![RemovedRefs { keys, why, index }], 600)
            .unwrap();
    }

    /// Returns each removal as `URI REASON`.
    fn texts(removals: Removals) -> Vec<String> {
        let texts = removals.into_iter().flat_map(|(key, removals)| {
            (removals.into_iter()).map(move |removal| format!("{} {}", key.uri, removal.why))
        });
        texts.collect()
    }

    fn logged(log: &RemovalLog, prefix: &str) -> Vec<String> {
        let fits = |key: &RefKey| key.uri.starts_with(prefix);
        texts(log.scan(|_| true, fits, Removals::new()).unwrap())
    }

    #[test]
    fn a_line_cut_off_within_a_character_hides_no_others() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(dir.path());
        fs::write(dir.path().join(OLD), b"{\"why\":\"\xc3").unwrap();
        append(&log, 1, &["a"], "evicted");
        assert_eq!(logged(&log, ""), ["a evicted"]);
    }

    #[test]
    fn each_removal_is_found_once_and_old_ones_are_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(dir.path());
        append(&log, 3, &["a", "b"], "evicted");
        append(&log, 5, &["a"], "an operator");
        // The same removal is reported again after a restart.
        append(&log, 3, &["a"], "evicted");
        assert_eq!(
            logged(&log, ""),
            ["a evicted", "a an operator", "b evicted"]
        );
        fs::write(dir.path().join(NEW), "{\"at\":1,\"ind").unwrap();
        assert!(logged(&log, "").is_empty());
        for index in 6..30 {
            append(&log, index, &["c"], "evicted");
        }
        append(&log, 30, &["d"], "evicted");
        assert!(logged(&log, "a").is_empty());
        assert_eq!(logged(&log, "d"), ["d evicted"]);
        let bytes = [NEW, OLD]
            .map(|name| fs::metadata(dir.path().join(name)).map_or(0, |metadata| metadata.len()));
        assert!(bytes.iter().sum::<u64>() < 1_500, "{bytes:?}");
    }

    #[tokio::test]
    async fn a_node_that_missed_a_removal_finds_it_in_the_history() {
        let dir = tempfile::tempdir().unwrap();
        let consensus =
            MemoryConsensus::founded(Settings::default(), vec![(NodeId(1), member(1))]).unwrap();
        let log = log_in(dir.path());
        let odd = r#"x","q":"\"#;
        let value = RefValue {
            digest: Digest::of(b"a"),
            manifest: None,
            index_only: false,
            expire_at: None,
            pushed_at: 1,
            pushed_by: String::new(),
        };
        let keys = vec![key("missed"), key("logged")];
        let push = set_refs(keys.clone(), value);
        consensus.propose(push).await.unwrap();
        let revision = consensus.applied_ref(&keys[0]).unwrap().unwrap().revision;
        let state = consensus.state().borrow().clone();
        let refs = keys.into_iter().map(|key| (key, revision)).collect();
        let removal = state.attributed(
            Command::removal(refs, "evicted", None),
            Author::default(),
            2,
        );
        consensus.propose(removal).await.unwrap();
        append(&log, revision + 1, &["logged", odd, "unwanted"], "evicted");
        let find = async |instance: &str| {
            let uris = ["missed", "logged", odd].map(String::from).into();
            texts(
                log.find_uris(&consensus, vec![instance.into()], uris)
                    .await
                    .unwrap(),
            )
        };
        assert_eq!(
            find("").await,
            [
                "logged evicted",
                "missed evicted",
                &format!("{odd} evicted")
            ]
        );
        assert!(find("other").await.is_empty());
    }
}
