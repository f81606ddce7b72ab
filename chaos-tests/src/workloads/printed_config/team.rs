//! Three nodes under one DNS name, with the configurations and tokens of CI and of a developer.

use std::mem;

use anyhow::{Context, Result, ensure};

use super::{
    COMMAND_TIMEOUT, Tool,
    machine::{Access, Machine, Printed},
};
use crate::{
    Trial,
    harness::{
        fleet::node_host_name,
        random,
        routes::{Host, Route, RoutedCluster, Setup},
        support::{ensure_contains, write_file},
        wait::eventually,
    },
    workloads::load::content::Digest,
};

#[derive(Clone, Copy, Debug)]
pub(super) enum Role {
    Ci,
    Developer,
    /// The configuration of CI with the token of a developer.
    PullOnlyCi,
}

pub(super) struct Team<'a> {
    pub(super) cluster: RoutedCluster,
    pub(super) ci: Printed,
    developer: Printed,
    pull_token: String,
    push_token: String,
    tool: &'a Tool,
    machines: u32,
    fillers: u64,
}

impl<'a> Team<'a> {
    pub(super) fn start(
        trial: &Trial,
        tool: &'a Tool,
        route: Route,
        capacity_mib: u64,
    ) -> Result<Self> {
        let setup = Setup {
            settings: vec![
                format!("store.capacity={capacity_mib}MiB"),
                "store.segment_bytes=2MiB".into(),
                // Each rejection would wait for the compressor.
                "store.compression=false".into(),
                // Other tests install tools meanwhile, which stalls the disk.
                "raft.heartbeat_ms=400".into(),
                "raft.election_min_ms=2000".into(),
                "raft.election_max_ms=4000".into(),
            ],
            is_plain: !tool.supports_tls && route != Route::WeirProxy,
            ..Setup::default()
        };
        let cluster = RoutedCluster::start(trial, route, &setup)?;

        let weir = |words: &[&str]| cluster.fleet.weir(0, words, COMMAND_TIMEOUT);
        let pull_token = create_token(&cluster, "developer", "--may=pull")?;
        let push_token = create_token(&cluster, "runner", "--may=push")?;
        // The printed configuration caches sources only if anonymous clients cannot pull.
        let rules = weir(&["access"])?.replace("\"anyone\"", "\"token:developer\"");
        weir(&["access", "set", &write_file(trial, "access.toml", &rules)?])?;
        // Without TLS, Weir prints a configuration with a token only on request.
        let auth = setup.is_plain.then_some("--auth=token");
        let print = |role, options: &[&str]| {
            let words = [
                "client-config",
                tool.name,
                role,
                "--json",
                "--instance=team",
                &cluster.config_option(),
            ];
            let json = weir(&[&words, options, auth.as_slice()].concat())?;
            serde_json::from_str(&json).context(json)
        };
        let ci = print("--push", tool.ci_options)?;
        let developer = print("--read-only", &[])?;
        Ok(Self {
            cluster,
            ci,
            developer,
            pull_token,
            push_token,
            tool,
            machines: 0,
            fillers: 0,
        })
    }

    /// Returns a machine that has never built.
    pub(super) fn machine(&mut self, role: Role) -> Result<Machine<'a>> {
        self.machine_on(role, None)
    }

    /// Returns a CI machine that can work while another machine exists.
    pub(super) fn second_runner(&mut self) -> Result<Machine<'a>> {
        let host = self.cluster.add_host()?;
        self.machine_on(Role::Ci, Some(host))
    }

    /// Replaces the token of a role, and returns the new one once the old one is rejected.
    pub(super) fn replace_token(&mut self, role: Role) -> Result<String> {
        let (name, token) = match role {
            Role::Ci => ("runner", &mut self.push_token),
            Role::Developer | Role::PullOnlyCi => ("developer", &mut self.pull_token),
        };
        let old = mem::replace(token, create_token(&self.cluster, name, "--replace")?);
        for node in self.cluster.fleet.members() {
            let route = format!("::{}:", node_host_name(node));
            let options = ["--connect-to", &route, "--oauth2-bearer", &old, "-I"];
            eventually("the old token to be rejected", COMMAND_TIMEOUT, || {
                ensure_contains(&self.cluster.curl("/kv/team/absent", &options)?, " 401")
            })?;
        }
        Ok(token.clone())
    }

    fn machine_on(&mut self, role: Role, host: Option<Host>) -> Result<Machine<'a>> {
        let (printed, token) = match role {
            Role::Ci => (&self.ci, &self.push_token),
            Role::Developer => (&self.developer, &self.pull_token),
            Role::PullOnlyCi => (&self.ci, &self.pull_token),
        };
        let access = Access {
            fleet: &self.cluster.fleet,
            ca: self.cluster.ca.clone(),
            token,
            is_second: host.is_some(),
            proxied_url: self.cluster.proxied_url(),
            // Resolvers prefer addresses near their own, and the first two nodes are equally near
            // to the calling thread's.
            network: host.map(|host| host.namespace),
        };
        self.machines += 1;
        Machine::new(
            &access,
            self.tool,
            &format!("{}-{role:?}", self.machines),
            printed,
        )
    }

    /// Makes the DNS name resolve to this node first, and checks that the machines' resolver keeps
    /// that order.
    pub(super) fn prefer(&self, node: usize) -> Result<()> {
        self.cluster.prefer(node)?;
        let fleet = &self.cluster.fleet;
        let expected = fleet.testbed()?.address(fleet.namespace_number(node)?);
        let used = self
            .cluster
            .curl("/status", &["-o", "/dev/null", "-w", "%{remote_ip}"])?;
        ensure!(
            used == expected.to_string(),
            "clients use {used}, not {expected}"
        );
        Ok(())
    }

    /// Uploads a new blob, and returns `false` if the cache is too full for it.
    pub(super) fn upload(&mut self, size: usize) -> Result<bool> {
        self.fillers += 1;
        let data = random::bytes(self.fillers, size);
        let file = self.cluster.fleet.trial().dir().join("filler");
        std::fs::write(&file, &data)?;
        let path = format!("/cas/{}", Digest::of(&data).hex());
        let options = [
            "--oauth2-bearer",
            &self.cluster.token,
            "-T",
            &file.to_string_lossy(),
            "-w",
            "%{http_code}",
        ];
        let response = self.cluster.curl(&path, &options)?;
        ensure!(response == "200" || response.ends_with("507"), "{response}");
        Ok(response == "200")
    }
}

fn create_token(cluster: &RoutedCluster, name: &str, option: &str) -> Result<String> {
    let words = ["client-token", "create", name, option];
    let created = cluster.fleet.weir(0, &words, COMMAND_TIMEOUT)?;
    let token = created.lines().find(|line| !line.contains(' '));
    Ok(token.context("no token")?.to_owned())
}
