//! Testbed of a run: network namespaces on a switch, and volumes.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{
    EventLog, Namespace, Switch, Volume, VolumeSpec,
    name_server::NameServer,
    namespace::NetworkGuard,
    reaper::Reaper,
    switch::{Pair, tun},
};
use crate::{Trial, harness::tools::Missing};

/// The first three octets of every address.
pub(super) const NETWORK: [u8; 3] = [10, 99, 0];

/// Maximum number of namespaces in a testbed, which the address range limits.
const MAX_NAMESPACES: usize = 250;

/// The MTU is large enough that a megabyte is not hundreds of packets for a userspace switch, and
/// small enough that packet loss has an effect.
const MTU: u32 = 9000;

/// Mount point of the cgroup v1 CPU controller.
const CPU_GROUPS: &str = "/sys/fs/cgroup/cpu";

/// Environment variable that keeps volumes and images after the run.
const KEEP: &str = "WEIR_KEEP_WORLD";

/// Number of testbeds that this process has created.
static TESTBEDS: AtomicU32 = AtomicU32::new(0);

/// A private testbed; see the [module](super).
pub struct Testbed {
    // Fields are dropped in order: first the network, then the mounts with the last namespace, then
    // the files.
    name_server: Option<NameServer>,
    switch: Switch,
    endpoints: Vec<Endpoint>,
    base: Arc<Namespace>,
    events: EventLog,
    dir: PathBuf,
    groups: PathBuf,
    _reaper: Reaper,
}

/// A namespace with its address on the switch. The first endpoint is for clients.
struct Endpoint {
    namespace: Arc<Namespace>,
    address: Ipv4Addr,
}

/// Number of the clients' namespace.
pub const CLIENTS: usize = 0;

impl Testbed {
    /// Creates a testbed with a namespace for clients and none for nodes. Its files are in
    /// `testbed-N` in the trial's directory. Fails with [`Missing`] if this machine does not
    /// support testbeds.
    pub fn new(trial: &Trial, seed: u64, events: EventLog) -> Result<Testbed> {
        super::available().map_err(Missing)?;
        let number = TESTBEDS.fetch_add(1, Ordering::Relaxed);
        let dir = trial.dir().join(format!("testbed-{number}"));
        fs::create_dir(&dir)?;
        let groups = format!("weir-{}-{number}", std::process::id());
        let groups = Path::new(CPU_GROUPS).join(groups);
        let mut reaper = Reaper::new(&dir, &groups)?;
        if std::env::var_os(KEEP).is_some() {
            reaper.dismiss();
        }
        let base = Namespace::with_mounts()?;
        events.enter("testbed", json!({"seed": seed, "dir": dir}));
        let mut testbed = Testbed {
            name_server: None,
            switch: Switch::new(seed, events.clone())?,
            endpoints: Vec::new(),
            base,
            events,
            dir,
            groups,
            _reaper: reaper,
        };
        testbed.add_namespace()?;
        Ok(testbed)
    }

    /// Adds a namespace, and connects it to the switch. Returns its number, which is also its port.
    pub fn add_namespace(&mut self) -> Result<usize> {
        let number = self.endpoints.len();
        ensure!(
            number < MAX_NAMESPACES,
            "a testbed has {MAX_NAMESPACES} namespaces at most"
        );
        // Clients get the last address, and nodes count from 1.
        let octet = if number == CLIENTS { 254 } else { number as u8 };
        let [a, b, c] = NETWORK;
        let address = Ipv4Addr::new(a, b, c, octet);
        let namespace = self.base.with_network()?;
        let wire = tun::open(&namespace, address, MTU)?;
        let port = self.switch.plug(wire, octet);
        ensure!(port == number, "a namespace's number must equal its port");
        self.endpoints.push(Endpoint { namespace, address });
        Ok(number)
    }

    pub fn namespace(&self, number: usize) -> &Arc<Namespace> {
        &self.endpoints[number].namespace
    }

    pub fn address(&self, number: usize) -> Ipv4Addr {
        self.endpoints[number].address
    }

    /// Returns the number of namespaces, including that of the clients.
    pub fn namespaces(&self) -> usize {
        self.endpoints.len()
    }

    pub fn switch(&self) -> &Switch {
        &self.switch
    }

    /// Starts a name server for the processes of this testbed, and for no others.
    pub(crate) fn start_name_server(&mut self) -> Result<()> {
        let server = NameServer::start(self.namespace(CLIENTS), self.address(CLIENTS), &self.dir)?;
        self.name_server = Some(server);
        Ok(())
    }

    /// Returns the name server, if one was started.
    pub fn name_server(&self) -> Result<&NameServer> {
        let server = self.name_server.as_ref();
        server.context("this testbed has no name server")
    }

    pub fn events(&self) -> &EventLog {
        &self.events
    }

    /// Moves the calling thread into the clients' namespace until the guard is dropped. Threads and
    /// processes that it starts in that time inherit the namespace.
    pub fn enter(&self) -> Result<NetworkGuard> {
        self.namespace(CLIENTS).enter()
    }

    /// Creates and mounts a volume that all namespaces see.
    pub fn volume(&self, name: &str, spec: VolumeSpec) -> Result<Volume> {
        Volume::create(self.base.clone(), &self.dir, name, spec)
    }

    /// Returns the testbed's directory, which is removed on drop.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Swaps the addresses of two namespaces, so that their names resolve to the wrong node.
    pub fn swap_addresses(&mut self, one: usize, two: usize) -> Result<()> {
        let first = self.address(one);
        let second = self.address(two);
        tun::readdress(self.namespace(one), first, second)?;
        tun::readdress(self.namespace(two), second, first)?;
        self.switch.route(second.octets()[3], one);
        self.switch.route(first.octets()[3], two);
        self.endpoints[one].address = second;
        self.endpoints[two].address = first;
        self.events
            .enter("addresses swapped", json!({"namespaces": [one, two]}));
        Ok(())
    }

    /// Limits a process to a percentage of one core, if this machine has a cgroup CPU controller.
    /// Returns the control group to pass to `unlimit`.
    pub fn limit_cpu(&self, pid: u32, percent: u32) -> Result<PathBuf> {
        ensure!(
            Path::new(CPU_GROUPS).join("cpu.cfs_quota_us").exists(),
            "this machine has no cgroup v1 CPU controller"
        );
        let group = self.groups.join(pid.to_string());
        fs::create_dir_all(&group).with_context(|| format!("cannot create {}", group.display()))?;
        fs::write(group.join("cpu.cfs_period_us"), "100000")?;
        let quota = (percent.max(1) * 1000).to_string();
        fs::write(group.join("cpu.cfs_quota_us"), quota)?;
        fs::write(group.join("cgroup.procs"), pid.to_string())?;
        Ok(group)
    }

    /// Removes a CPU limit. The process may have exited already.
    pub(crate) fn unlimit(&self, group: &Path) -> Result<()> {
        fs::write(group.join("cpu.cfs_quota_us"), "-1")?;
        for pid in fs::read_to_string(group.join("cgroup.procs"))?.lines() {
            // This fails only if the process has just exited.
            let _ = fs::write(Path::new(CPU_GROUPS).join("cgroup.procs"), pid);
        }
        fs::remove_dir(group).with_context(|| format!("cannot remove {}", group.display()))
    }
}

/// Returns both directions between two namespaces.
pub fn both(one: usize, two: usize) -> [Pair; 2] {
    [(one, two), (two, one)]
}
