//! Configuration file of one node (`weir.toml`).
//!
//! It has one section for each component. Components import their section from here, and this
//! module imports none of them, apart from the store and Raft, which define their own.
//! Values that must be the same on all nodes are cluster settings
//! instead ([`weir_metadata::Settings`]).
//!
//! Every key has a default. All errors are reported together, each with its file, line, key and the
//! expected value.

mod advertise;
mod capacity;
mod complete;
mod log_filter;
mod read;
mod start;
mod trace;
mod warnings;

use std::{
    env,
    net::IpAddr,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use weir_core::{memory, text_file, types::units::deserialize::bytes};
use weir_metadata::membership::labels::{check_label, check_weight};
use weir_raft::RaftConfig;
use weir_store::StoreConfig;

pub use advertise::{Addresses, AdvertiseConfig};
pub(crate) use log_filter::parse_log_filter;
use read::Override;
pub use read::{ConfigError, Fault};
pub use start::PRIVATE_RULES;
pub use start::StartOptions;
pub use trace::TraceConfig;
pub(crate) use weir_auth::tls::{TlsConfig, acme::AcmeConfig};
pub use weir_listener::config::ApiConfig;
pub(crate) use weir_listener::config::{ListenConfig, ShutdownConfig};
pub use weir_net::outbound::OutboundConfig;

/// Maximum number of addresses in `node.seeds`. A node without a leader calls all of them once a
/// second.
const MAX_SEEDS: usize = 128;

/// Minimum value of `node.memory_limit`. Half of it is the fixed overhead of the process.
const MIN_MEMORY_LIMIT: u64 = 128 << 20;

/// The configuration of a node: the contents of `weir.toml`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    pub node: NodeConfig,
    pub listen: ListenConfig,
    pub advertise: AdvertiseConfig,
    pub store: StoreConfig,
    pub raft: RaftConfig,
    pub tls: TlsConfig,
    pub acme: AcmeConfig,
    pub api: ApiConfig,
    pub outbound: OutboundConfig,
    pub shutdown: ShutdownConfig,
    pub upgrade: UpgradeConfig,
    pub log: LogConfig,
    pub trace: TraceConfig,
    /// Warnings about values that are probably not what was intended.
    #[serde(skip)]
    pub warnings: Vec<Fault>,
    #[serde(skip)]
    pub start: StartOptions,
}

/// `[node]`: identity and labels of this node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NodeConfig {
    /// The node's human-readable name, which must be unique in the cluster. Defaults to the host
    /// name.
    pub name: String,
    /// The failure domain: a rack, a building or a cloud zone that may fail as a
    /// whole. Copies of a blob are placed in different zones. Nodes of one zone are
    /// assumed to fail together.
    pub zone: String,
    /// A label that identifies the machine if it runs several nodes (one per disk). Copies of a
    /// blob are placed on different hosts where possible. This is not an address. Defaults to the
    /// host name.
    pub host: String,
    /// The node's share of the blobs relative to other nodes, from 1 to 64. A node with weight 2
    /// holds twice as many as one with weight 1. Set it in proportion to `store.capacity`.
    pub weight: u32,
    /// The data directory: everything that this node stores is below it. Moving it to
    /// another machine moves the node.
    pub data: PathBuf,
    /// Peer addresses (`host:port`) to try if no other node is reachable at its last known address.
    /// One working address is enough, and the list may include this node's own.
    pub seeds: Vec<String>,
    /// Memory limit of the whole process, from which the shares for requests, connections, caches
    /// and the index are derived. The default of 0 uses the cgroup's limit, or else the machine's
    /// memory.
    #[serde(deserialize_with = "bytes")]
    pub memory_limit: u64,
}

/// `[upgrade]`: how an upgrade ends. This cannot be a cluster setting, because nodes of the previous
/// release must be able to read those until the upgrade is finalized.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct UpgradeConfig {
    /// `true` to keep the cluster from finalizing an upgrade by itself.
    pub hold: bool,
}

/// `[log]`: settings of the log, which is written to standard error.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// The log filter: a level (`error`, `warn`, `info`, `debug`, `trace`), or levels by module
    /// (`info,weir_raft=debug`). The variable `WEIR_LOG` overrides it. By default openraft
    /// logs only errors, and nothing for a rejected membership change, whose caller receives the
    /// error.
    pub filter: String,
    /// The log format: `text` for people, or `json` for machines (one object per line).
    pub format: LogFormat,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

impl Default for NodeConfig {
    fn default() -> Self {
        let name = system_name();
        // Strip the domain, since this is only a label.
        let host = name.split('.').next().unwrap_or(&name).to_owned();
        Self {
            name: host.clone(),
            zone: "default".into(),
            host,
            weight: 1,
            data: "/var/lib/weir".into(),
            seeds: Vec::new(),
            memory_limit: 0,
        }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            filter: "info,openraft=error,openraft::raft::api::management=off".into(),
            format: LogFormat::Text,
        }
    }
}

impl Config {
    /// Returns `true` if the client port serves TLS, with an issued certificate or one from a file.
    pub fn has_client_tls(&self) -> bool {
        self.tls.is_issued() || self.tls.certificate.is_some()
    }

    /// Reads a file; environment variables of the form `WEIR_SECTION__KEY` override it, and
    /// `overrides` of the form `section.key=value` override both.
    pub fn load(path: &Path, overrides: &[String]) -> Result<Self, ConfigError> {
        let text = text_file::read(path).map_err(|error| ConfigError::unreadable(path, &error))?;
        let variables = env::vars_os().filter_map(Override::variable);
        let overrides = variables.chain(overrides.iter().map(Override::argument));
        Self::read(&path.display().to_string(), &text, overrides)
    }

