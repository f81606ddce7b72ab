//! Describes what new access rules do: who gains and loses what, and which releases they hide.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use weir_auth::access::{Access, Effect, Permission};
use weir_cache::refs::visibility::Viewpoint;
use weir_core::{Error, types::printable::printable};
use weir_metadata::{
    ClusterState,
    releases::{ReleaseReader, ReleaseSet},
};

use crate::{cluster_handle::ClusterHandle, pin_label, refs::PAGE_REFS};

/// Time after which the search ends, so that it cannot hold up an urgent change.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of lines about permissions, and of releases that one line names.
const MAX_LINES: usize = 500;
const MAX_NAMES: usize = 10;

struct Comparison<'a> {
    state: &'a ClusterState,
    old: Access,
    new: Access,
    deadline: Instant,
}

/// The pinned refs of one instance that the same callers can no longer pull.
#[derive(Default)]
struct Hidden {
    refs: usize,
    releases: ReleaseSet,
    names: BTreeSet<String>,
}

/// Returns one line for each effect of replacing the access rules with `text`.
pub(super) async fn of(cluster: &ClusterHandle, state: &ClusterState, text: &str) -> Vec<String> {
    let (Ok(old), Ok(new), true) = (
        Access::read(&state.access.text),
        Access::read(text),
        text != state.access.text,
    ) else {
        return Vec::new();
    };
    let new = new.with_tokens(&state.client_tokens);
    let comparison = Comparison {
        state,
        old,
        new,
        deadline: Instant::now() + TIMEOUT,
    };
    let mut effects = Vec::new();
    for more in comparison.new.effects_since(&comparison.old) {
        effects.extend(more);
        if effects.len() > MAX_LINES || comparison.is_late() {
            break;
        }
        tokio::task::coop::consume_budget().await;
    }
    let mut lines: Vec<_> = effects
        .iter()
        .take(MAX_LINES)
        .map(Effect::to_string)
        .collect();
    let releases = comparison.hidden_releases(cluster, &effects).await;
    let is_complete = releases.is_ok() && effects.len() <= MAX_LINES && !comparison.is_late();
    lines.extend(releases.unwrap_or_default());
    lines.extend((!is_complete).then(|| {
        "this list is incomplete; see `weir access explain` and `weir ref verify --pinned`".into()
    }));
    lines.iter().map(|line| printable(line).into()).collect()
}

impl Comparison<'_> {
    fn is_late(&self) -> bool {
        Instant::now() >= self.deadline
    }

    async fn hidden_releases(
        &self,
        cluster: &ClusterHandle,
        effects: &[Effect],
    ) -> Result<Vec<String>, Error> {
        let losers: Vec<_> = effects
            .iter()
            .filter(|effect| effect.after < Some(Permission::Pull) && !effect.until_sign_in)
            .collect();
        if !self.state.may_have_pins()
            || (losers.is_empty() && self.old.has_instances_of(&self.new))
        {
            return Ok(Vec::new());
        }
        let now = cluster.now();
        let reader = ReleaseReader::matching(&*cluster.consensus, move |_, pin| pin.holds_at(now));
        let mut hidden = BTreeMap::<_, Hidden>::new();
        let mut excluded = BTreeMap::new();
        let mut after = None;
        while !self.is_late() {
            let mut page = cluster
                .consensus
                .applied_refs(after.as_ref(), PAGE_REFS)
                .await?;
            for (key, found) in page.iter().filter(|(_, value)| value.is_pinned_at(now)) {
                let is_served = |rules| {
                    Viewpoint::of_client(self.state, rules, key, found, now)
                        .check(key, found)
                        .is_ok()
                };
                let whom = match [&self.old, &self.new].map(is_served) {
                    [true, false] => "all clients",
                    [true, true] => excluded
                        .entry(key.instance.clone())
                        .or_insert_with(|| self.excluded_from(&key.instance, &losers)),
                    [false, _] => "",
                };
                if !whom.is_empty() {
                    let entry = hidden
                        .entry((key.instance.clone(), whom.to_owned()))
                        .or_default();
                    let pins = found.pins().filter(|(_, pin)| pin.holds_at(now));
                    entry
                        .names
                        .extend(pins.map(|(id, pin)| pin_label(&id.name, &pin.note).into()));
                    for number in reader
                        .numbers(key, found)?
                        .difference(&entry.releases)
                        .iter()
                    {
                        entry.releases.insert(number);
                        entry.names.extend(
                            reader
                                .get(number)
                                .map(|(id, pin)| pin_label(&id.name, &pin.note).into()),
                        );
                    }
                    entry.refs += 1;
                }
            }
            let Some((last, _)) = page.pop() else { break };
            after = Some(last);
        }
        let lines = hidden.into_iter().map(|((instance, whom), Hidden { refs, names, .. })| {
            let names = abridged(names.iter().map(|name| if name.is_empty() { "(unnamed)" } else { name }));
            format!("{refs} pinned refs in instance {instance:?} become hidden from {whom}; their releases: {names}")
        });
        Ok(lines.collect())
    }

    /// Names the callers who can no longer pull in an instance.
    fn excluded_from(&self, instance: &str, losers: &[&Effect]) -> String {
        let may_pull = |effect: &Effect| {
            [&self.old, &self.new]
                .map(|rules| rules.may_pull(&effect.example, effect.port, instance))
        };
        let excluded = losers
            .iter()
            .filter(|effect| may_pull(effect) == [true, false]);
        abridged(
            BTreeSet::from_iter(excluded.map(|effect| {
                if effect.who == "anyone" {
                    "the public"
                } else {
                    &effect.who
                }
            }))
            .into_iter(),
        )
    }
}

fn abridged<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = names.len().saturating_sub(MAX_NAMES);
    let mut text = Vec::from_iter(names.take(MAX_NAMES)).join(", ");
    text.extend((more > 0).then(|| format!(" and {more} more")));
    text
}
