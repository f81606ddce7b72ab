//! Admin calls for upstreams.

use std::{ops::RangeInclusive, path::Path};

use anyhow::{Context, ensure};
use futures::future::join_all;
use tonic::Status;
use weir_auth::access::Access;
use weir_core::{
    conversions,
    types::{
        instance_name::{InstanceScope, is_unprintable},
        units::display::names_text,
    },
};
use weir_metadata::{
    ClusterState, Command,
    upstreams::{self, Upstream},
};
use weir_net::pem;
use weir_proto::cluster::{self as proto, AddUpstreamRequest, ListUpstreamsResponse, UpstreamRow};
use weir_upstream::{Address, CheckError, Client};

use crate::{configuration::change::Change, guard::Guard, sources::Sources};

const REFRESH_SECONDS: RangeInclusive<u32> = 1..=365 * 86_400;
const TIMEOUT_MS: RangeInclusive<u32> = 100..=60_000;

/// Minimum rate limit of an upstream. At a lower rate, a single batch would wait for more than a
/// minute.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

impl Sources {
    pub(crate) async fn add_upstream(
        &self,
        request: AddUpstreamRequest,
        guard: &Guard,
    ) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        let change = self.upstream_change(&state, request).await?;
        change.commit(&self.cluster, &state, guard).await
    }

    /// Validates an upstream and, if it is new or different, checks that this node can use it.
    pub(crate) async fn upstream_change(
        &self,
        state: &ClusterState,
        request: AddUpstreamRequest,
    ) -> Result<Change, Status> {
        let (name, config) = from_message(request.upstream.unwrap_or_default());
        upstreams::check_name(&name).map_err(Status::invalid_argument)?;
        let servers =
            validate(&config).map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
        let mut message = match state.upstreams.get(&name) {
            None => format!("added the upstream {name}"),
            Some(existing) if *existing == config => {
                return Ok(Change::none(format!(
                    "nothing changes: the upstream {name} has these options already"
                )));
            }
            Some(_) if request.replace => format!("replaced the upstream {name}"),
            Some(_) => {
                return Err(Status::already_exists(format!(
                    "there is an upstream named {name} already; use --replace to change it"
                )));
            }
        };
        let mut rejects_unknown_instances = false;
        if !request.skip_check {
            let checked = weir_upstream::check(&name, &config, self.cluster.id).await;
            let services = checked.map_err(|error| {
                Status::failed_precondition(match error {
                    CheckError::Loop(_) => error.to_string(),
                    CheckError::Failed { .. } => {
                        format!("this node cannot use {error}; --no-check adds it anyway")
                    }
                })
            })?;
            message += &format!("\n{services}");
            rejects_unknown_instances = services.rejects_unknown_instances;
        }
        message.extend(instance_note(&config, rejects_unknown_instances));
        let access = Access::read(&state.access.text).unwrap_or_default();
        let excluded = access.excluded_from_upstream(&config.instance);
        let excluded = Vec::from_iter(excluded.map(|excluded| format!("{excluded:?}")));
        if !excluded.is_empty() {
            message += &format!(
                "\nnote: an isolated instance uses only the upstreams that are added with its \
                 --instance, so this one is not asked for {}",
                names_text(excluded)
            );
        }
        let exposed = servers
            .iter()
            .find(|address| !address.is_tls && !address.is_loopback());
        let exposed = exposed.filter(|_| config.token_file.is_some());
        let upstream = Some(Box::new(config));
        let mut change = Change::new(Command::SetUpstream { name, upstream }, message);
        if let Some(server) = exposed {
            let warning = format!("the token is sent to {server} without encryption; use https://");
            change.warnings.push(warning);
        }
        Ok(change)
    }

    pub(crate) async fn remove_upstream(&self, name: String) -> Result<String, Status> {
        upstreams::check_name(&name).map_err(Status::invalid_argument)?;
        if !self
            .cluster
            .fresh_state()
            .await?
            .upstreams
            .contains_key(&name)
        {
            return Err(Status::not_found(format!(
                "there is no upstream named {name}; see `weir upstream list`"
            )));
        }
        let message = format!("removed the upstream {name}; what was copied from it stays");
        let upstream = None;
        self.cluster
            .propose(Command::SetUpstream { name, upstream })
            .await?;
        Ok(message)
    }

    pub(crate) async fn list_upstreams(&self, check: bool) -> ListUpstreamsResponse {
        let clients = self.upstreams.current();
        let rows = clients
            .iter()
            .map(|client| self.upstream_row(client, check));
        ListUpstreamsResponse {
            rows: join_all(rows).await,
        }
    }

    async fn upstream_row(&self, client: &Client, check: bool) -> UpstreamRow {
        let Client {
            name,
            config,
            counts,
            ..
        } = client;
        let error = if check {
            match weir_upstream::check(name, config, self.cluster.id).await {
                // The upstream may have recovered since the last request.
                Ok(_) => client.rejection().or_else(|| client.rejected_lookups()),
                Err(error) => Some(error.to_string()),
            }
        } else {
            client.outage()
        };
        UpstreamRow {
            upstream: Some(to_message(name.clone(), config.clone())),
            error,
            hits: counts.hits.get(),
            misses: counts.misses.get(),
            failures: counts.failures.get(),
            blob_requests: counts.blob_requests.get(),
            bytes: counts.bytes.get(),
        }
    }
}

