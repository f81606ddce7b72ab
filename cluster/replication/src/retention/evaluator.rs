//! Evaluates the retention rules for refs, one page at a time.
//!
//! Refs arrive in key order, so the refs of one element are adjacent.

use std::{collections::HashMap, sync::Arc};

use weir_core::{Digest, Error};
use weir_state::{Ref, RefKey, RefKind, consensus::Consensus};

use super::{
    PAGE_REFS,
    rules::{Kept, Rules, Subject},
};

/// Evaluates the retention rules for consecutive pages of refs. See the [module](self).
pub(super) struct RuleEvaluator {
    rules: Arc<Rules>,
    newest: Newest,
}

/// A cache of the newest pushes of the element that is being evaluated.
#[derive(Default)]
struct Newest {
    element: Option<(RefKind, String, String)>,
    /// The newest pushes that count for each rule, newest first.
    pushes: Vec<Vec<Push>>,
}

/// One push of an artifact, ordered by time. Revisions alone cannot order pushes, because a restore
/// gives each ref a new revision in key order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Push {
    at: u64,
    revision: u64,
    target: Digest,
}

impl RuleEvaluator {
    pub(super) fn new(rules: Arc<Rules>) -> Self {
        Self {
            rules,
            newest: Newest::default(),
        }
    }

    pub(super) fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Returns `true` if a rule keeps a single ref that has lost a blob, even if it has not been
    /// used since its push.
    pub(super) async fn still_keeps(
        &mut self,
        consensus: &dyn Consensus,
        key: &RefKey,
        found: Ref,
        now: u64,
    ) -> Result<bool, Error> {
        if !self.rules.keep_new_with(key, found.flags) {
            return Ok(false);
        }
        // The ref may lie in the middle of its element.
        self.newest
            .element
            .take_if(|(kind, instance, path)| (*kind, &**instance, &**path) != element_of(key));
        let age = now.saturating_sub(found.value.pushed_at);
        let idle = HashMap::from([(found.value.digest, age.try_into().unwrap_or(u32::MAX))]);
        let verdicts = self
            .evaluate(consensus, &[(key.clone(), found)], &idle, now)
            .await?;
        Ok(verdicts.iter().any(|kept| !kept.by.is_empty()))
    }

    /// Returns the retention verdict for each ref in `page` at the Unix time `now`. `idle` holds
    /// the seconds since each target and manifest was last used.
    pub(super) async fn evaluate(
        &mut self,
        consensus: &dyn Consensus,
        page: &[(RefKey, Ref)],
        idle: &HashMap<Digest, u32>,
        now: u64,
    ) -> Result<Vec<Kept>, Error> {
        let mut verdicts = Vec::with_capacity(page.len());
        for (place, (key, found)) in page.iter().enumerate() {
            let mut newer = Vec::new();
            if self.rules.most_last() > 0 {
                let (own, remaining) = (Push::of(found), &page[place..]);
                for newest in self.newest.of(consensus, remaining, &self.rules).await? {
                    let later = newest
                        .iter()
                        .take_while(|push| **push > own && !push.is_same(own));
                    newer.push(later.count() as u32);
                }
            }
            let idle = found.value.anchors().filter_map(|blob| idle.get(&blob));
            let subject = Subject {
                key,
                found,
                idle: idle.min().copied().unwrap_or(0).into(),
                newer: &newer,
            };
            verdicts.push(self.rules.evaluate(&subject, now));
        }
        Ok(verdicts)
    }
}

impl Push {
    fn of(found: &Ref) -> Self {
        Self {
            at: found.value.pushed_at,
            revision: found.revision,
            target: found.value.digest,
        }
    }

    fn is_same(self, other: Self) -> bool {
        (self.at, self.target) == (other.at, other.target)
    }
}

impl Newest {
    /// Returns the newest pushes of the element that the first of `refs` belongs to: up to
    /// `keep_last` for each rule, newest first. The element's refs outside this page are read too.
    async fn of(
        &mut self,
        consensus: &dyn Consensus,
        refs: &[(RefKey, Ref)],
        rules: &Rules,
    ) -> Result<&[Vec<Push>], Error> {
        let Some((first, _)) = refs.first() else {
            return Ok(&[]);
        };
        let element = element_of(first);
        let known = self.element.as_ref();
        if known.is_some_and(|(kind, instance, path)| (*kind, &**instance, &**path) == element) {
            return Ok(&self.pushes);
        }
        let mut newest: Vec<Vec<Push>> = vec![Vec::new(); rules.rules.len()];
        let mut add = |refs: &[(RefKey, Ref)]| {
            for (key, found) in refs {
                if element_of(key) != element {
                    return false;
                }
                let push = Push::of(found);
                for (rule, newest) in rules.rules.iter().zip(&mut newest) {
                    if rule.counts(key, found) && !newest.iter().any(|known| known.is_same(push)) {
                        newest.insert(newest.partition_point(|known| *known > push), push);
                        newest.truncate(rule.keep_last as usize);
                    }
                }
            }
            true
        };
        // The first page may start in the middle of an element.
        let (kind, instance, path) = element;
        let start = RefKey::new(kind, instance, format!("{path}/"), Vec::new());
        let mut before = Some(start).filter(|_| known.is_none());
        while let Some(after) = before.take().filter(|after| after < first) {
            let mut earlier = consensus.applied_refs(Some(&after), PAGE_REFS).await?;
            earlier.retain(|(key, _)| key < first);
            if add(&earlier) && earlier.len() == PAGE_REFS {
                before = earlier.pop().map(|(key, _)| key);
            }
        }
        let mut continues = add(refs);
        let mut last = refs.last().map(|(key, _)| key.clone());
        while continues {
            let more = consensus.applied_refs(last.as_ref(), PAGE_REFS).await?;
            continues = !more.is_empty() && add(&more);
            last = more.last().map(|(key, _)| key.clone());
        }
        self.element = Some((kind, instance.to_owned(), path.to_owned()));
        self.pushes = newest;
        Ok(&self.pushes)
    }
}

/// Returns the prefix shared by the refs of all artifacts of one element: the kind, the instance,
/// and the URI without its last segment.
fn element_of(key: &RefKey) -> (RefKind, &str, &str) {
    let path = key.uri.rsplit_once('/').map_or(&*key.uri, |(path, _)| path);
    (key.kind, &key.instance, path)
}
