//! Runs the events of one route and one client, on one cluster.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use parking_lot::Mutex;
use serde_json::json;

use super::{
    Client, Event, Outcome,
    builder::{Build, Builder, Direction, FILE_BYTES, LINK_RATE},
    probe::Probe,
};
use crate::{
    Trial,
    faults::rig::{Link, switch::Layer, testbed::both},
    harness::{
        fleet::Fleet,
        last_release, program,
        routes::{Host, Route, RoutedCluster, Setup},
    },
    workloads::{
        bazel::Version,
        printed_config::{Tool, Transfers},
    },
};

/// Timeout of a whole plan, including the time to build the last release.
const PLAN_TIMEOUT: Duration = Duration::from_secs(2400);

/// Timeout for a build to start transferring its file.
const START_TIMEOUT: Duration = Duration::from_secs(400);

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// The events to run on one cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    pub route: Route,
    pub client: Client,
    /// The events, in the declaration order of [`Event`].
    pub events: Vec<Event>,
}

impl Plan {
    /// Returns the plans that run these events. An upgrade gets a cluster of its own, because that
    /// must start on the last release, and all other events test this version.
    #[must_use]
    pub(crate) fn for_events(route: Route, client: Client, events: &[Event]) -> Vec<Plan> {
        let (upgrade, others) = events.iter().partition(|event| **event == Event::Upgrade);
        let plans = [others, upgrade].map(|events| Plan {
            route,
            client,
            events,
        });
        Vec::from_iter(plans.into_iter().filter(|plan| !plan.events.is_empty()))
    }
}

/// Returns an outcome for each event, and passes each to `report` as soon as it is known.
pub fn run(plan: &Plan, report: fn(&Outcome)) -> Vec<Outcome> {
    let outcomes = Arc::new(Mutex::new(Vec::new()));
    let shared = outcomes.clone();
    let own = plan.clone();
    let attempt = Trial::attempt("route-drill", PLAN_TIMEOUT, move |trial| {
        run_events(trial, &own, |outcome| {
            report(&outcome);
            shared.lock().push(outcome);
        })?;
        let has_passed = shared.lock().iter().all(Outcome::has_passed);
        if !has_passed {
            trial.step(format!("everything is kept in {}", trial.dir().display()));
            trial.keep();
        }
        Ok(())
    });
    let mut outcomes = outcomes.lock().clone();
    if let Err((error, kept)) = attempt {
        let mut error = format!("{error:#}\neverything is kept in {}", kept.display());
        for event in &plan.events[outcomes.len()..] {
            let mut outcome = Outcome::new(plan.route, plan.client, *event);
            outcome.error = Some(std::mem::replace(&mut error, "not run".into()));
            report(&outcome);
            outcomes.push(outcome);
        }
    }
    outcomes
}

fn run_events(trial: &Trial, plan: &Plan, mut record: impl FnMut(Outcome)) -> Result<()> {
    let tool = match plan.client {
        Client::Bst => Tool::buildstream(trial)?,
        Client::Bazel => Tool::bazel(trial, Version::Nine)?,
    };
    let mut setup = Setup::default();
    if plan.events.contains(&Event::Upgrade) {
        setup.program = Some(last_release::program(trial)?);
    }
    let mut cluster = RoutedCluster::start(trial, plan.route, &setup)?;
    let host = cluster.add_host()?;
    let mut builder = Builder {
        transfers: Transfers::new(&cluster, &host, &tool, FILE_BYTES)?,
        traffic: cluster.fleet.testbed()?.switch().traffic(),
        caller: cluster.proxy().unwrap_or(&host).number,
        machine: host.number,
    };
    let mut drill = Drill {
        cluster: &mut cluster,
        host,
    };
    drill.limit_rate()?;
    let baseline = Baseline::measure(&mut builder, &drill, plan.client)?;
    for &event in &plan.events {
        drill.prepare(event, &mut builder)?;
        trial.step(format!("{} {} {event}", plan.route, plan.client));
        let probe = Probe::start(drill.cluster)?;
        let (builds, fault) = if event.is_planned() {
            (drill.build_during_work(event, &mut builder)?, None)
        } else {
            drill.build_during_fault(event, &mut builder)?
        };
        let requests = probe.stop()?;
        let delays = builds.iter().filter_map(|build| baseline.delay(build));
        let errors = builds
            .iter()
            .filter_map(|build| build.result.as_ref().err());
        record(Outcome {
            builds: builds.len(),
            failed_builds: errors.map(|error| format!("{error:#}")).collect(),
            requests: requests.count,
            failed_requests: requests.failures,
            delay: delays.max().unwrap_or_default(),
            ..Outcome::new(plan.route, plan.client, event)
        });
        if plan.events.last() != Some(&event) {
            drill.heal(fault)?;
        }
    }
    Ok(())
}

/// Baseline durations of builds, measured without an event.
struct Baseline {
    push: Duration,
    pull: Duration,
}

impl Baseline {
    fn measure(builder: &mut Builder<'_>, drill: &Drill<'_>, client: Client) -> Result<Baseline> {
        if client == Client::Bazel {
            // The first builds of a new Bazel server are slower.
            builder.transfers.push()?;
            builder.transfers.pull()?;
        }
        let probe = Probe::start(drill.cluster)?;
        let mut time = |direction| {
            let build = builder.build(direction, |_| {});
            build.result.context("without an event")?;
            build.time.context("no node transferred the file")
        };
        let push = time(Direction::Push)?;
        let pull = time(Direction::Pull)?;
        probe.stop()?;
        let times = format!("without an event: push {push:.1?}, pull {pull:.1?}");
        drill.cluster.fleet.trial().step(times);
        Ok(Baseline { push, pull })
    }

