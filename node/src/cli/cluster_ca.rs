//! `weir cluster-ca`: replaces the cluster CA of a running cluster.

use std::{path::PathBuf, time::Duration};

use anyhow::ensure;
use base64::{Engine, prelude::BASE64_STANDARD};
use clap::{Args, Subcommand};
use weir_net::pem::read_certificates;
use weir_proto::cluster::RotateCaRequest;

use super::{NodeArgs, Output, duration, terminal::json_help};

/// Replace the CA between the nodes
///
/// It also signs the certificates of tls.names. A CA for other certificates of the client
/// port is a directory of files: see `weir certs`.
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print the progress as JSON"))]
pub(super) struct ClusterCa {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    output: Output,
}

#[derive(Subcommand)]
enum Command {
    Rotate(Rotate),
    Switch(Switch),
}

impl ClusterCa {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            Command::Rotate(command) => command.run(self.output).await,
            Command::Switch(command) => command.run(self.output).await,
        }
    }
}

/// Replace the CA between the nodes of a running cluster
///
/// Every data directory contains the key of this CA. Run this after removing a node
/// whose volume you cannot destroy, or if a ca.pem has leaked. Builds continue,
/// clients need no change, and all join tokens are revoked.
///
/// Every member must be up. If the command is interrupted, run it again.
///
/// Example:
///   weir node remove --dead cache-3
///   weir cluster-ca rotate
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Rotate {
    /// How long to wait for transfers on connections of the old CA before closing them
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "10m")]
    drain_timeout: Duration,

    #[command(flatten)]
    node: NodeArgs,
}

/// After a rotation, have the new cluster CA sign the certificates of tls.names
///
/// Until then the CA that clients already trust signs them. Give all clients the new CA
/// first, and afterwards the file without the old one.
///
/// Example:
///   weir client-config --print-ca > ca.pem     # both CAs; install it on all clients
///   weir cluster-ca switch ca.pem
///   weir client-config --print-ca > ca.pem     # the new CA; install it on all clients
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Switch {
    /// The CA file that clients have now; it must include the new CA
    file: PathBuf,

    #[command(flatten)]
    node: NodeArgs,
}

impl Rotate {
    pub(super) async fn run(&self, output: Output) -> anyhow::Result<()> {
        let request = RotateCaRequest {
            drain_seconds: self.drain_timeout.as_secs().try_into().unwrap_or(u32::MAX),
            trusted_by_clients: None,
        };
        follow(&self.node, request, output).await
    }
}

impl Switch {
    pub(super) async fn run(&self, output: Output) -> anyhow::Result<()> {
        ensure!(
            !weir_core::text_file::read(&self.file)
                .is_ok_and(|text| text.contains("PRIVATE KEY-----")),
            "{} holds a private key; name the file that clients have, as \
             `weir client-config --print-ca` prints it",
            self.file.display()
        );
        // Re-encodes the certificates as plain PEM, whatever format the file has.
        let certificates = read_certificates(&self.file)?.into_iter();
        let encoded = certificates.map(|der| BASE64_STANDARD.encode(der));
        let pem =
            |text| format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
        let trusted = encoded.map(pem).collect();
        let request = RotateCaRequest {
            trusted_by_clients: Some(trusted),
            ..RotateCaRequest::default()
        };
        follow(&self.node, request, output).await
    }
}

/// Sends the request, and prints the progress until the end.
async fn follow(node: &NodeArgs, request: RotateCaRequest, output: Output) -> anyhow::Result<()> {
    let mut admin = node.admin().await?;
    let mut progress = admin.rotate_ca(request).await?.into_inner();
    // A transport error has a source, and a status that the node has sent has none.
    let add_advice = |status: tonic::Status| match std::error::Error::source(&status) {
        Some(_) => anyhow::anyhow!(
            "the connection to {} broke; run this command again, with any node",
            node.node
        ),
        None => status.into(),
    };
    while let Some(response) = progress.message().await.map_err(add_advice)? {
        output.confirm(&response.message);
    }
    Ok(())
}
