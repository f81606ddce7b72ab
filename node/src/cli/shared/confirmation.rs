//! `--dry-run` and `--yes` for the changes that can need confirmation.

use std::io::{self, IsTerminal};

use anyhow::{bail, ensure};
use clap::Args;
use tonic::Status;
use weir_admin::guard::{Consent, needs_confirmation};
use weir_metadata::ClusterVersion;

use super::{connection::NodeArgs, terminal::note};

/// The time within which a healthy cluster has made a change on every node.
const PROMPT_RESPONSE: std::time::Duration = std::time::Duration::from_secs(5);

#[derive(Args, Clone, Copy)]
pub(crate) struct Confirmation {
    /// Show what would change, and change nothing
    #[arg(long, short = 'n')]
    pub(crate) dry_run: bool,
    /// Confirm a change that widens anonymous access, protects less, or locks you out
    #[arg(long)]
    pub(crate) yes: bool,
}

impl Confirmation {
    /// Makes a change, or lets the node describe it.
    pub(crate) async fn run<T>(
        self,
        node: &NodeArgs,
        mut change: impl AsyncFnMut(Consent) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        if !self.dry_run {
            return self.confirming(change).await;
        }
        let nodes = node.status().await?.nodes;
        let mut responding = nodes.iter().filter(|node| node.is_up());
        ensure!(
            responding.all(|node| node.newest_version >= ClusterVersion::NEWEST.0),
            "a node of an earlier release would ignore --dry-run; upgrade all nodes, or use \
             `weir apply --dry-run`"
        );
        change(Consent::DryRun).await
    }

    /// Makes a change. If the node finds risks in it, repeats it once the operator has agreed.
    pub(crate) async fn confirming<T>(
        self,
        mut change: impl AsyncFnMut(Consent) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        if !self.yes {
            let outcome = explaining_delay(change(Consent::Unconfirmed)).await;
            let status = outcome
                .as_ref()
                .err()
                .and_then(|error| error.downcast_ref::<Status>());
            match status.filter(|status| needs_confirmation(status)) {
                Some(status) => self.ask(status.message())?,
                None => return outcome,
            }
        }
        explaining_delay(change(Consent::Confirmed)).await
    }

    /// Succeeds with `--yes`, or if the operator at a terminal agrees to what `reason` describes.
    pub(crate) fn ask(self, reason: &str) -> anyhow::Result<()> {
        if self.yes {
            return Ok(());
        }
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            bail!("{reason}. Nothing was changed; to confirm, repeat the command with --yes");
        }
        note(&format!("weir: {reason}\nGo ahead? [y/N]"));
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        let agrees = ["y", "yes"].contains(&&*answer.trim().to_lowercase());
        ensure!(agrees, "nothing was changed");
        Ok(())
    }
}

/// Awaits a change that may withdraw something from clients, and says why if that takes long.
pub(crate) async fn explaining_delay<T>(change: impl Future<Output = T>) -> T {
    let mut change = std::pin::pin!(change);
    if let Ok(outcome) = tokio::time::timeout(PROMPT_RESPONSE, &mut change).await {
        return outcome;
    }
    note(
        "Still working. If a node does not respond, a withdrawal waits up to a minute, until that node serves no more.",
    );
    change.await
}
