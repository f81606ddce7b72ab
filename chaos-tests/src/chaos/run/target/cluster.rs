//! Connections to the target cluster, and the checks that precede the first write.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, service::interceptor::InterceptedService, transport::Channel};
use weir_node::cli::{Authorization, CredentialArgs, Dialer, DialerError};
use weir_proto::cluster::{StatusRequest, admin_client::AdminClient};

use super::{
    file::Target,
    journal::{Journal, printable},
};
use crate::{checkers::invariants::convergence, workloads::load::connection::with_timeouts};

/// Timeout of calls that are not measured. It exceeds the time that a status request waits for an
/// unresponsive node.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Pause between attempts to reach an address.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct Cluster {
    pub(super) route: Option<Arc<Dialer>>,
    pub(super) nodes: Vec<Arc<Dialer>>,
    pub(super) admins: Vec<Dialer>,
}

impl Cluster {
    /// Connects to every address, and checks that the caller may push to the instance.
    pub(super) async fn connect(
        target: &Target,
        credentials: &CredentialArgs,
        instance: &str,
        journal: &Journal,
    ) -> Result<Cluster> {
        let deadline = Instant::now() + target.settle_timeout();
        let client = async |url: &str| {
            let dialer = reach(
                async || Dialer::client(url, credentials).await,
                deadline,
                journal,
            );
            let dialer = dialer.await?;
            check_permission(&dialer, instance).await?;
            anyhow::Ok(Arc::new(dialer))
        };
        let mut cluster = Cluster {
            route: None,
            nodes: Vec::new(),
            admins: Vec::new(),
        };
        if let Some(url) = &target.route {
            cluster.route = Some(client(url).await?);
        }
        for node in &target.nodes {
            cluster.nodes.push(client(&node.client).await?);
            if let Some(url) = &node.admin {
                let admin = reach(
                    async || Dialer::admin(url, credentials).await,
                    deadline,
                    journal,
                );
                let admin = admin.await?;
                check_admin_port(&admin).await?;
                cluster.admins.push(admin);
            }
        }
        Ok(cluster)
    }

    /// Returns the dialer of the route, followed by those of the nodes.
    pub(super) fn dialers(&self) -> impl Iterator<Item = &Arc<Dialer>> {
        self.route.iter().chain(&self.nodes)
    }

    /// Returns the URLs of the route and the nodes.
    pub(super) fn urls(&self) -> Vec<String> {
        self.dialers().map(ToString::to_string).collect()
    }

    pub(super) fn node_urls(&self) -> Vec<String> {
        self.nodes.iter().map(ToString::to_string).collect()
    }

    /// Returns the URLs that the probe calls: the route if there is one, and otherwise the nodes.
    pub(super) fn probe_urls(&self) -> Vec<String> {
        match &self.route {
            Some(route) => vec![route.to_string()],
            None => self.node_urls(),
        }
    }

    /// Fails unless every admin port reports that every node is safe to stop, or that all nodes are
    /// up and repaired. The latter is for small clusters, in which no node is ever safe to stop.
    pub(super) async fn check_status(&self) -> Result<()> {
        for admin in &self.admins {
            let status = admin_client(admin).status(StatusRequest {}).await;
            let status = status.map_err(|status| anyhow!("{admin}: {}", status.message()))?;
            let status: Value = serde_json::from_str(&status.into_inner().json)?;
            let count = |list: &str| status[list].as_array().map_or(0, Vec::len);
            if count("safe_to_stop") < count("nodes").max(1) {
                convergence::settled(&status).with_context(|| admin.to_string())?;
            }
        }
        Ok(())
    }
}

pub(super) fn admin_client(
    admin: &Dialer,
) -> AdminClient<InterceptedService<Channel, Authorization>> {
    let channel = admin.channel(|endpoint| with_timeouts(endpoint, CALL_TIMEOUT));
    AdminClient::with_interceptor(channel, admin.authorization())
}

/// Waits for a server that is not listening yet. Any other failure is final.
async fn reach(
    dial: impl AsyncFn() -> Result<Dialer, DialerError>,
    deadline: Instant,
    journal: &Journal,
) -> Result<Dialer> {
    let mut is_announced = false;
    loop {
        match dial().await {
            Err(error @ DialerError::Unreachable(_)) if Instant::now() < deadline => {
                if !is_announced {
                    let left = deadline.saturating_duration_since(Instant::now());
                    let left = left.as_secs_f64();
                    journal.say(format!("{error}; retrying for {left:.0} s"));
                    is_announced = true;
                }
                sleep(RETRY_PAUSE).await;
            }
            outcome => return Ok(outcome?),
        }
    }
}

async fn check_permission(dialer: &Dialer, instance: &str) -> Result<()> {
    let response = timeout(CALL_TIMEOUT, dialer.whoami(instance)).await;
    let response = response.with_context(|| format!("{dialer} does not respond"))?;
    let (identity, may) = response.map_err(|error| anyhow!(printable(format!("{error:#}"))))?;
    ensure!(
        ["push", "admin"].contains(&&*may),
        "{identity} may {may} in the instance {instance} at {dialer}, but a rehearsal needs push \
         permission; pass --token-file or --cert, or set `instance` to one where you may push"
    );
    Ok(())
}

async fn check_admin_port(admin: &Dialer) -> Result<()> {
    let Err(status) = admin_client(admin).status(StatusRequest {}).await else {
        return Ok(());
    };
    match status.code() {
        Code::PermissionDenied | Code::Unauthenticated => bail!(
            "cannot read the status at {admin}: {}; use a `healthy` command instead of `admin`",
            printable(status.message())
        ),
        Code::Unimplemented => bail!("{admin} is not an admin port"),
        // The wait for a healthy cluster retries other errors.
        _ => Ok(()),
    }
}
