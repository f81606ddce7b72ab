//! A node's memory of what an upstream has recently rejected.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::sized_lru::SizedLru;

/// The time for which a rejection is remembered. The upstream's configuration may change.
const MAX_AGE: Duration = Duration::from_secs(600);

/// Maximum number of names in [`UnknownInstances`]. Clients choose them, and each takes up to 512
/// bytes.
const MAX_NAMES: u64 = 256;

/// Maximum number of entries in [`RejectedLookups`], all of which an operator is shown.
const MAX_LOOKUPS: usize = 4;

/// The instance names that one server has rejected. Remembering them saves a round trip per call.
#[derive(Default)]
pub(super) struct UnknownInstances(Mutex<SizedLru<String, Instant>>);

impl UnknownInstances {
    pub(super) fn contains(&self, name: &String) -> bool {
        let mut names = self.0.lock();
        names.get(name).is_some_and(|at| at.elapsed() < MAX_AGE)
    }

    pub(super) fn insert(&self, name: String) {
        let mut names = self.0.lock();
        names.insert(name, Instant::now(), 1);
        names.shrink_to(MAX_NAMES);
    }
}

/// The latest rejections of lookups, oldest first. Each lasts until a lookup of the same subject is
/// accepted.
#[derive(Default)]
pub(super) struct RejectedLookups(Mutex<Vec<(Subject, String, Instant)>>);

/// What a lookup was for, such as `refs`, and the name of its instance at the upstream.
type Subject = (&'static str, String);

impl RejectedLookups {
    /// Records that a lookup was rejected for the given cause, or accepted if there is none.
    pub(super) fn record(&self, entries: &'static str, instance: &str, cause: Option<&str>) {
        let mut rejected = self.0.lock();
        rejected.retain(|(subject, ..)| (subject.0, &*subject.1) != (entries, instance));
        if let Some(cause) = cause {
            if rejected.len() == MAX_LOOKUPS {
                rejected.remove(0);
            }
            rejected.push(((entries, instance.into()), cause.into(), Instant::now()));
        }
    }

    /// Describes the recent rejections, or returns `None` if there are none.
    pub(super) fn describe(&self) -> Option<String> {
        let rejected = self.0.lock();
        let recent = rejected.iter().filter(|(.., at)| at.elapsed() < MAX_AGE);
        let sentences: Vec<_> = recent
            .map(|((entries, instance), cause, _)| {
                format!("it rejects lookups of {entries} in instance {instance:?} ({cause})")
            })
            .collect();
        (!sentences.is_empty()).then(|| sentences.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_rejected_name_is_tried_again_later() {
        let names = UnknownInstances::default();
        let name = String::from("os");
        names.insert(name.clone());
        assert!(names.contains(&name) && !names.contains(&"other".into()));
        tokio::time::advance(MAX_AGE).await;
        assert!(!names.contains(&name));
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejection_lasts_until_the_same_lookup_is_accepted_or_it_is_old() {
        let rejected = RejectedLookups::default();
        rejected.record("refs", "os", Some("denied"));
        rejected.record("refs", "", None);
        rejected.record("action results", "os", None);
        assert!(rejected.describe().unwrap().contains("\"os\" (denied)"));
        rejected.record("refs", "os", None);
        assert_eq!(rejected.describe(), None);
        for number in 0..2 * MAX_LOOKUPS {
            rejected.record("refs", &number.to_string(), Some("denied"));
        }
        let text = rejected.describe().unwrap();
        assert_eq!(text.matches("denied").count(), MAX_LOOKUPS);
        tokio::time::advance(MAX_AGE).await;
        assert_eq!(rejected.describe(), None);
    }
}
