//! The arguments of `weir upstream add`, which are also a section of the document of `weir apply`.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use weir_core::types::units::{parse_duration_ms, parse_rate, parse_seconds};
use weir_proto::{cluster as proto, cluster::AddUpstreamRequest};
use weir_upstream::Address;

use super::ca_option::read_ca;

#[derive(Args)]
pub(crate) struct Add {
    /// A name for it; if several upstreams have a ref, the first name in order wins
    pub(crate) name: String,
    /// Its address: https:// or grpcs://, or without TLS http:// or grpc://
    url: String,
    /// Ask it only for this instance and those below it; for all by default
    #[arg(long, value_name = "PREFIX")]
    instance: Option<String>,
    /// The name that replaces that prefix in requests to the upstream
    #[arg(long, value_name = "NAME")]
    upstream_instance: Option<String>,
    /// Address of its blobs, if another server has them; it is asked for action results too
    #[arg(long, value_name = "URL")]
    storage_url: Option<String>,
    /// Its CA or its self-signed certificate, instead of the system's CAs; read now, on this machine
    #[arg(long, value_name = "FILE")]
    upstream_ca: Option<PathBuf>,
    /// Absolute path of a file on each node: a bearer token, `Basic USER:PASSWORD`, or `HEADER: VALUE`
    #[arg(long, value_name = "PATH")]
    upstream_token_file: Option<String>,
    /// Absolute path of a client certificate, on each node
    #[arg(long, value_name = "PATH")]
    upstream_cert: Option<String>,
    /// Absolute path of its private key, if that has a file of its own
    #[arg(long, value_name = "PATH", requires = "upstream_cert")]
    upstream_key: Option<String>,
    /// Also copy the build trees, build roots and sources of artifacts
    #[arg(long)]
    build_trees: bool,
    /// Age at which a copied ref or action result is compared with the upstream's again
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_seconds)]
    refresh: u32,
    /// Remove copies that the upstream no longer has, also if it evicted them; pinned and archived ones stay
    #[arg(long)]
    pub(crate) drop_absent: bool,
    /// Time after which a lookup counts as a miss
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = parse_duration_ms)]
    lookup_timeout: u64,
    /// Maximum bytes per second that each node reads from it, e.g. 100MiB; no limit by default
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Replace the upstream of this name; omitted options return to their defaults
    #[arg(long)]
    replace: bool,
    /// Add it without checking that it responds
    #[arg(long)]
    no_check: bool,
}

impl Add {
    pub(crate) fn request(self) -> anyhow::Result<AddUpstreamRequest> {
        let instance = |name: String| name.trim().trim_matches('/').to_owned();
        let storage_url = self.storage_url.as_deref().map(checked_url).transpose();
        let upstream = proto::Upstream {
            name: self.name,
            url: checked_url(&self.url)?,
            storage_url: storage_url.context("--storage-url")?,
            instance: self.instance.map(instance).unwrap_or_default(),
            upstream_instance: self.upstream_instance.map(instance),
            ca: self.upstream_ca.as_deref().map(read_ca).transpose()?,
            token_file: self.upstream_token_file,
            cert_file: self.upstream_cert,
            key_file: self.upstream_key,
            build_trees: self.build_trees,
            refresh_seconds: self.refresh,
            timeout_ms: self.lookup_timeout.try_into().unwrap_or(u32::MAX),
            bytes_per_second: self.rate.unwrap_or(0),
            drop_absent: self.drop_absent,
        };
        Ok(AddUpstreamRequest {
            upstream: Some(upstream),
            replace: self.replace,
            skip_check: self.no_check,
        })
    }
}

/// Validates and normalizes a URL. The node validates it too, but a password in it must not leave
/// this machine.
fn checked_url(url: &str) -> anyhow::Result<String> {
    url.parse::<Address>()?;
    Ok(url.trim().trim_end_matches('/').into())
}