    /// Parses the text of a configuration file. `place` is the name used for it in errors.
    pub fn parse(place: &str, text: &str, overrides: &[String]) -> Result<Self, ConfigError> {
        Self::read(place, text, overrides.iter().map(Override::argument))
    }

    fn read(
        place: &str,
        text: &str,
        overrides: impl Iterator<Item = Override>,
    ) -> Result<Self, ConfigError> {
        let (config, mut faults) = read::parse(place, text);
        let overrides: Vec<_> = overrides.collect();
        let is_given = |key| read::is_given(key, text, &overrides);
        let given = ["api.memory_bytes", "api.max_result_bytes"].map(is_given);
        let labels = Vec::from_iter(start::LABEL_KEYS.into_iter().filter(|key| is_given(key)));
        let (mut config, rejected) = read::apply_overrides(config, overrides.into_iter());
        config.start.given_labels = labels;
        faults.extend(rejected);
        let defaults = ApiConfig::within(config.memory_limit());
        if !given[0] {
            config.api.memory_bytes = defaults.memory_bytes;
        }
        if !given[1] {
            config.api.max_result_bytes = defaults.max_result_bytes;
        }
        let unexpanded = complete::complete(&mut config, env::home_dir().as_deref());
        let warnings = unexpanded.into_iter().chain(warnings::warnings(&config));
        let warnings = warnings.map(|(key, message)| Fault::new(place, key, message));
        config.warnings = warnings.collect();
        faults.extend(config.check(place));
        if faults.is_empty() {
            Ok(config)
        } else {
            Err(ConfigError { faults })
        }
    }

    /// Returns the node's memory limit in bytes, whether configured or detected.
    #[must_use]
    pub fn memory_limit(&self) -> u64 {
        match self.node.memory_limit {
            0 => memory::detected_limit(),
            configured => configured,
        }
    }

    /// Formats the configuration as TOML, including keys with default values.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string_pretty(self).expect("plain values always have a TOML form")
    }

    /// Returns all configuration keys in the form `section.key`.
    pub fn keys() -> Vec<String> {
        // Unlike TOML, JSON includes the keys that have no value.
        let sections = serde_json::json!(Self::default());
        let sections = sections.as_object().into_iter().flatten();
        let keys = sections.flat_map(|(section, keys)| {
            let keys = keys.as_object().into_iter().flatten();
            keys.map(move |(key, _)| format!("{section}.{key}"))
        });
        keys.collect()
    }

    /// Returns the name of the environment variable that overrides `key`.
    pub fn variable(key: &str) -> String {
        format!("WEIR_{}", key.replace('.', "__").to_uppercase())
    }

    /// Checks the ranges and relations that the types do not express.
    fn check(&self, place: &str) -> Vec<Fault> {
        let mut faults = Vec::new();
        let mut expect = |holds: bool, key: &str, message: String| {
            if !holds {
                faults.push(Fault::new(place, key, message));
            }
        };
        for (key, text) in [
            ("node.name", &self.node.name),
            ("node.zone", &self.node.zone),
            ("node.host", &self.node.host),
        ] {
            if let Err(message) = check_label(text) {
                expect(false, key, message);
            }
        }
        if let Err(message) = check_weight(self.node.weight) {
            expect(false, "node.weight", message);
        }
        let message = "empty: expected the path of a directory".into();
        expect(!self.node.data.as_os_str().is_empty(), "node.data", message);
        for (key, address) in [
            ("advertise.client", &self.advertise.client),
            ("advertise.peer", &self.advertise.peer),
            ("advertise.admin", &self.advertise.admin),
        ] {
            if let Some(address) = address {
                let message = format!("{address:?}: expected host:port");
                expect(is_host_and_port(address), key, message);
            }
        }
        for seed in &self.node.seeds {
            let message = format!("{seed:?}: expected host:port, such as cache-1.example:8981");
            expect(is_host_and_port(seed), "node.seeds", message);
        }
        for name in &self.tls.names {
            let message =
                format!("{name:?}: expected one name or IP address, without scheme or port");
            expect(is_one_name(name), "tls.names", message);
        }
        let message = format!("expected at most {MAX_SEEDS} addresses");
        expect(self.node.seeds.len() <= MAX_SEEDS, "node.seeds", message);
        let limit = self.node.memory_limit;
        let message =
            format!("{limit}: expected a size of at least 128MiB, or 0 to detect the limit");
        expect(
            limit == 0 || limit >= MIN_MEMORY_LIMIT,
            "node.memory_limit",
            message,
        );
        if let Err(message) = parse_log_filter(&self.log.filter) {
            expect(false, "log.filter", message);
        }
        if let Err(error) = self.store.check() {
            expect(false, "store", error.to_string());
        }
        let others = self.listen.faults().into_iter();
        let others = others.chain(self.raft.faults()).chain(self.api.faults());
        let others = others.chain(self.trace.faults()).chain(self.tls.faults());
        let others = others
            .chain(self.acme.faults())
            .chain(self.outbound.faults());
        for (key, message) in others.chain(self.shutdown.faults()) {
            expect(false, key, message);
        }
        faults
    }
}

fn is_host_and_port(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && !host.contains(['/', ' '])
            && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
}

/// Returns `false` for a URL, an address with a port, or several names.
fn is_one_name(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok() || !text.contains([':', '/', '[', ',', ' '])
}

/// Returns the machine's host name (`uname -n`), or "localhost" if it has none.
fn system_name() -> String {
    let name = rustix::system::uname();
    match name.nodename().to_string_lossy() {
        name if name.is_empty() => "localhost".to_owned(),
        name => name.into_owned(),
    }
}

#[cfg(test)]
mod tests;
