//! Evaluates the retention rules for refs, one page at a time.
//!
//! Refs arrive in key order, so the refs of one element are adjacent.

use std::{collections::HashMap, sync::Arc};

use weir_core::{Digest, Error};
use weir_metadata::{Ref, RefKey, RefKind, consensus::Consensus, refs::artifact_name::alias};

use super::{
    PAGE_REFS,
    rules::{Kept, Rules, Subject},
    variants::{Variant, Variants},
};

/// Maximum number of variants that are counted for one element and rule. The artifacts of further
/// variants are all retained.
const MAX_VARIANTS: usize = 256;

/// Number of refs that are read at once under an element's other name. It is small, because this
/// read is made for each element of BuildStream 1, and most have few refs there or none.
const ALIAS_PAGE_REFS: usize = 64;

/// Evaluates the retention rules for consecutive pages of refs. See the [module](self).
pub(super) struct RuleEvaluator {
    rules: Arc<Rules>,
    variants: Variants,
    newest: Newest,
}

/// A cache of the newest pushes of the element that is being evaluated.
#[derive(Default)]
struct Newest {
    element: Option<(RefKind, String, String)>,
    /// For each rule, the newest pushes that count, newest first. They are listed by variant, and
    /// under `None` for all variants together.
    pushes: Vec<HashMap<Option<u64>, Vec<Push>>>,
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
    pub(super) fn new(rules: Arc<Rules>, variants: Variants) -> Self {
        Self {
            rules,
            variants,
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
        if !self.newest.is_for(key) {
            self.newest = Newest::default();
        }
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
        let variants = self.variants_of(page).await;
        let mut verdicts = Vec::with_capacity(page.len());
        for (place, (key, found)) in page.iter().enumerate() {
            let mut newer = Vec::new();
            if self.rules.most_last() > 0 && !self.newest.is_for(key) {
                let refs = &page[place..];
                let variants = &variants[place..];
                self.newest = self.find_newest(consensus, refs, variants).await?;
            }
            if let Some(variant) = variants[place] {
                newer = self.newest.later_than(found, variant);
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

    /// Returns the variant of each ref that counts towards some rule's `keep_last`.
    async fn variants_of(&self, refs: &[(RefKey, Ref)]) -> Vec<Option<Variant>> {
        let counts = |(key, found): &(RefKey, Ref)| {
            self.rules.rules.iter().any(|rule| rule.counts(key, found))
        };
        let counted: Vec<_> = refs.iter().filter(|row| counts(row)).collect();
        let mut variants = self.variants.of(&counted).await.into_iter();
        let variant = |row| counts(row).then(|| variants.next()).flatten();
        refs.iter().map(variant).collect()
    }

    /// Finds the newest pushes of the element that the first of `refs` belongs to. The element's
    /// refs outside this page are read too, and so are those under its [`alias`].
    async fn find_newest(
        &self,
        consensus: &dyn Consensus,
        refs: &[(RefKey, Ref)],
        variants: &[Option<Variant>],
    ) -> Result<Newest, Error> {
        let first = &refs[0].0;
        let (kind, instance, path) = element_of(first);
        let mut newest = Newest {
            element: Some((kind, instance.to_owned(), path.to_owned())),
            pushes: vec![HashMap::new(); self.rules.rules.len()],
        };
        let mut add = |refs: &[(RefKey, Ref)], variants: &[Option<Variant>]| {
            for (row, variant) in refs.iter().zip(variants) {
                if let Some(variant) = variant {
                    newest.add(&self.rules, row, *variant);
                }
            }
        };
        // The first page may start in the middle of an element.
        let mut before = self.newest.element.is_none().then(|| start_of(first));
        while let Some(after) = before.take().filter(|after| after < first) {
            let mut earlier = consensus.applied_refs(Some(&after), PAGE_REFS).await?;
            earlier.retain(|(key, _)| key < first);
            earlier.truncate(leading(&earlier, first));
            add(&earlier, &self.variants_of(&earlier).await);
            before = earlier.get(PAGE_REFS - 1).map(|(key, _)| key.clone());
        }
        let own = leading(refs, first);
        add(&refs[..own], variants);
        let last = refs
            .last()
            .filter(|_| own == refs.len())
            .map(|pair| pair.0.clone());
        let other_name = alias(first).map(|key| start_of(&key));
        for (mut last, limit) in [(last, PAGE_REFS), (other_name, ALIAS_PAGE_REFS)] {
            while let Some(after) = last {
                let mut later = consensus.applied_refs(Some(&after), limit).await?;
                later.truncate(leading(&later, &after));
                add(&later, &self.variants_of(&later).await);
                last = later.get(limit - 1).map(|(key, _)| key.clone());
            }
        }
        Ok(newest)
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
    fn is_for(&self, key: &RefKey) -> bool {
        let known = self.element.as_ref();
        known.is_some_and(|(kind, instance, path)| (*kind, &**instance, &**path) == element_of(key))
    }

    /// Counts the push of a ref for each rule that it counts for.
    fn add(&mut self, rules: &Rules, (key, found): &(RefKey, Ref), variant: Variant) {
        let push = Push::of(found);
        let own = match variant {
            Variant::Known(number) => Some(Some(number)),
            Variant::Unknown | Variant::Evicted => None,
        };
        for (rule, groups) in rules.rules.iter().zip(&mut self.pushes) {
            if !rule.counts(key, found) {
                continue;
            }
            for group in [None].into_iter().chain(own) {
                if groups.len() > MAX_VARIANTS && !groups.contains_key(&group) {
                    continue;
                }
                let newest = groups.entry(group).or_default();
                if !newest.iter().any(|known| known.is_same(push)) {
                    newest.insert(newest.partition_point(|known| *known > push), push);
                    newest.truncate(rule.keep_last as usize);
                }
            }
        }
    }

    /// Returns, for each rule, the number of later pushes that displace a ref, up to `keep_last`.
    fn later_than(&self, found: &Ref, variant: Variant) -> Vec<u32> {
        let group = match variant {
            Variant::Known(number) => Some(number),
            Variant::Evicted => None,
            Variant::Unknown => return Vec::new(),
        };
        let own = Push::of(found);
        let count = |groups: &HashMap<_, Vec<Push>>| {
            let newest = groups.get(&group).into_iter().flatten();
            let later = newest.take_while(|push| **push > own && !push.is_same(own));
            later.count() as u32
        };
        self.pushes.iter().map(count).collect()
    }
}

/// Returns the number of refs at the start of `refs` that belong to the same element as `key`.
fn leading(refs: &[(RefKey, Ref)], key: &RefKey) -> usize {
    let is_own = |(other, _): &&(RefKey, Ref)| element_of(other) == element_of(key);
    refs.iter().take_while(is_own).count()
}

/// Returns a key that directly precedes those of the element that `key` belongs to.
fn start_of(key: &RefKey) -> RefKey {
    let (kind, instance, path) = element_of(key);
    RefKey::new(kind, instance, format!("{path}/"), Vec::new())
}

/// Returns the prefix shared by the refs of all artifacts of one element: the kind, the instance,
/// and the URI without its last segment.
fn element_of(key: &RefKey) -> (RefKind, &str, &str) {
    let path = key.uri.rsplit_once('/').map_or(&*key.uri, |(path, _)| path);
    (key.kind, &key.instance, path)
}
