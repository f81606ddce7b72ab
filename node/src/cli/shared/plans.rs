//! Describes changes of the nodes, and prints their plans.

use clap::Args;
use weir_monitor::status::Plan;
use weir_proto::cluster::{PlanRequest, RelabelRequest};

use crate::cli::{NodeArgs, Output, say};

/// A node and its new labels.
#[derive(Args)]
pub(crate) struct Labels {
    /// The node, by name or id
    #[arg(value_name = "NODE")]
    member: String,
    /// Failure domain: copies of a blob are in different zones
    #[arg(long)]
    zone: Option<String>,
    /// The machine: copies are on different hosts where there are too few zones
    #[arg(long)]
    host: Option<String>,
    /// Share of the blobs relative to other nodes, 1 to 64
    #[arg(long, value_name = "N")]
    weight: Option<u32>,
}

impl Labels {
    pub(crate) fn into_request(self) -> RelabelRequest {
        RelabelRequest {
            node: self.member,
            zone: self.zone,
            host: self.host,
            weight: self.weight,
        }
    }
}

/// Requests the plan for a change, and prints it.
pub(crate) async fn print(
    node: &NodeArgs,
    request: PlanRequest,
    output: Output,
) -> anyhow::Result<()> {
    let json = node.admin().await?.plan(request).await?.into_inner().json;
    if output.json {
        say(json);
    } else {
        let plan: Plan = node.parse(&json)?;
        say(plan.to_text().trim_end());
    }
    Ok(())
}
