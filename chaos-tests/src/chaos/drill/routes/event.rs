//! The events and clients of the route drills, and their target delays.

use std::{fmt, time::Duration};

use clap::ValueEnum;

use crate::harness::routes::Route;

/// An event that affects the cluster during builds. Events run in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Event {
    /// `kill -9` of the node in use, during a push.
    KillPush,
    /// `kill -9` of the node in use, during a pull.
    KillPull,
    /// The zone of the node in use drops all packets, during a push.
    SilentPush,
    /// The zone of the node in use drops all packets, during a pull.
    SilentPull,
    /// Each node restarts as soon as it is safe to stop.
    Restart,
    /// Each node is upgraded from the last release, and the upgrade is then finalized.
    Upgrade,
    /// A fourth node joins.
    Join,
    /// The first of four nodes is drained, stopped and removed.
    Drain,
}

impl Event {
    pub(super) fn is_planned(self) -> bool {
        self >= Event::Restart
    }

    /// Returns the maximum delay that Weir aims for.
    pub(super) fn target(self, route: Route) -> Duration {
        Duration::from_secs(match self {
            Event::KillPush | Event::KillPull => 5,
            Event::SilentPush | Event::SilentPull if route.has_health_checks() => 10,
            Event::SilentPush | Event::SilentPull => 30,
            Event::Restart | Event::Upgrade | Event::Join | Event::Drain => 2,
        })
    }
}

/// The build tool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Client {
    Bst,
    Bazel,
}

impl fmt::Display for Event {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

impl fmt::Display for Client {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}
