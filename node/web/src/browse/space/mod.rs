//! Space usage: the bytes that the refs of each project, element, part, identity and pin need, and
//! how many of these bytes nothing else needs.
//!
//! Sizes are those of one uncompressed copy. A blob that is stored as chunks counts as its chunks,
//! which other blobs may share. Action results and values have no refs, and are not counted. The
//! instances with the same fallback are counted as one.

mod tally;

use std::sync::Arc;

use weir_auth::access::Access;
use weir_core::{
    Digest, Error,
    blob::{SMALL_BLOB_BYTES, batches_by_size},
};
use weir_metadata::{
    Ref, RefKey,
    consensus::Consensus,
    refs::{artifact_name::ArtifactName, manifest::ArtifactParts},
    releases::ReleaseReader,
};
use weir_replication::retention::{RulesSource, closure_batch_len};

pub(crate) use self::tally::{Dimension, GROWTH_SECONDS, Usage};
use self::tally::{GroupId, Tally};
use super::{
    Browser, Instance,
    recount::{Latest, Pace},
};

const PAGE_REFS: usize = 500;

/// Maximum total size of the chunked blobs whose chunk lists are loaded in one batch.
const CHUNK_LIST_BATCH_BYTES: u64 = 16 << 30;

pub(crate) struct Space {
    /// Usage of each group of refs, largest first.
    rows: Vec<Usage>,
    /// `false` if the sizes are estimated from a sample.
    pub(crate) is_exact: bool,
    /// Number of refs that are not counted because their manifests could not be read.
    pub(crate) unread_refs: u64,
}

impl Space {
    /// Returns the usage of an instance's groups in one dimension, largest first.
    pub(crate) fn of<'a>(
        &'a self,
        instance: &'a Instance,
        by: Dimension,
    ) -> impl Iterator<Item = &'a Usage> {
        let rows = self.rows.iter();
        rows.filter(move |row| {
            row.group.dimension == by && row.group.instance == instance.listed_name()
        })
    }
}

impl Instance {
    pub(crate) async fn space(&self) -> Latest<Space> {
        let browser = &self.browser;
        let count = |pace| Count::new(Arc::clone(browser)).run(pace);
        browser.space.get(browser, count).await
    }
}

struct Count {
    browser: Arc<Browser>,
    now: u64,
    access: Access,
    tally: Tally,
    unread_refs: u64,
    /// Reader of the unexpired pins.
    pins: ReleaseReader<Arc<dyn Consensus>>,
}

impl Count {
    fn new(browser: Arc<Browser>) -> Self {
        let consensus = Arc::clone(&browser.parts.consensus);
        let now = browser.now();
        Self {
            pins: ReleaseReader::matching(consensus, move |_, pin| pin.holds_at(now)),
            now,
            access: Access::read(&browser.state().access.text).unwrap_or_default(),
            browser,
            tally: Tally::default(),
            unread_refs: 0,
        }
    }

    async fn run(mut self, mut pace: Pace) -> Result<Space, Error> {
        let consensus = self.browser.parts.consensus.clone();
        let mut after = None;
        let mut refs = 0;
        loop {
            let mut page = consensus.applied_refs(after.as_ref(), PAGE_REFS).await?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            page.retain(|(_, found)| !found.value.index_only);
            let retained = self.retained_by_rules(&page).await?;
            let mut done = 0;
            while done < page.len() {
                let batch = done..done + closure_batch_len(page[done..].iter().map(|pair| &pair.1));
                (done, refs) = (batch.end, refs + batch.len() as u64);
                self.add(&page[batch.clone()], &retained[batch]).await?;
                pace.pause(refs).await;
            }
        }
        Ok(Space {
            is_exact: self.tally.is_exact(),
            rows: self.tally.finish(self.now),
            unread_refs: self.unread_refs,
        })
    }

    async fn retained_by_rules(&self, page: &[(RefKey, Ref)]) -> Result<Vec<bool>, Error> {
        if self.browser.state().retention.rules.text.trim().is_empty() {
            return Ok(vec![false; page.len()]);
        }
        let parts = &self.browser.parts;
        let rules = RulesSource::new(parts.consensus.state()).rules();
        let retained = (parts.retention).evaluate(&*parts.consensus, &rules, page, self.now);
        Ok(Vec::from_iter(
            retained.await?.iter().map(|kept| kept.by.has_rule()),
        ))
    }

    async fn add(
        &mut self,
        refs: &[(RefKey, Ref)],
        retained_by_rule: &[bool],
    ) -> Result<(), Error> {
        let browser = Arc::clone(&self.browser);
        let closures = browser.parts.retention.closures(refs).await;
        for (((key, found), is_retained), closure) in
            refs.iter().zip(retained_by_rule).zip(closures)
        {
            let Some(closure) = closure else {
                self.unread_refs += 1;
                continue;
            };
            let mut found = found.clone();
            self.pins.expand(key, &mut found)?;
            let instance = self.access.listed_name(&key.instance);
            let groups = self.groups(instance, key, &found, *is_retained);
            tokio::task::yield_now().await;
            let mut part_groups = [None; u8::BITS as usize];
            for (blob, parts) in self.as_stored(closure).await? {
                if !self.tally.wants(&blob) {
                    continue;
                }
                let mut groups = groups.clone();
                for part in parts.iter() {
                    let name = || part.names().collect::<String>();
                    let known = &mut part_groups[part.bits().trailing_zeros() as usize];
                    let group = || self.tally.group(Dimension::Part, instance, &name());
                    groups.push(*known.get_or_insert_with(group));
                }
                self.tally.add(&blob, &groups, found.value.pushed_at);
            }
        }
        Ok(())
    }

    /// Returns the closure with each chunked blob replaced by its chunks.
    async fn as_stored(
        &self,
        mut closure: Vec<(Digest, ArtifactParts)>,
    ) -> Result<Vec<(Digest, ArtifactParts)>, Error> {
        let large = closure.iter().map(|(blob, _)| *blob);
        let large = Vec::from_iter(large.filter(|blob| blob.size > SMALL_BLOB_BYTES));
        for batch in batches_by_size(&large, CHUNK_LIST_BATCH_BYTES) {
            let lists = self.browser.parts.blobs.stored_as(batch).await?;
            let mut chunks = Vec::new();
            closure.retain(|(blob, parts)| {
                let listed = lists.get(blob).into_iter().flat_map(|list| list.chunks());
                let wanted = listed.filter(|chunk| self.tally.wants(chunk));
                chunks.extend(wanted.map(|chunk| (*chunk, *parts)));
                !lists.contains_key(blob)
            });
            closure.extend(chunks);
        }
        Ok(closure)
    }

    /// Returns the groups that a ref belongs to as a whole. A ref that is not an artifact gets the
    /// empty project and element.
    fn groups(
        &mut self,
        instance: &str,
        key: &RefKey,
        found: &Ref,
        is_retained_by_rule: bool,
    ) -> Vec<GroupId> {
        let name = ArtifactName::of(key);
        let element = name.map(|name| format!("{}/{}", name.project, name.element));
        let mut groups = vec![
            (Dimension::Instance, ""),
            (Dimension::Project, name.map_or("", |name| name.project)),
            (Dimension::Element, element.as_deref().unwrap_or_default()),
            (Dimension::Identity, found.value.pusher()),
        ];
        groups.extend(found.pins().map(|(id, _)| (Dimension::Pin, &*id.name)));
        let groups = groups.into_iter();
        let groups = groups.map(|(dimension, name)| self.tally.group(dimension, instance, name));
        groups
            .chain(is_retained_by_rule.then_some(Tally::RULES))
            .collect()
    }
}