    fn delay(&self, build: &Build) -> Option<Duration> {
        Some(build.time?.saturating_sub(match build.direction {
            Direction::Push => self.push,
            Direction::Pull => self.pull,
        }))
    }
}

/// A fault that has yet to be healed.
enum ActiveFault {
    Killed(usize),
    Silent(Layer),
}

struct Drill<'a> {
    cluster: &'a mut RoutedCluster,
    /// The build machine.
    host: Host,
}

impl Drill<'_> {
    fn limit_rate(&self) -> Result<()> {
        let link = Link {
            rate: Some(LINK_RATE),
            ..Link::default()
        };
        self.cluster.shape(&self.host, link)
    }

    fn prepare(&mut self, event: Event, builder: &mut Builder<'_>) -> Result<()> {
        if event == Event::Drain && self.cluster.fleet.members().len() == 3 {
            self.join()?;
        }
        let pulls = matches!(event, Event::KillPull | Event::SilentPull);
        if pulls && !builder.transfers.is_pushed() {
            builder.transfers.push()?;
        }
        Ok(())
    }

    fn build_during_fault(
        &mut self,
        event: Event,
        builder: &mut Builder<'_>,
    ) -> Result<(Vec<Build>, Option<ActiveFault>)> {
        let direction = match event {
            Event::KillPush | Event::SilentPush => Direction::Push,
            _ => Direction::Pull,
        };
        let mut fault = None;
        let build = builder.build(direction, |namespace| {
            fault = Some(inject(&mut self.cluster.fleet, event, namespace));
        });
        let fault = fault.with_context(|| format!("no node was in use: {:?}", build.result))?;
        Ok((vec![build], Some(fault?)))
    }

    /// Alternates between pushes and pulls, from before a planned event starts until it has ended.
    fn build_during_work(&mut self, event: Event, builder: &mut Builder<'_>) -> Result<Vec<Build>> {
        let is_done = &AtomicBool::new(false);
        let (began, transfer) = mpsc::channel();
        thread::scope(|scope| {
            let builds = scope.spawn(move || {
                let mut builds = Vec::new();
                while !is_done.load(Ordering::Relaxed) || builds.len() < 2 {
                    let direction = if builds.len() % 2 == 1 && builder.transfers.is_pushed() {
                        Direction::Pull
                    } else {
                        Direction::Push
                    };
                    builds.push(builder.build(direction, |_| _ = began.send(())));
                }
                builds
            });
            let started = transfer.recv_timeout(START_TIMEOUT);
            let worked = started
                .context("no node was in use")
                .and_then(|()| self.work(event));
            is_done.store(true, Ordering::Relaxed);
            let builds = builds.join().map_err(|_| anyhow!("the builds panicked"));
            worked.and(builds)
        })
    }

    fn work(&mut self, event: Event) -> Result<()> {
        let fleet = &mut self.cluster.fleet;
        match event {
            Event::Upgrade => {
                let present = program::weir(fleet.trial())?;
                restart_each(fleet, Some(&present))?;
                fleet.weir(0, &["finalize"], COMMAND_TIMEOUT).map(drop)
            }
            Event::Join => self.join(),
            Event::Drain => {
                fleet.drain(0)?;
                // A removed node that is still running would reject the writes that the route sends
                // it.
                fleet.shut_down(0)?;
                fleet.remove_dead(0)?;
                self.cluster.publish_names()
            }
            _ => restart_each(fleet, None),
        }
    }

    fn join(&mut self) -> Result<()> {
        let fleet = &mut self.cluster.fleet;
        let number = fleet.make()?;
        fleet.join(number)?;
        fleet.start_all(&[number])?;
        self.limit_rate()?;
        self.cluster.publish_names()?;
        self.cluster.fleet.wait_settled()
    }

    fn heal(&mut self, fault: Option<ActiveFault>) -> Result<()> {
        let fleet = &mut self.cluster.fleet;
        match fault {
            Some(ActiveFault::Killed(node)) => fleet.start_all(&[node])?,
            Some(ActiveFault::Silent(layer)) => fleet.testbed()?.switch().lift(layer),
            None => {}
        }
        fleet.wait_settled()
    }
}

/// Kills the node in this namespace, or cuts it off from every machine. The node is the only one in
/// its zone.
fn inject(fleet: &mut Fleet, event: Event, namespace: usize) -> Result<ActiveFault> {
    let mut members = fleet.members().into_iter();
    let node = members.find(|node| fleet.namespace_number(*node).ok() == Some(namespace));
    let node = node.context("the busy machine is not a node")?;
    if matches!(event, Event::KillPush | Event::KillPull) {
        fleet.kill(node);
        return Ok(ActiveFault::Killed(node));
    }
    let testbed = fleet.testbed()?;
    let pairs = (0..testbed.namespaces()).flat_map(|other| both(namespace, other));
    let cuts = pairs.map(|pair| (pair, Link::CUT));
    Ok(ActiveFault::Silent(
        testbed.switch().add_layer("silent zone", cuts),
    ))
}

/// Restarts each node as soon as it is safe to stop, with another program if one is given.
fn restart_each(fleet: &mut Fleet, program: Option<&Path>) -> Result<()> {
    for node in fleet.members() {
        let name = json!(fleet.node(node).name);
        fleet.wait_status(node, "that it is safe to stop", |status| {
            let safe = status["safe_to_stop"].as_array();
            safe.is_some_and(|safe| safe.contains(&name))
        })?;
        fleet.shut_down(node)?;
        if program.is_some() {
            fleet.set_program(node, program);
        }
        fleet.start_all(&[node])?;
    }
    fleet.wait_members()
}
