//! Turns this node's applied state into the text of a backup, a page at a time.

use std::{collections::BTreeMap, mem, sync::Arc};

use anyhow::Context;
use weir_core::task::spawn_blocking;
use weir_metadata::{
    ClusterState, RefKey, consensus::Consensus, records::RecordKey, refs::RefCounts,
    releases::ReleaseReader,
};

use super::{Chain, Contents, decisions_hash};
use crate::backup_format::{Head, LineIndex, Writer};

/// Number of refs that are read and written per page.
pub(super) const PAGE_REFS: usize = 1_000;

/// Number of records that are read and written per page. A page takes at most 6 MiB.
const PAGE_RECORDS: usize = 64;

type TextWriter = Writer<Vec<u8>>;

/// The producer of one backup, for the bucket or for `weir backup`.
pub struct Composer {
    consensus: Arc<dyn Consensus>,
    releases: Arc<ReleaseReader<Arc<dyn Consensus>>>,
    /// The cluster state that the backup's head describes.
    pub(crate) state: Arc<ClusterState>,
    /// For a backup in the bucket, the refs to save as archived, provided that they still have
    /// these revisions.
    pub(crate) archived: Option<BTreeMap<RefKey, u64>>,
    pub(crate) contents: Contents,
    /// The lines of the backup, once it has ended.
    pub(crate) lines: LineIndex,
    /// The backup's writer, or `None` while a blocking thread is using it.
    writer: Option<TextWriter>,
    next: Section,
}

/// The section of the backup to write next, with the last key already written in it.
enum Section {
    Refs(Option<RefKey>),
    Records(Option<RecordKey>),
    End,
}

impl Composer {
    /// Begins a backup that is taken at the Unix time `taken_at`.
    pub fn begin(
        consensus: Arc<dyn Consensus>,
        taken_at: u64,
        stale: bool,
    ) -> anyhow::Result<Self> {
        Self::begin_on(consensus, taken_at, stale, None)
    }

    /// Like [`Self::begin`]. With a chain, the backup continues it, and records its own lines.
    pub(crate) fn begin_on(
        consensus: Arc<dyn Consensus>,
        taken_at: u64,
        stale: bool,
        chain: Option<&Chain>,
    ) -> anyhow::Result<Self> {
        // Compute this hash first, so that a change during the backup triggers another backup.
        let mut contents = Contents::default();
        contents.decisions = decisions_hash(&*consensus)?;
        let state = consensus.state().borrow().clone();
        let cluster = state.cluster.context("this node has no state yet")?;
        let mut head = Head {
            stale,
            ..Head::of(cluster, &state, taken_at)
        };
        if let Some(base) = chain.and_then(|chain| chain.links.last()) {
            head.set_base(base.name.clone());
        }
        let mut writer = Writer::begin(Vec::new(), &head)?;
        writer.selector = chain.map(Chain::selector);
        Ok(Self {
            releases: Arc::new(ReleaseReader::new(Arc::clone(&consensus))),
            consensus,
            state,
            archived: None,
            contents,
            lines: LineIndex::default(),
            writer: Some(writer),
            next: Section::Refs(None),
        })
    }

    /// Returns the next lines and the totals so far, or `None` if only the [end](Self::end) is
    /// left.
    pub async fn next_part(&mut self) -> anyhow::Result<Option<(Vec<u8>, RefCounts)>> {
        let Some(writer) = self.writer.take() else {
            return Ok(None);
        };
        let writer = match mem::replace(&mut self.next, Section::End) {
            Section::Refs(after) => self.add_refs(writer, after).await?,
            Section::Records(after) => self.add_records(writer, after).await?,
            Section::End => {
                self.writer = Some(writer);
                self.contents.finish();
                return Ok(None);
            }
        };
        let writer = self.writer.insert(writer);
        Ok(Some((mem::take(writer.out()), writer.counts())))
    }

    async fn add_refs(
        &mut self,
        mut writer: TextWriter,
        after: Option<RefKey>,
    ) -> anyhow::Result<TextWriter> {
        let mut page = self
            .consensus
            .applied_refs(after.as_ref(), PAGE_REFS)
            .await?;
        self.next = match page.last() {
            Some((last, _)) => Section::Refs(Some(last.clone())),
            None => Section::Records(None),
        };
        // Only backups in the bucket are compared with each other.
        if let Some(archived) = &self.archived {
            for (key, found) in &mut page {
                if archived.get(key) == Some(&found.revision) {
                    found.archive = self.state.archive.as_ref().map(|archive| archive.config.id);
                }
                self.contents.add(key, found, self.state.is_archived(found));
            }
        }
        let releases = Arc::clone(&self.releases);
        spawn_blocking(move || {
            for (key, found) in page {
                let numbers = releases.numbers(&key, &found)?;
                writer.add_stored((key, found), &numbers, |number| releases.get(number))?;
            }
            Ok(writer)
        })
        .await?
    }

    async fn add_records(
        &mut self,
        mut writer: TextWriter,
        after: Option<RecordKey>,
    ) -> anyhow::Result<TextWriter> {
        let page = self
            .consensus
            .applied_records(after.as_ref(), PAGE_RECORDS)
            .await?;
        // The releases, which come last, have been written with the refs.
        if let Some((last, _)) = page.last().filter(|page| page.0 < RecordKey::ReleaseTotals) {
            self.next = Section::Records(Some(last.clone()));
        }
        spawn_blocking(move || {
            for (key, record) in page {
                if key != RecordKey::HistoryIndex {
                    writer.add_record(key, record)?;
                }
            }
            Ok(writer)
        })
        .await?
    }

    /// Returns the last lines of the backup. `name` is the object's name in the bucket, or empty
    /// for a file.
    pub fn end(&mut self, name: &str) -> anyhow::Result<(Vec<u8>, RefCounts)> {
        let mut writer = self.writer.take().context("the backup was interrupted")?;
        // Read the history index last, so that it covers entries that were discarded during the
        // backup.
        if let Some(index) = self.consensus.applied_record(&RecordKey::HistoryIndex)? {
            writer.add_record(RecordKey::HistoryIndex, index)?;
        }
        self.lines = writer.add_removals()?;
        let key = self
            .state
            .archive
            .as_ref()
            .and_then(|archive| archive.signing_key());
        let counts = writer.counts();
        Ok((writer.finish(key, name)?, counts))
    }
}
