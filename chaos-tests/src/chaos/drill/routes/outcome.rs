//! Results of route drills, and their table.

use std::{collections::BTreeSet, fmt, time::Duration};

use super::{Client, Event};
use crate::harness::routes::Route;

/// The result of one event.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub route: Route,
    pub client: Client,
    pub event: Event,
    pub builds: usize,
    /// Errors of the builds that failed, or that did not push or pull.
    pub failed_builds: Vec<String>,
    pub requests: usize,
    pub failed_requests: Vec<String>,
    /// The longest delay of a build.
    pub delay: Duration,
    /// The reason why the drill itself did not complete.
    pub error: Option<String>,
}

impl Outcome {
    pub fn new(route: Route, client: Client, event: Event) -> Outcome {
        Outcome {
            route,
            client,
            event,
            builds: 0,
            failed_builds: Vec::new(),
            requests: 0,
            failed_requests: Vec::new(),
            delay: Duration::ZERO,
            error: None,
        }
    }

    /// Returns `true` if the event passed. The delay is only reported, because it depends on the
    /// load of the machine.
    #[must_use]
    pub fn has_passed(&self) -> bool {
        self.error.is_none() && self.failed_builds.is_empty() && !self.has_lost_requests()
    }

    /// Returns `true` if a request failed during planned work behind a balancer, where none may
    /// fail.
    fn has_lost_requests(&self) -> bool {
        self.event.is_planned() && self.route.has_balancer() && !self.failed_requests.is_empty()
    }

    fn cell(&self) -> String {
        if self.error.is_some() {
            return "not measured".into();
        }
        let builds = self.failed_builds.len();
        let requests = self.failed_requests.len();
        format!("{builds} / {requests} / {:.1} s", self.delay.as_secs_f64())
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.has_passed() { "ok" } else { "FAILED" };
        write!(
            out,
            "{verdict:6} {:10} {:5} {:11} {} of {} builds and {} of {} requests failed, \
             delay {:.1} s (target {} s)",
            self.route,
            self.client,
            self.event,
            self.failed_builds.len(),
            self.builds,
            self.failed_requests.len(),
            self.requests,
            self.delay.as_secs_f64(),
            self.event.target(self.route).as_secs(),
        )?;
        let request = self.failed_requests.first();
        let request = request.filter(|_| self.event.is_planned());
        for problem in self.error.iter().chain(&self.failed_builds).chain(request) {
            write!(out, "\n  - {}", problem.replace('\n', "\n    "))?;
        }
        Ok(())
    }
}

/// A Markdown table with a row for each event and client, and a column for each route.
pub struct Table<'a>(pub &'a [Outcome]);

impl fmt::Display for Table<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut routes: Vec<Route> = self.0.iter().map(|one| one.route).collect();
        routes.dedup();
        writeln!(out, "Failed builds / failed requests / delay:\n")?;
        write!(out, "| Event | Client |")?;
        for route in &routes {
            write!(out, " {route} |")?;
        }
        writeln!(out, "\n|---|---|{}", "---|".repeat(routes.len()))?;
        let rows: BTreeSet<_> = self.0.iter().map(|one| (one.event, one.client)).collect();
        for (event, client) in rows {
            write!(out, "| {event} | {client} |")?;
            for route in &routes {
                let key = (*route, event, client);
                let mut all = self.0.iter();
                let found = all.find(|one| (one.route, one.event, one.client) == key);
                write!(out, " {} |", found.map(Outcome::cell).unwrap_or_default())?;
            }
            writeln!(out)?;
        }
        Ok(())
    }
}
