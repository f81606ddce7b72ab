//! Real build tools with the unchanged output of `weir client-config`.
//!
//! Each [`Tool`] has a project whose output differs every time it is really built, so two machines
//! have the same output only after a cache hit. Everything runs with telemetry off, in a network
//! from which only the cache is reachable.

mod daily_use;
mod full_setup;
mod machine;
mod proxy_faults;
mod routed;
mod states;
mod system_tools;
mod table;
mod team;
mod tool;

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};

use self::machine::{Access, Machine, Printed};
pub use self::{
    full_setup::check_full_setup,
    proxy_faults::check_proxy_under_faults,
    routed::{Transfers, check_route},
    states::{check_cache_states, check_states, check_states_through_proxy},
    tool::Tool,
};
use crate::{
    Trial,
    faults::rig::namespace::loopback_only,
    harness::{
        fleet::{Fleet, Options},
        program,
        support::one_node,
    },
    workloads::client::fill,
};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Access rules with which anyone may pull and only CI may push.
const RULES: &str = "[[rule]]\nwho = ['token:ci', 'certificate:ci']\nmay = 'push'\n\
                     [[rule]]\nwho = 'anyone'\nmay = 'pull'\n";

/// Checks that CI pushes with a token and with a certificate, that a developer gets its results
/// and can build others, and that no tool warns. It uses TLS if the tool supports it.
pub fn check_reader_and_writer(trial: &Trial, tool: &Tool) -> Result<()> {
    let _network = loopback_only()?;
    let mut cache = Cache::start(trial, one_node(tool.supports_tls))?;
    cache.require_credentials_to_push()?;

    let pushed = cache.machine(tool, "ci", &["--push"])?.build("one")?;
    let developer = cache.machine(tool, "developer", tool.developer_options)?;
    ensure!(
        developer.build("one")? == pushed,
        "the developer got no hit"
    );
    let local = developer.build("two")?;
    drop(developer);

    let auth = if tool.supports_certificates {
        "certificate"
    } else {
        "token"
    };
    let writer = cache.machine(tool, "second-ci", &["--push", "--auth", auth])?;
    let pushed = writer.build("two")?;
    drop(writer);
    ensure!(pushed != local, "the developer's result was stored");
    let reader = cache.machine(tool, "reader", &["--read-only", "--auth", "token"])?;
    ensure!(reader.build("two")? == pushed, "no push with a {auth}");
    // This token may push, so only the configuration keeps the reader from doing so.
    if tool.has_read_only_setting {
        let local = reader.build("three")?;
        drop(reader);
        let other = cache.machine(tool, "second-reader", &["--read-only"])?;
        ensure!(other.build("three")? != local, "--read-only has pushed");
    }
    Ok(())
}

/// Checks that the default configuration pushes to a cluster without access rules.
pub fn check_open_cluster(trial: &Trial, tool: &Tool) -> Result<()> {
    let _network = loopback_only()?;
    let cache = Cache::start(trial, one_node(true))?;
    let first = cache.machine(tool, "first", &[])?.build("one")?;
    let second = cache.machine(tool, "second", &[])?.build("one")?;
    ensure!(first == second, "the second machine got no hit");
    Ok(())
}

/// Checks that the configuration for a node with TLS breaks no build of a tool without TLS.
pub fn check_unsupported_tls(trial: &Trial, tool: &Tool) -> Result<()> {
    let _network = loopback_only()?;
    let cache = Cache::start(trial, one_node(true))?;
    for role in ["--push", "--read-only"] {
        cache.machine(tool, &role[2..], &[role])?.build("one")?;
    }
    Ok(())
}

/// Checks that a tool does not warn when the cache is too full for its uploads.
pub fn check_full_cache(trial: &Trial, tool: &Tool) -> Result<()> {
    let _network = loopback_only()?;
    let mut options = one_node(false);
    options.settings = vec![
        "store.segment_bytes=4MiB".into(),
        "store.capacity=32MiB".into(),
    ];
    options.may_fill = true;
    let cache = Cache::start(trial, options)?;
    fill(&cache.fleet.node(0).client, 1)?;
    let first = cache.machine(tool, "first", &["--push"])?.build("one")?;
    let second = cache.machine(tool, "second", &["--push"])?.build("one")?;
    ensure!(first != second, "the cache was not full");
    Ok(())
}

/// Checks that Bazel can still use the outputs of its cache hits after the node is killed.
pub fn check_killed_node(trial: &Trial, bazel: &Tool) -> Result<()> {
    let _network = loopback_only()?;
    let mut cache = Cache::start(trial, one_node(true))?;
    let pushed = cache.machine(bazel, "ci", &["--push"])?.build("one")?;
    let developer = cache.machine(bazel, "developer", &["--read-only"])?;
    ensure!(
        developer.build("one")? == pushed,
        "the developer got no hit"
    );
    cache.fleet.kill(0);
    let script = format!("echo changed > suffix\n{}", bazel.build);
    developer.run(&script).map(drop)
}

/// A single node, and CI's token once it has been created.
struct Cache {
    fleet: Fleet,
    token: String,
}

impl Cache {
    fn start(trial: &Trial, options: Options) -> Result<Cache> {
        Ok(Cache {
            fleet: Fleet::on_loopback(trial, options)?,
            token: String::new(),
        })
    }

    fn require_credentials_to_push(&mut self) -> Result<()> {
        self.fleet.certs(&["client", "ci"])?;
        self.token = self
            .weir(&["client-token", "create", "ci"])?
            .trim()
            .to_owned();
        let file = self.fleet.trial().dir().join("access.toml");
        fs::write(&file, self.weir(&["access"])? + RULES)?;
        let file = file.to_str().context("the path is not UTF-8")?;
        let words = ["access", "set", file, "--node", &self.fleet.node(0).admin];
        self.fleet.weir(0, &words, COMMAND_TIMEOUT).map(drop)
    }

    /// Returns a new machine, configured with the output of `weir client-config TOOL OPTIONS`.
    fn machine<'a>(&self, tool: &'a Tool, name: &str, options: &[&str]) -> Result<Machine<'a>> {
        let mut args = [&["client-config", tool.name, "--private-ca"], options].concat();
        let url = self.fleet.node(0).client.replace("127.0.0.1", "localhost");
        if tool.needs_host_name {
            args.extend(["--url", &url]);
        }
        let text = self.weir(&args)?;
        args.push("--json");
        let printed: Printed = serde_json::from_str(&self.weir(&args)?)?;
        ensure!(
            printed.config == text,
            "--json prints a different configuration"
        );
        let access = Access {
            fleet: &self.fleet,
            ca: self.fleet.certificate("ca.pem"),
            token: &self.token,
            network: None,
            is_second: false,
            proxied_url: None,
        };
        Machine::new(&access, tool, name, &printed)
    }

    /// Runs `weir` with a home directory that no client machine uses, and returns its standard
    /// output.
    fn weir(&self, args: &[&str]) -> Result<String> {
        let node = self.fleet.node(0);
        let mut command = Command::new(program::weir(self.fleet.trial())?);
        command.args(args).args(["--node", &node.admin]);
        let output = command.env_clear().env("HOME", &node.dir).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "weir {args:?}: {errors}");
        Ok(String::from_utf8(output.stdout)?)
    }
}
