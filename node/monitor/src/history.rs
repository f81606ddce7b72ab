//! History of the cluster's traffic: the last hour by minute, and the last week by hour.
//!
//! Each node builds its own history from the counters in the reports of all members, so that the
//! dashboard needs no Prometheus. It has gaps for the times when this node was not running.

use std::{collections::BTreeMap, io, path::Path};

use serde::{Deserialize, Serialize};
use weir_core::{
    NodeId,
    disk::{Disk, read_exact_at, replace_file},
    report::{Report, Traffic},
};

const FILE: &str = "traffic.json";

/// A time span that the traffic history covers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Period {
    #[default]
    Hour,
    Week,
}

/// The traffic history. For each period, it maps the number of a time step since 1970 to the
/// traffic in that step.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct History {
    steps: BTreeMap<Period, BTreeMap<u64, Traffic>>,
    /// Uptime and counters of each node at its last report.
    #[serde(skip)]
    readings: BTreeMap<NodeId, (u64, Traffic)>,
}

impl Period {
    pub const ALL: [Self; 2] = [Self::Hour, Self::Week];

    pub fn name(self) -> &'static str {
        match self {
            Self::Hour => "hour",
            Self::Week => "week",
        }
    }

    pub fn step_seconds(self) -> u64 {
        match self {
            Self::Hour => 60,
            Self::Week => 3_600,
        }
    }

    /// Returns the numbers of the period's time steps, ending with the step that contains the Unix
    /// time `now`.
    fn steps(self, now: u64) -> std::ops::RangeInclusive<u64> {
        let count = match self {
            Self::Hour => 60,
            Self::Week => 7 * 24,
        };
        let last = now / self.step_seconds();
        last.saturating_sub(count - 1)..=last
    }
}

impl History {
    /// Loads the saved history. Returns an empty history if the file is missing or unreadable.
    pub fn load(directory: &dyn Disk) -> Self {
        let file = directory.open(Path::new(FILE));
        let bytes = file.and_then(|file| read_exact_at(&*file, file.len()? as usize, 0));
        serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default()
    }

    pub fn save(&self, directory: &dyn Disk) -> io::Result<()> {
        replace_file(directory, Path::new(FILE), &serde_json::to_vec(self)?)
    }

    /// Adds a node's traffic since its last report. A node's first report counts only if the node
    /// started within the last `watched_seconds`, the time for which this history has been
    /// recording.
    pub fn record(&mut self, now: u64, watched_seconds: u64, node: NodeId, report: &Report) {
        let up = report.up_seconds;
        let total = report.traffic.clone();
        let new = match self.readings.insert(node, (up, total.clone())) {
            Some((was_up, earlier)) if was_up <= up => {
                total.clone().since(earlier).unwrap_or(total)
            }
            None if up > watched_seconds => Traffic::default(),
            _ => total,
        };
        for period in Period::ALL {
            let retained = period.steps(now);
            let steps = self.steps.entry(period).or_default();
            *steps.entry(*retained.end()).or_default() += new.clone();
            steps.retain(|step, _| retained.contains(step));
        }
    }

    /// Returns the traffic in each step of a period, with the Unix time at which the step begins,
    /// oldest first.
    pub fn series(&self, period: Period, now: u64) -> Vec<(u64, Traffic)> {
        let traffic = |step| self.steps.get(&period)?.get(&step).cloned();
        let point = |step| {
            (
                step * period.step_seconds(),
                traffic(step).unwrap_or_default(),
            )
        };
        period.steps(now).map(point).collect()
    }

    pub fn total(&self, period: Period, now: u64) -> Traffic {
        let mut total = Traffic::default();
        for (_, traffic) in self.series(period, now) {
            total += traffic;
        }
        total
    }
}

#[cfg(test)]
mod tests {
    use weir_core::testing::SimDisk;

    use super::*;

    const NOW: u64 = 1_800_000_000;

    fn report(up_seconds: u64, hits: u64) -> Report {
        let traffic = Traffic {
            hits,
            ..Traffic::default()
        };
        Report {
            up_seconds,
            traffic,
            ..Report::default()
        }
    }

    #[test]
    fn traffic_is_counted_once_through_restarts_of_any_node() {
        let disk = SimDisk::new();
        let mut history = History::default();
        // Node 1 has been running for a long time and then restarts. Node 2 is new.
        for (node, up, hits) in [(1, 900, 50), (1, 905, 53), (1, 2, 60), (2, 3, 7)] {
            history.record(NOW, 10, NodeId(node), &report(up, hits));
        }
        history.save(&disk).unwrap();
        let mut history = History::load(&disk);
        history.record(NOW, 0, NodeId(2), &report(20, 7));
        assert_eq!(history.total(Period::Hour, NOW).hits, 3 + 60 + 7);
        let later = Period::ALL.map(|period| history.total(period, NOW + 3_600).hits);
        assert_eq!(later, [0, 70]);
    }

    #[test]
    fn a_history_does_not_grow_beyond_its_periods() {
        let mut history = History::default();
        for minute in 0..8 * 24 * 60 {
            history.record(NOW + 60 * minute, 0, NodeId(1), &report(minute, minute));
        }
        assert_eq!(
            Period::ALL.map(|period| history.steps[&period].len()),
            [60, 168]
        );
    }
}
