//! Finds configuration values that are valid but probably not what was intended. They are used as
//! written, and never stop a node.

use std::net::IpAddr;

use rustls::pki_types::ServerName;
use weir_core::{
    memory::{self, MemoryShares},
    types::units::display::bytes_text,
};

use super::{Config, log_filter::shows_weir};

/// A list of configuration keys, each with a warning about its value.
pub(super) type Warnings = Vec<(&'static str, String)>;

pub(super) fn warnings(config: &Config) -> Warnings {
    let mut warnings = Warnings::new();
    let mut warn = |key, warning: Option<String>| warnings.extend(warning.map(|text| (key, text)));
    for (key, address) in [
        ("advertise.client", &config.advertise.client),
        ("advertise.peer", &config.advertise.peer),
        ("advertise.admin", &config.advertise.admin),
    ] {
        warn(key, address.as_deref().and_then(unreachable_address));
    }
    for seed in &config.node.seeds {
        warn("node.seeds", unreachable_address(seed));
    }
    for proxy in &config.listen.trusted_proxies {
        warn("listen.trusted_proxies", proxy.warning());
    }
    let is_idle = config.acme.accept_terms && !config.acme.is_enabled();
    let idle = || "no certificate is obtained without acme.domains".to_owned();
    warn("acme.accept_terms", is_idle.then(idle));
    for name in &config.tls.names {
        warn("tls.names", unmatched_name(name));
    }
    let filter = &config.log.filter;
    let hidden = || format!("{filter:?} hides all of Weir's log; add a level, such as info");
    warn("log.filter", (!shows_weir(filter)).then(hidden));
    let limit = config.memory_limit();
    let detected = memory::detected_limit();
    let beyond = || {
        format!(
            "this machine or its cgroup allows only {}",
            bytes_text(detected)
        )
    };
    warn("node.memory_limit", (limit > detected).then(beyond));
    warn(
        "api.memory_bytes",
        oversubscription(limit, config.api.memory_bytes),
    );
    warnings
}

fn unreachable_address(address: &str) -> Option<String> {
    let (host, _) = address.rsplit_once(':')?;
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    if ip.is_ok_and(|ip| ip.is_unspecified()) {
        Some(format!(
            "{address:?}: other machines cannot connect to {host}; expected this machine's name or \
             address"
        ))
    } else if host.contains(':') && !host.starts_with('[') {
        Some(format!(
            "{address:?}: an IPv6 address needs brackets and a port, as in \"[fd00::1]:8981\""
        ))
    } else {
        None
    }
}

fn unmatched_name(name: &str) -> Option<String> {
    let is_valid = ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok();
    (!is_valid).then(|| format!("{name:?} matches no client's URL; expected a name or IP address"))
}

fn oversubscription(limit: u64, requests: u64) -> Option<String> {
    let total = MemoryShares::of(limit, requests).total();
    (total > limit && requests > memory::default_request_bytes(limit)).then(|| {
        format!(
            "with this value, the node may use {} under a memory limit of {}; remove the key, or \
             raise the limit",
            bytes_text(total),
            bytes_text(limit)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_doubtful_value_gets_a_warning() {
        for (line, expected) in [
            ("advertise.client = 'cache:1'", None),
            ("advertise.peer = '[fd00::1]:1'", None),
            ("advertise.peer = '0.0.0.0:1'", Some("cannot connect")),
            ("advertise.peer = '[::]:1'", Some("cannot connect")),
            ("advertise.peer = 'fd00::1'", Some("brackets")),
            ("tls.names = ['a', '*.b.c', '::1']", None),
            ("tls.names = ['a;b']", Some("matches no")),
            ("tls.names = ['']", Some("matches no")),
            ("acme.accept_terms = true", Some("without acme.domains")),
            ("log.filter = 'weir_node=debug'", None),
            ("log.filter = 'h2=debug'", Some("hides all")),
        ] {
            let config = Config::parse("weir.toml", line, &[]).expect(line);
            match (&config.warnings[..], expected) {
                ([], None) => {}
                ([warning], Some(cause)) => {
                    assert!(line.starts_with(&warning.key), "{warning}");
                    assert!(warning.message.contains(cause), "{warning}");
                }
                (warnings, _) => panic!("{line}: {warnings:?}"),
            }
        }
    }
}
