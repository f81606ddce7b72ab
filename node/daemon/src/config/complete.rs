//! Completes a parsed configuration with what follows from its values.

use std::path::{Path, PathBuf};

use super::{Config, warnings::Warnings};

/// Derives the defaults that depend on `acme.domains`, and expands `~` to `home` in paths. Returns a
/// warning for each path that still starts with `~`.
pub(super) fn complete(config: &mut Config, home: Option<&Path>) -> Warnings {
    // DNS ignores case and the final dot, but nodes compare their lists of domains as text.
    for typed in std::mem::take(&mut config.acme.domains) {
        let name = typed.trim_end_matches('.').to_lowercase();
        if !config.acme.domains.contains(&name) {
            config.acme.domains.push(name);
        }
    }
    if let Some(domain) = config.acme.domains.first() {
        (config.advertise.client).get_or_insert_with(|| format!("{domain}:443"));
        // The ports use TLS from the start, and names outside `acme.domains` get a certificate from
        // the cluster CA.
        if config.tls.names.is_empty() {
            config.tls.names.push("localhost".into());
        }
    }
    let tls = &mut config.tls;
    let paths = [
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
    ];
    let warnings = paths
        .into_iter()
        .filter_map(|(key, path)| Some((key, expand_home(path?, home)?)));
    warnings.collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tilde_stands_for_the_home_directory() {
        let text = "node.data = '~/weir'\ntls.key = '~/k.pem'\ntls.certificate = '~weir'";
        let mut config: Config = toml::from_str(text).unwrap();
        assert!(complete(&mut config, Some(Path::new("/home/ci"))).is_empty());
        assert_eq!(config.node.data, Path::new("/home/ci/weir"));
        assert_eq!(config.tls.key.unwrap(), Path::new("/home/ci/k.pem"));
        assert_eq!(config.tls.certificate.unwrap(), Path::new("~weir"));
    }

    #[test]
    fn without_a_home_directory_a_tilde_stays_and_gets_a_warning() {
        let mut path = PathBuf::from("~/weir");
        assert!(expand_home(&mut path, None).unwrap().contains("named ~"));
        assert_eq!(path, Path::new("~/weir"));
    }
}
