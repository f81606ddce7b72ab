//! Tracks sustained resource shortages, for the node's status.
//!
//! Code that rejects or delays work because a resource is exhausted calls [`note`]. Reaching a
//! limit that the operator configured, or a caller exceeding its fair share, is not a shortage.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum duration of a shortage before it is reported.
const MIN_REPORTED_DURATION: Duration = Duration::from_secs(60);

/// Time without a new occurrence after which a shortage is considered to have ended.
const QUIET_PERIOD: Duration = Duration::from_secs(20);

// The blocking mutex is held only to read or update a few timestamps.
static SHORTAGES: Mutex<Shortages> = Mutex::new(Shortages([None; Resource::ALL.len()]));

/// A resource that can run out. The store reports shortages of its own resources separately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resource {
    Memory,
    OpenFiles,
    TemporaryFiles,
}

impl Resource {
    const ALL: [Self; 3] = [Self::Memory, Self::OpenFiles, Self::TemporaryFiles];

    /// Returns the resource's name, with advice on how to resolve a shortage.
    fn description(self) -> &'static str {
        match self {
            Self::Memory => "memory for clients (raise its memory limit, or add a node)",
            Self::OpenFiles => "file descriptors (raise LimitNOFILE, or ulimit -Hn)",
            Self::TemporaryFiles => {
                "space for temporary files (free some on its volume, or lower store.capacity)"
            }
        }
    }
}

/// Records that work was just rejected or delayed because `resource` is exhausted.
pub fn note(resource: Resource) {
    SHORTAGES.lock().note(resource, Instant::now());
}

/// Describes the shortages that have lasted at least a minute, each with its remedy. Returns an
/// empty string if there are none.
#[must_use]
pub fn lasting() -> String {
    let lasting = SHORTAGES.lock().lasting(Instant::now());
    let descriptions: Vec<_> = lasting.into_iter().map(Resource::description).collect();
    descriptions.join(" and ")
}

/// The times of the first and latest occurrence of each resource's shortage.
struct Shortages([Option<(Instant, Instant)>; Resource::ALL.len()]);

impl Shortages {
    fn began(&self, resource: Resource, now: Instant) -> Option<Instant> {
        let (first, last) = self.0[resource as usize]?;
        (now <= last + QUIET_PERIOD).then_some(first)
    }

    fn note(&mut self, resource: Resource, now: Instant) {
        self.0[resource as usize] = Some((self.began(resource, now).unwrap_or(now), now));
    }

    fn lasting(&self, now: Instant) -> Vec<Resource> {
        let lasts = |resource: &Resource| {
            self.began(*resource, now)
                .is_some_and(|at| now >= at + MIN_REPORTED_DURATION)
        };
        Resource::ALL.into_iter().filter(lasts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_is_reported_after_a_minute_and_until_it_has_ended() {
        let mut shortages = Shortages(Default::default());
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        shortages.note(Resource::Memory, at(0));
        for seconds in [0, 15, 30, 45] {
            shortages.note(Resource::OpenFiles, at(seconds));
        }
        shortages.note(Resource::Memory, at(59));
        assert_eq!(shortages.lasting(at(59)), []);
        assert_eq!(shortages.lasting(at(60)), [Resource::OpenFiles]);
        assert_eq!(shortages.lasting(at(66)), []);
    }
}
