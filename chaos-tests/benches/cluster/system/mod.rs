//! The tables of an operating system: what its builds and its operator wait for.
//!
//! The workload is [`weir_chaos_tests::workloads::operating_system`], with Debian's packages.

mod debian;
mod tables;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use weir_chaos_tests::{
    checkers::invariants::levels::disk_bytes,
    harness::link::{Link, LinkShape},
    workloads::operating_system::{
        ClientConfig, Clients, Cost, Meter, Operator, PHASES, Servers, System,
    },
};

pub(super) use self::tables::Costs;
use self::tables::Measured;
use super::{Bench, comparison::Deployment, servers::Server};

#[derive(Args)]
#[command(next_help_heading = "The table `system`")]
pub(super) struct SystemArguments {
    /// Directory in which the operating system is built once, with apt and BuildStream. It takes
    /// 6 GiB, and up to 7 GiB more during a run
    #[arg(long, value_name = "DIR")]
    pub(super) system: Option<PathBuf>,
    /// Build the system from only this many packages, at least 20
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(20..))]
    packages: Option<u16>,
    /// Round trip of far clients
    #[arg(long, value_name = "MS", default_value_t = 50)]
    far: u64,
    /// Speed of their link in each direction, or 0 for no limit
    #[arg(long, value_name = "MBIT/S", default_value_t = 200)]
    speed: u32,
    /// Push from that distance too
    #[arg(long)]
    far_pushes: bool,
    /// Round trip between the nodes of weir3. Clients then use a follower
    #[arg(long, value_name = "MS")]
    apart: Option<u64>,
    /// Change a setting of the printed configuration, or add one to its scheduler; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    bst_setting: Vec<String>,
}

/// The system, and the client settings that all deployments are measured with.
struct Workload<'a> {
    bench: &'a Bench<'a>,
    arguments: &'a SystemArguments,
    system: System,
    config: ClientConfig,
}

/// Runs the workload on each deployment that can store refs, in rotation.
pub(super) fn measure(bench: &Bench<'_>, deployments: &[Deployment]) -> Result<Costs> {
    let workload = Workload::prepare(bench)?;
    let mut costs = Costs::default();
    for (step, deployment) in bench.rotation(deployments) {
        let started = match (deployment, workload.arguments.apart) {
            (Deployment::BazelRemote, _) => None,
            (Deployment::Weir3, Some(apart)) => {
                Some(bench.weir.start_apart(3, LinkShape::of_millis(apart)))
            }
            _ => deployment.start(bench),
        };
        let Some(mut server) = started.and_then(|result| bench.report(&step, result)) else {
            continue;
        };
        let mut record = |row: &str, measured: Measured| {
            bench.weir.trial.step(format!("{step}: {row}: {measured}"));
            costs.add(deployment, row, measured);
        };
        let proxy = (deployment == Deployment::Proxy).then_some(bench.weir.program);
        let run = workload.run_phases(&mut server, proxy, &mut record);
        if bench.report(&step, run.map_err(|error| server.explain(error))) == Some(())
            && proxy.is_none()
        {
            workload.run_commands(&server, &step, &mut record);
        }
    }
    Ok(costs)
}

impl<'a> Workload<'a> {
    fn prepare(bench: &'a Bench<'a>) -> Result<Self> {
        let arguments = &bench.arguments.system;
        let dir = arguments.system.as_ref();
        let dir = dir.context("the table `system` needs --system")?;
        let limit = arguments.packages.map(usize::from);
        let name = limit.map_or("all".into(), |count| count.to_string());
        let recipe = || debian::download(&dir.join("archives"), limit);
        let system = System::open_or_build(bench.weir.trial, &dir.join(name), recipe)?;
        bench.weir.trial.step(format!(
            "{} elements; on the second night, {} updates rebuild {}",
            system.keys[0].len(),
            system.updated.len(),
            system.rebuilt_elements()
        ));
        let mut config = ClientConfig::printed_by(&bench.weir.cluster(1)?.fleet)?;
        for setting in &arguments.bst_setting {
            let (key, value) = setting.split_once('=').context("expected KEY=VALUE")?;
            config.set(key, value);
        }
        Ok(Self {
            bench,
            arguments,
            system,
            config,
        })
    }

    fn run_phases(
        &self,
        server: &mut Server,
        proxy: Option<&Path>,
        record: &mut impl FnMut(&str, Measured),
    ) -> Result<()> {
        let far = LinkShape {
            megabits_per_second: Some(self.arguments.speed).filter(|speed| *speed > 0),
            ..LinkShape::of_millis(self.arguments.far)
        };
        // Near clients use a link too, which counts their bytes.
        let links = [Link::new(LinkShape::default())?, Link::new(far)?];
        let routes = [
            route(server, &links[0], proxy)?,
            route(server, &links[1], proxy)?,
        ];
        let clients = Clients::new(self.bench.weir.trial, &self.system, &self.config)?;
        let pids = server.pids.clone();
        let meter = Meter {
            servers: &pids,
            links: &links,
            fleet: None,
        };
        let mut nights = ["first", "second"].into_iter();
        for phase in &PHASES {
            if !phase.is_first_push() && !self.bench.selects(phase.name) {
                continue;
            }
            let is_push = phase.is_first_push() || phase.completes_a_night();
            let is_far = phase.is_far || (is_push && self.arguments.far_pushes);
            let fleet = server.fleet();
            if is_push {
                self.system.load()?;
            }
            rustix::fs::sync();
            let route = &routes[usize::from(is_far)];
            let (_, cost) = clients.run(phase, route, Meter { fleet, ..meter })?;
            record(phase.name, Measured::Phase(cost));
            if phase.completes_a_night()
                && let Some(night) = nights.next()
            {
                let ((), cost) = meter.measure(|| server.settle())?;
                let rest = Measured::Rest {
                    cpu_seconds: cost.server_cpu_seconds,
                    disk_bytes: disk_bytes(server.directory()),
                };
                record(&format!("On disk after the {night} night"), rest);
            }
        }
        Ok(())
    }

    fn run_commands(&self, server: &Server, step: &str, record: &mut impl FnMut(&str, Measured)) {
        let (system, Some(fleet)) = (&self.system, server.fleet()) else {
            return;
        };
        for (name, command) in Operator::COMMANDS {
            if self.bench.selects(name) {
                rustix::fs::sync();
                let cost: Result<Cost> = command(Operator { system, fleet });
                if let Some(cost) = self.bench.report(&format!("{step}: {name}"), cost) {
                    record(name, Measured::Command(cost));
                }
            }
        }
    }
}

/// Returns the addresses of a server behind a link.
fn route(server: &Server, link: &Link, proxy: Option<&Path>) -> Result<Servers> {
    let refs = server.refs.as_ref().context("the server stores no refs")?;
    let blobs = server.address.via(link.to(server.address.socket)?).url();
    Ok(Servers {
        refs: if refs.socket == server.address.socket {
            blobs.clone()
        } else {
            refs.via(link.to(refs.socket)?).url()
        },
        blobs,
        ca: server.address.ca.clone(),
        proxy: proxy.map(Path::to_owned),
    })
}