/// Returns a line that says which of the upstream's instances is read for a named instance, unless
/// the operator has paired two instances.
fn instance_note(config: &Upstream, rejects_unknown_instances: bool) -> Option<String> {
    let (local, default) = match (&*config.instance, config.upstream_instance.as_deref()) {
        ("", default) => ("NAME", default.unwrap_or_default()),
        (local, None) => (local, ""),
        (_, Some(_)) => return None,
    };
    let option = format!("`--instance {local} --upstream-instance '{default}'`");
    let default = match default {
        "" => "its default instance".to_owned(),
        name => format!("its instance {name:?}"),
    };
    Some(match (rejects_unknown_instances, config.drop_absent) {
        (true, false) => format!("\nnote: {default} is read in place of any that it does not have"),
        (true, true) => format!(
            "\nnote: {default} is read in place of any that it does not have; --drop-absent \
             removes those copies only with {option}"
        ),
        (false, _) => format!(
            "\nnote: a named instance is looked up there under its own name, and a wrong name may \
             look like a miss; to read {default} instead, add the upstream with {option}"
        ),
    })
}

/// Validates the options of an upstream, and returns its servers.
fn validate(config: &Upstream) -> anyhow::Result<Vec<Address>> {
    let mut servers: Vec<Address> = vec![config.url.parse()?];
    if let Some(url) = &config.storage_url {
        servers.push(url.parse().context("--storage-url")?);
    }
    InstanceScope::new(&config.instance).context("--instance")?;
    if let Some(instance) = &config.upstream_instance {
        InstanceScope::new(instance).context("--upstream-instance")?;
    }
    if let Some(ca) = &config.ca {
        ensure!(
            !ca.contains("PRIVATE KEY-----"),
            "--upstream-ca contains a private key"
        );
        pem::parse_cas(Some(ca)).context("--upstream-ca")?;
    }
    for (flag, path) in [
        ("--upstream-token-file", &config.token_file),
        ("--upstream-cert", &config.cert_file),
        ("--upstream-key", &config.key_file),
    ] {
        let is_valid = |path: &str| Path::new(path).is_absolute() && !path.contains(is_unprintable);
        ensure!(
            path.as_deref().is_none_or(is_valid),
            "{flag} must be an absolute path, because each node reads the file itself"
        );
    }
    ensure!(
        config.key_file.is_none() || config.cert_file.is_some(),
        "--upstream-key needs --upstream-cert"
    );
    let needs_tls = config.ca.is_some() || config.cert_file.is_some();
    ensure!(
        !needs_tls || servers.iter().any(|server| server.is_tls),
        "--upstream-ca and --upstream-cert need a URL with https:// or grpcs://"
    );
    ensure!(
        REFRESH_SECONDS.contains(&config.refresh_seconds),
        "--refresh must be between 1s and 365d"
    );
    ensure!(
        TIMEOUT_MS.contains(&config.timeout_ms),
        "--lookup-timeout must be between 100ms and 1min"
    );
    ensure!(
        !(1..MIN_BYTES_PER_SECOND).contains(&config.bytes_per_second),
        "--rate must be at least 64KiB, or 0 for no limit"
    );
    Ok(servers)
}

pub fn to_message(name: String, upstream: Upstream) -> proto::Upstream {
    upstream_message(upstream, name)
}

pub fn from_message(message: proto::Upstream) -> (String, Upstream) {
    (message.name.clone(), upstream_of(message))
}

conversions! {
    copied: [
        url, storage_url, instance, upstream_instance, ca, token_file, cert_file, key_file,
        build_trees, refresh_seconds, timeout_ms, bytes_per_second, drop_absent,
    ];
    fn upstream_message(upstream: Upstream, name: String) -> proto::Upstream {
        name,
    }
    fn upstream_of(message: proto::Upstream) -> Upstream {}
}
