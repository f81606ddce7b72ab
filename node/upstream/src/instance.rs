//! A handle for making one caller's requests to one instance of an upstream.

use std::{sync::Arc, time::Duration};

use http::HeaderValue;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;
use weir_core::{Digest, Keyspace};
use weir_metadata::upstreams::Upstream;
use weir_proto::reapi;
use weir_reapi::digest;

use super::{Client, failure::Failure};

#[derive(Clone)]
pub(super) struct RemoteInstance {
    pub(super) client: Arc<Client>,
    /// The name of the instance at the upstream.
    pub(super) instance: String,
    /// The name that is sent to a server that rejects `instance`, unless the two are equal.
    pub(super) default_instance: Option<String>,
    /// The caller's keyspace, in which the digests of refs are interpreted.
    pub(super) space: Keyspace,
    pub(super) via: HeaderValue,
    /// The timeout for the start of a response. If it is `None`, the stall timeout applies.
    pub(super) response_timeout: Option<Duration>,
    /// Set if this handle is used for one transfer of a background copy.
    pub(super) background: Option<Arc<Background>>,
}

pub(super) struct Background {
    /// Cancelled once a client is waiting for the transfer, which then loses its low priority.
    pub(super) promoted: CancellationToken,
    pub(super) _permit: OwnedSemaphorePermit,
}

impl RemoteInstance {
    /// Creates a handle for the upstream instance that corresponds to the local instance `local`.
    pub(super) fn new(client: Arc<Client>, local: &str, space: Keyspace, via: HeaderValue) -> Self {
        let instance = remote_name(&client.config, local);
        let default = client.config.upstream_instance.clone().unwrap_or_default();
        Self {
            default_instance: Some(default).filter(|name| *name != instance),
            instance,
            client,
            space,
            via,
            response_timeout: None,
            background: None,
        }
    }

    /// Waits until the rate limit admits these bytes.
    pub(super) async fn admit(&self, bytes: u64) {
        let rate = &self.client.rate;
        match &self.background {
            Some(background) => rate.admit_low_priority(bytes, &background.promoted).await,
            None => rate.admit(bytes).await,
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

/// Parses a digest in an upstream's response, and places it in the keyspace `space`.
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
