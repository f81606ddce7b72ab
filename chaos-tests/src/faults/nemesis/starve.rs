//! Faults `starve-…`: a node is short of file descriptors or CPU time.

use std::path::PathBuf;

use anyhow::{Context, Result};
use rand::{SeedableRng, rngs::SmallRng};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::json;

use super::{Fault, Target};
use crate::harness::fleet::Fleet;

/// The new limit is the node's number of open files divided by this. The node keeps its open files,
/// and can open another only after it closes a descriptor below the limit.
const FILES_DIVISOR: u64 = 2;

/// CPU quota, as a percentage of one core.
const CPU_PERCENT: u32 = 10;

/// The scarce resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScarceResource {
    /// Open files, sockets included.
    Files,
    /// CPU time.
    Cpu,
}

/// Limits a resource of a running node. Healed by removing the limit.
pub(super) struct Starve {
    rng: SmallRng,
    scarce: ScarceResource,
    limited: Option<Limited>,
}

/// State that is needed to lift a limit.
enum Limited {
    Files { pid: u32, before: Rlimit },
    Cpu { group: PathBuf },
}

impl Starve {
    pub(super) fn new(seed: u64, scarce: ScarceResource) -> Starve {
        Starve {
            rng: SmallRng::seed_from_u64(seed),
            scarce,
            limited: None,
        }
    }
}

impl Fault for Starve {
    fn inject(&mut self, fleet: &mut Fleet) -> Result<()> {
        let victim = Target::Any.pick_one(fleet, &mut self.rng)?;
        let node = fleet.node(victim);
        let pid = node.pid().context("the victim is not running")?;
        let what = format!("{:?}", self.scarce);
        let detail = json!({"node": node.name, "scarce": what});
        fleet.events().enter("starve", detail);
        self.limited = Some(match self.scarce {
            ScarceResource::Cpu => Limited::Cpu {
                group: fleet.testbed()?.limit_cpu(pid, CPU_PERCENT)?,
            },
            ScarceResource::Files => {
                let files = fleet.usage(victim)?.files / FILES_DIVISOR;
                let limit = Rlimit {
                    current: Some(files),
                    // Keep the hard limit, because raising it again needs privileges.
                    maximum: getrlimit(Resource::Nofile).maximum,
                };
                let before = prlimit(raw(pid), Resource::Nofile, limit)?;
                Limited::Files { pid, before }
            }
        });
        Ok(())
    }

    fn heal(&mut self, fleet: &mut Fleet) -> Result<()> {
        match self.limited.take() {
            Some(Limited::Cpu { group }) => fleet.testbed()?.unlimit(&group),
            Some(Limited::Files { pid, before }) => {
                // The process may have exited, so change the limit only if the PID still belongs to
                // one of the fleet's nodes.
                let is_ours = fleet.nodes().iter().any(|node| node.pid() == Some(pid));
                if is_ours {
                    prlimit(raw(pid), Resource::Nofile, before)?;
                }
                Ok(())
            }
            None => Ok(()),
        }
    }
}

fn raw(pid: u32) -> Option<Pid> {
    i32::try_from(pid).ok().and_then(Pid::from_raw)
}
