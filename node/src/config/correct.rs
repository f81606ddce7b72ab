//! Handles configuration values that are valid but probably not what was intended. They are
//! corrected if the intent is clear. They produce warnings, and never stop a node.

use std::{
    net::{IpAddr, Ipv6Addr},
    path::{Path, PathBuf},
};

use rustls::pki_types::ServerName;
use tracing::level_filters::LevelFilter;
use weir_core::{
    memory::{self, MemoryShares},
    types::units::display::bytes_text,
};

use super::Config;

/// A list of configuration keys, each with a warning about its value.
type Warnings = Vec<(&'static str, String)>;

/// Corrects likely mistakes in a configuration, and returns the warnings. `home` is the directory
/// that `~` expands to.
pub(super) fn correct(config: &mut Config, home: Option<&Path>) -> Warnings {
    let mut warnings = Warnings::new();
    let mut warn = |key, warning: Option<String>| warnings.extend(warning.map(|text| (key, text)));
    let advertise = &mut config.advertise;
    for (key, address) in [
        ("advertise.client", &mut advertise.client),
        ("advertise.peer", &mut advertise.peer),
        ("advertise.admin", &mut advertise.admin),
    ] {
        warn(key, address.as_mut().and_then(correct_address));
    }
    for seed in &mut config.node.seeds {
        warn("node.seeds", correct_address(seed));
    }
    for proxy in &config.listen.trusted_proxies {
        warn("listen.trusted_proxies", proxy.warning());
    }
    for typed in std::mem::take(&mut config.acme.domains) {
        let (names, warning) = certificate_names(&typed);
        let names = names
            .iter()
            .map(|it| it.trim_end_matches('.').to_lowercase());
        for name in names {
            if !config.acme.domains.contains(&name) {
                config.acme.domains.push(name);
            }
        }
        warn("acme.domains", warning);
    }
    let is_idle = config.acme.accept_terms && !config.acme.is_enabled();
    let idle = || "no certificate is obtained without acme.domains".to_owned();
    warn("acme.accept_terms", is_idle.then(idle));
    if let Some(domain) = config.acme.domains.first() {
        (config.advertise.client).get_or_insert_with(|| format!("{domain}:443"));
        // The ports use TLS from the start, and names outside `acme.domains` get a certificate from
        // the cluster CA.
        if config.tls.names.is_empty() {
            config.tls.names.push("localhost".into());
        }
    }
    let tls = &mut config.tls;
    for typed in std::mem::take(&mut tls.names) {
        let (names, warning) = certificate_names(&typed);
        tls.names.extend(names);
        warn("tls.names", warning);
    }
    for (key, path) in [
        ("node.data", Some(&mut config.node.data)),
        ("tls.certificate", tls.certificate.as_mut()),
        ("outbound.ca", config.outbound.ca.as_mut()),
        (
            "outbound.proxy_credentials",
            config.outbound.proxy_credentials.as_mut(),
        ),
        ("tls.key", tls.key.as_mut()),
        ("tls.client_ca", tls.client_ca.as_mut()),
        ("tls.client_crl", tls.client_crl.as_mut()),
        ("tls.client_certificates", tls.client_certificates.as_mut()),
    ] {
        warn(key, path.and_then(|path| expand_home(path, home)));
    }
    let (filter, warning) = log_filter(&config.log.filter);
    config.log.filter = filter;
    warn("log.filter", warning);
    let (limit, detected) = (config.memory_limit(), memory::detected_limit());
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

/// Strips the scheme and path from a URL, so that `https://cache:8980/` becomes `cache:8980`.
fn without_url(text: &str) -> &str {
    let text = text.trim();
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
    rest.split('/').next().unwrap_or_default()
}

fn correct_address(address: &mut String) -> Option<String> {
    let corrected = without_url(address).to_owned();
    let typed = std::mem::replace(address, corrected);
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    if ip.is_ok_and(|ip| ip.is_unspecified()) {
        Some(format!(
            "{typed:?}: other machines cannot connect to {host}; expected this machine's name or \
             address"
        ))
    } else if host.contains(':') && !host.starts_with('[') {
        Some(format!(
            "{typed:?}: an IPv6 address needs brackets and a port, as in \"[fd00::1]:8981\""
        ))
    } else {
        (typed != *address).then(|| format!("{typed:?} is read as {address:?}; expected host:port"))
    }
}

/// Splits one entry of `tls.names` into host names, and returns a warning if it was malformed.
fn certificate_names(typed: &str) -> (Vec<String>, Option<String>) {
    let words = typed.split([',', ' ']).filter(|word| !word.is_empty());
    let names: Vec<_> = words.map(|word| host_of(word).to_owned()).collect();
    let is_valid = |name: &String| {
        let name = name.strip_prefix("*.").unwrap_or(name);
        ServerName::try_from(name).is_ok()
    };
    if names.is_empty() || !names.iter().all(is_valid) {
        let warning = format!("{typed:?} matches no client's URL; expected a name or IP address");
        return (vec![typed.into()], Some(warning));
    }
    let warning = (names != [typed]).then(|| {
        format!("{typed:?} is read as {names:?}; expected one name, without scheme or port")
    });
    (names, warning)
}

fn host_of(text: &str) -> &str {
    let address = without_url(text);
    match address.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None if address.parse::<Ipv6Addr>().is_ok() => address,
        None => address.split(':').next().unwrap_or_default(),
    }
}

/// Expands a leading `~/`, unless the path exists under a directory literally named `~`. Earlier
/// versions created such a directory, and it may contain a node's data.
fn expand_home(path: &mut PathBuf, home: Option<&Path>) -> Option<String> {
    let rest = path.strip_prefix("~").ok()?;
    match home.filter(|_| !path.exists()) {
        Some(home) => {
            *path = home.join(rest);
            None
        }
        None => Some(format!(
            "{path:?} is in a directory named ~, not in the home directory; use an absolute path"
        )),
    }
}

/// Corrects common misspellings of levels in a log filter, and warns if the filter hides all of
/// Weir's log. An unknown word is parsed as a module name, which disables all other logging.
pub(crate) fn log_filter(typed: &str) -> (String, Option<String>) {
    let corrected = typed.split(',').map(|directive| {
        let (module, level) = directive.split_at(directive.rfind('=').map_or(0, |at| at + 1));
        let level = match level.trim().to_lowercase().as_str() {
            "err" | "errors" | "fatal" | "critical" => "error",
            "warning" | "warnings" => "warn",
            "information" | "notice" => "info",
            "verbose" => "debug",
            _ => level.trim(),
        };
        format!("{}{level}", module.trim_start())
    });
    let corrected: Vec<_> = corrected.collect();
    let shows_weir = |it: &String| it.parse::<LevelFilter>().is_ok() || it.starts_with("weir");
    let warning = (!corrected.iter().any(shows_weir)).then(|| {
        format!("{typed:?} hides all of Weir's log; expected error, warn, info, debug or trace")
    });
    (corrected.join(","), warning)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_corrected_or_gets_a_warning() {
        for (line, expected, warning) in [
            ("advertise.client = 'cache:1'", "'cache:1'", ""),
            ("advertise.peer = '[fd00::1]:1'", "'[fd00::1]:1'", ""),
            (
                "advertise.client = 'https://cache:1/'",
                "'cache:1'",
                "read as",
            ),
            (
                "advertise.peer = '0.0.0.0:1'",
                "'0.0.0.0:1'",
                "cannot connect",
            ),
            ("advertise.peer = '[::]:1'", "'[::]:1'", "cannot connect"),
            ("advertise.peer = 'fd00::1'", "'fd00::1'", "brackets"),
            ("node.seeds = ['http://a:1']", "['a:1']", "read as"),
            (
                "tls.names = ['a', '*.b.c', '::1']",
                "['a', '*.b.c', '::1']",
                "",
            ),
            ("tls.names = ['cache:8980']", "['cache']", "read as"),
            ("tls.names = ['https://cache/']", "['cache']", "read as"),
            ("tls.names = ['[::1]:8980']", "['::1']", "read as"),
            ("tls.names = ['a, b']", "['a', 'b']", "read as"),
            ("tls.names = ['a;b']", "['a;b']", "matches no"),
            ("tls.names = ['']", "['']", "matches no"),
            ("acme.accept_terms = true", "true", "without acme.domains"),
            ("node.data = '~/weir'", "'/home/ci/weir'", ""),
            ("node.data = '~weir'", "'~weir'", ""),
            ("tls.key = '~/k.pem'", "'/home/ci/k.pem'", ""),
            ("log.filter = 'WARNING'", "'warn'", ""),
            ("log.filter = 'info, h2=warning'", "'info,h2=warn'", ""),
            ("log.filter = 'weir_node=debug'", "'weir_node=debug'", ""),
            ("log.filter = 'loud'", "'loud'", "hides all"),
        ] {
            let mut config: Config = toml::from_str(line).unwrap();
            let warnings = correct(&mut config, Some(Path::new("/home/ci")));
            let key = line.split(' ').next().unwrap();
            let expected: Config = toml::from_str(&format!("{key} = {expected}")).unwrap();
            assert_eq!(config.to_toml(), expected.to_toml(), "{line}");
            match &warnings[..] {
                [] => assert_eq!(warning, "", "{line}"),
                [(at, text)] if !warning.is_empty() => {
                    assert!(*at == key && text.contains(warning), "{text}");
                }
                _ => panic!("{line}: {warnings:?}"),
            }
        }
    }

    #[test]
    fn without_a_home_directory_a_tilde_stays_and_gets_a_warning() {
        let mut path = PathBuf::from("~/weir");
        assert!(expand_home(&mut path, None).unwrap().contains("named ~"));
        assert_eq!(path, Path::new("~/weir"));
    }
}
