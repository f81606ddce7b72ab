//! `weir ready`: asks whether a node can answer reads, for health checks and scripts.

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use tonic::body::Body;
use tower::{Service, ServiceExt};

use super::{NodeArgs, admin_client, block_on, duration};

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Check whether a node can serve reads
///
/// Exits with 0 if it can, and otherwise with 1 and the reason: for container health
/// checks and for scripts that start a node. Needs no permissions.
///
/// Examples:
///   weir ready
///   weir ready --wait 60s
///   weir ready --quorum
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Ready {
    #[command(flatten)]
    node: NodeArgs,
    /// How long to wait for the node to become ready
    #[arg(long, visible_alias = "timeout", value_name = "TIME", value_parser = duration, default_value = "0s")]
    wait: Duration,
    /// Also require contact with a quorum, without which the node accepts no pushes
    #[arg(long)]
    quorum: bool,
    /// Also require the certificate for acme.domains. From another machine, this needs the `pull`
    /// permission
    #[arg(long)]
    certificate: bool,
}

impl Ready {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        block_on(self.wait_for_it())??;
        Ok(ExitCode::SUCCESS)
    }

    async fn wait_for_it(&self) -> anyhow::Result<()> {
        let end = Instant::now() + self.wait;
        loop {
            match self.check().await {
                Err(_) if Instant::now() < end => tokio::time::sleep(RETRY_PAUSE).await,
                answer => return answer,
            }
        }
    }

    async fn check(&self) -> anyhow::Result<()> {
        let path = match self.quorum {
            true => "/readyz/quorum",
            false => "/readyz",
        };
        ask(&self.node, path).await?;
        if self.certificate {
            let (_, status) = admin_client::status(&self.node).await?;
            let own = status.node(&status.seen_by);
            let trouble = own.and_then(|own| own.acme_trouble.as_ref());
            let trouble = trouble.context("not ready: this node has no acme.domains")?;
            ensure!(trouble.is_empty(), "not ready: {trouble}");
        }
        Ok(())
    }
}

/// Asks the same page as load balancers do.
async fn ask(node: &NodeArgs, path: &str) -> anyhow::Result<()> {
    let node = NodeArgs {
        credentials: node.credentials.without_token(),
        ..node.clone()
    };
    let mut channel = node.connect().await?;
    let request = Request::get(path).body(Body::empty())?;
    let channel = ServiceExt::<Request<Body>>::ready(&mut channel).await?;
    let response = channel.call(request).await?;
    let status = response.status();
    let text = response.into_body().collect().await?.to_bytes();
    let text = String::from_utf8_lossy(&text);
    match status {
        StatusCode::OK => Ok(()),
        StatusCode::SERVICE_UNAVAILABLE => bail!("not ready: {}", text.trim()),
        _ if path != "/readyz" => bail!(
            "{} has no {path}; is it the admin address of an upgraded node?",
            node.node
        ),
        _ => bail!("{} is not the admin address of a node", node.node),
    }
}
