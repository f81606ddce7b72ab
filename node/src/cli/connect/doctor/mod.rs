//! `weir doctor`: checks each step of the connection from a client machine to the cache.

mod addresses;
mod calls;
mod network;
mod report;

use clap::Args;

use self::{
    calls::Calls,
    report::{Failed, Report},
};
use crate::cli::{
    Output,
    shared::connection::{ClientArgs, address::Address},
};

/// Check from this machine that build tools can use the cache
///
/// Checks DNS, TCP, TLS, identity, permissions, a write and a read, ref lookups,
/// compression and the round-trip time. Each failure says what to change. Use the
/// same address and credentials as the build tool: some tools silently disable a
/// cache that they cannot use.
///
/// If the name has several addresses, each is checked. One that does not respond is a
/// warning; one with a wrong certificate or of another cluster is a failure.
///
/// With permission to upload it stores one blob of 64 KiB. Exits with 1 if a check fails.
///
/// Examples:
///   weir doctor grpcs://cache.example:8980 --ca ~/.config/weir/ca.pem
///   weir doctor https://cache.example:8980 --token-file /run/secrets/weir --push
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Doctor {
    /// Client address of the cache
    #[arg(value_name = "URL", default_value = "http://127.0.0.1:8980")]
    url: Address,
    /// Fail without permission to push; useful in CI
    #[arg(long)]
    push: bool,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    output: Output,
}

impl Doctor {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let mut report = Report::new(self.output);
        // A failure is already recorded in the report.
        let _ = self.check(&mut report).await;
        report.finish(&self.url)
    }

    /// Runs the checks. Stops at the first failure that the later checks would only repeat.
    async fn check(&self, report: &mut Report) -> Result<(), Failed> {
        let target = network::options(report, self.client.target(&self.url))?;
        let target = network::check(report, target).await?;
        let connection = report.require("gRPC", target.connect().await)?;
        let calls = Calls {
            connection,
            url: &self.url,
            client: &self.client,
            target: &target,
        };
        calls.check(report, self.push).await
    }
}
