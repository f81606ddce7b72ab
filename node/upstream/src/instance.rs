//! One instance of an upstream, as one caller's requests see it.

use std::sync::Arc;

use http::HeaderValue;
use weir_core::{Digest, Keyspace};
use weir_proto::reapi;
use weir_reapi::digest;
use weir_state::upstreams::Upstream;

use super::{Client, failure::Failure};

#[derive(Clone)]
pub(super) struct RemoteInstance {
    pub(super) client: Arc<Client>,
    /// Its name at the upstream.
    pub(super) instance: String,
    /// The caller's keyspace, into which the digests of refs are taken.
    pub(super) space: Keyspace,
    pub(super) via: HeaderValue,
}

impl RemoteInstance {
    /// The counterpart of a local instance that the upstream covers.
    pub(super) fn new(client: Arc<Client>, local: &str, space: Keyspace, via: HeaderValue) -> Self {
        Self {
            instance: remote_name(&client.config, local),
            client,
            space,
            via,
        }
    }
}

fn remote_name(config: &Upstream, local: &str) -> String {
    let Some(prefix) = &config.upstream_instance else {
        return local.into();
    };
    let rest = local.strip_prefix(&config.instance).unwrap_or(local);
    let joined = format!("{prefix}/{}", rest.trim_start_matches('/'));
    joined.trim_matches('/').into()
}

/// Parses a digest of a response.
pub(super) fn parse_digest(
    wire: Option<&reapi::Digest>,
    space: Keyspace,
) -> Result<Digest, Failure> {
    let digest = digest::required(wire, "digest").map_err(Failure::malformed)?;
    Ok(digest.within(space))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_upstream_instance_replaces_the_prefix() {
        for (prefix, replacement, local, remote) in [
            ("", None, "a/b", "a/b"),
            ("a", None, "a/b", "a/b"),
            ("", Some("main"), "", "main"),
            ("", Some("main"), "a", "main/a"),
            ("a", Some(""), "a", ""),
            ("a", Some(""), "a/b/c", "b/c"),
            ("a/b", Some("x/y"), "a/b/c", "x/y/c"),
        ] {
            let config = Upstream {
                instance: prefix.into(),
                upstream_instance: replacement.map(String::from),
                ..Upstream::new("")
            };
            assert_eq!(remote_name(&config, local), remote);
        }
    }
}
