//! `weir ready`: asks whether a node can answer reads, for health checks and scripts.

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::bail;
use clap::Args;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use tonic::body::Body;
use tower::{Service, ServiceExt};

use super::{NodeArgs, block_on, duration};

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
}

impl Ready {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        block_on(self.wait_for_it())??;
        Ok(ExitCode::SUCCESS)
    }

    async fn wait_for_it(&self) -> anyhow::Result<()> {
        let end = Instant::now() + self.wait;
        let path = if self.quorum {
            "/readyz/quorum"
        } else {
            "/readyz"
        };
        loop {
            match ask(&self.node, path).await {
                Err(_) if Instant::now() < end => tokio::time::sleep(RETRY_PAUSE).await,
                answer => return answer,
            }
        }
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
