//! Lists the instances that have refs. Refs are sorted by kind and instance, so one seek finds the
//! next instance, or skips any number of those that the viewer may not see or that share an entry.

use std::{collections::BTreeSet, ops::Bound};

use weir_core::Error;
use weir_listener::listen::caller::Connection;
use weir_metadata::{RefKey, RefKind};

use super::{Browser, Instance, catalog::NamePage, names::first_after};

/// Maximum number of instances in one list.
const MAX_INSTANCES: usize = 500;

const KINDS: [RefKind; 3] = [RefKind::Blob, RefKind::Directory, RefKind::BuildStream1];

/// Returns the name under which a viewer's lists show an instance.
pub(super) fn listed_name<'a>(viewer: &Connection, instance: &'a str) -> &'a str {
    let entry = viewer
        .access
        .as_ref()
        .map(|access| access.rules.listed_name(instance));
    entry
        .filter(|entry| viewer.may_see(entry))
        .unwrap_or(instance)
}

/// Returns `false` if the viewer may not see some of the instances that share an entry.
pub(crate) fn sees_whole_entry(viewer: &Connection, instance: &str) -> bool {
    let rules = viewer.access.as_ref().map(|access| &access.rules);
    let Some(rules) = rules.filter(|access| access.fallback(instance).is_some()) else {
        return true;
    };
    let entry = rules.listed_name(instance);
    let boundaries = rules.boundaries(&viewer.identity);
    let mut members = boundaries
        .iter()
        .filter(|boundary| rules.listed_name(boundary) == entry);
    members.all(|member| viewer.may_see(member))
}

impl Browser {
    /// Returns the sorted names of the instances that the viewer may see. Those with the same
    /// fallback are one entry.
    pub(crate) async fn instances(&self, viewer: &Connection) -> Result<Vec<String>, Error> {
        let listed = |name: &str| Some(listed_name(viewer, name).to_owned());
        self.list_instances(viewer, "", MAX_INSTANCES, listed).await
    }

    /// Returns the first `limit` entries for the visible instances whose names sort from `start` on.
    /// `entry` returns the entry of an instance, or `None` to leave it out. Unless that is the
    /// instance's own name, it has to be the same up to the next boundary of the access rules.
    async fn list_instances(
        &self,
        viewer: &Connection,
        start: &str,
        limit: usize,
        entry: impl Fn(&str) -> Option<String>,
    ) -> Result<Vec<String>, Error> {
        let boundaries = viewer
            .access
            .as_ref()
            .map(|access| access.rules.boundaries(&viewer.identity));
        let boundaries = boundaries.unwrap_or_default();
        let mut all = BTreeSet::new();
        for kind in KINDS {
            let mut next = Some(start.to_owned());
            let mut entries = BTreeSet::new();
            while entries.len() < limit
                && let Some(from) = next
                    .take()
                    .map(|text| RefKey::new(kind, text, "", Vec::new()))
                && let Some((key, _)) = first_after(&*self.parts.consensus, &from).await?
                && key.kind == kind
            {
                let name = &*key.instance;
                let entry = entry(name).filter(|_| viewer.may_see(name));
                next = if entry.as_deref() == Some(name) {
                    Some(format!("{name}\0"))
                } else {
                    let later = (Bound::Excluded(name), Bound::Unbounded);
                    boundaries.range::<str, _>(later).next().cloned()
                };
                entries.extend(entry);
            }
            all.append(&mut entries);
        }
        Ok(all.into_iter().take(limit).collect())
    }
}

impl Instance {
    /// Returns a page of the other instances that lists show under this one's name.
    pub(crate) async fn members(
        &self,
        viewer: &Connection,
        after: &str,
        limit: usize,
    ) -> Result<NamePage, Error> {
        if self.fallback.is_none() || self.listed_name != self.name {
            return Ok(NamePage::default());
        }
        let start = format!("{}\0", after.max(self.name()));
        let member =
            |name: &str| (listed_name(viewer, name) == self.name()).then(|| name.to_owned());
        let mut names = self
            .browser
            .list_instances(viewer, &start, limit + 1, member)
            .await?;
        let next = (names.len() > limit).then(|| names[limit - 1].clone());
        names.truncate(limit);
        Ok(NamePage { names, next })
    }
}
