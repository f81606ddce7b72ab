//! Releases: the refs of an instance that are pinned under one name.

use std::{collections::BTreeMap, sync::Arc};

use weir_core::Error;
use weir_metadata::{ClusterState, Ref, RefKey, releases::ReleaseReader};

use super::{
    Browser, Instance,
    recount::{Latest, Pace},
};

const PAGE_REFS: usize = 2_000;

const MAX_RELEASES: usize = 10_000;

/// Maximum number of ref names held in memory for one release, and for all releases together.
const MAX_NAMES: usize = 5_000;
const MAX_NAMES_OF_ALL: usize = 50_000;

/// All releases, keyed by instance and pin name. Unnamed pins are grouped under the empty name.
#[derive(Default)]
pub(crate) struct Releases {
    all: BTreeMap<(String, String), Release>,
    names: usize,
    /// `true` if releases were omitted because there are more than `MAX_RELEASES`.
    pub(crate) is_partial: bool,
}

#[derive(Default)]
pub(crate) struct Release {
    pub(crate) refs: u64,
    pub(crate) archived_refs: u64,
    /// Unix time in seconds at which the pin first expires on one of the refs; `u64::MAX` if it
    /// never expires.
    pub(crate) ends_at: u64,
    pub(crate) newest_push: u64,
    /// Keys of the release's first refs, up to `MAX_NAMES`.
    pub(crate) keys: Vec<RefKey>,
}

impl Releases {
    pub(crate) fn of<'a>(
        &'a self,
        instance: &'a Instance,
    ) -> impl Iterator<Item = (&'a str, &'a Release)> {
        let all = self.all.iter().filter(|(key, _)| key.0 == instance.name());
        all.map(|((_, name), release)| (&**name, release))
    }

    fn add(&mut self, state: &ClusterState, key: &RefKey, found: &Ref) {
        // Several owners may have pinned the ref under the same name.
        let mut ends = BTreeMap::<&str, u64>::new();
        for (id, pin) in found.pins() {
            let end = ends.entry(&id.name).or_default();
            *end = pin.end().max(*end);
        }
        for (name, end) in ends {
            let id = (key.instance.clone(), name.to_owned());
            if self.all.len() == MAX_RELEASES && !self.all.contains_key(&id) {
                self.is_partial = true;
                continue;
            }
            let release = self.all.entry(id).or_insert_with(|| Release {
                ends_at: end,
                ..Release::default()
            });
            release.refs += 1;
            release.archived_refs += u64::from(state.is_archived(found));
            release.ends_at = release.ends_at.min(end);
            release.newest_push = release.newest_push.max(found.value.pushed_at);
            if release.keys.len() < MAX_NAMES && self.names < MAX_NAMES_OF_ALL {
                release.keys.push(key.clone());
                self.names += 1;
            }
        }
    }
}

impl Instance {
    pub(crate) async fn releases(&self) -> Latest<Releases> {
        let browser = &self.browser;
        let count = |pace| count(Arc::clone(browser), pace);
        browser.releases.get(browser, count).await
    }
}

async fn count(browser: Arc<Browser>, mut pace: Pace) -> Result<Releases, Error> {
    let mut releases = Releases::default();
    let state = browser.state();
    let mut after = None;
    let mut refs = 0;
    let pins = ReleaseReader::new(&*browser.parts.consensus);
    loop {
        let mut page = (browser.parts.consensus)
            .applied_refs(after.as_ref(), PAGE_REFS)
            .await?;
        refs += page.len() as u64;
        for (key, found) in &page {
            if found.has_pins() {
                let mut found = found.clone();
                pins.expand(key, &mut found)?;
                releases.add(&state, key, &found);
                tokio::task::yield_now().await;
            }
        }
        let Some((last, _)) = page.pop() else {
            return Ok(releases);
        };
        after = Some(last);
        pace.pause(refs).await;
    }
}
