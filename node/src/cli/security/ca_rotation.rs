//! The steps of a rotation of the cluster CA.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::ensure;
use clap::Args;
use weir_core::text_file;
use weir_net::pem::{self, PemFile};
use weir_proto::cluster::RotateCaRequest;

use crate::cli::{NodeArgs, Output, duration};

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
pub(crate) struct Rotate {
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
pub(crate) struct Switch {
    /// The CA file that clients have now; it must include the new CA
    file: PathBuf,

    #[command(flatten)]
    node: NodeArgs,
}

impl Rotate {
    pub(crate) async fn run(&self, output: Output) -> anyhow::Result<()> {
        let request = RotateCaRequest {
            drain_seconds: self.drain_timeout.as_secs().try_into().unwrap_or(u32::MAX),
            trusted_by_clients: None,
        };
        follow(&self.node, request, output).await
    }
}

impl Switch {
    pub(crate) async fn run(&self, output: Output) -> anyhow::Result<()> {
        let request = RotateCaRequest {
            trusted_by_clients: Some(read_client_cas(&self.file)?),
            ..RotateCaRequest::default()
        };
        follow(&self.node, request, output).await
    }
}

/// Returns the certificates in a file as plain PEM, whatever format it has. The file is read only
/// once, because it may be a pipe, as with `kubectl exec`.
fn read_client_cas(path: &Path) -> anyhow::Result<String> {
    let file = PemFile::read(path)?;
    ensure!(
        !text_file::decode(&file.bytes).is_ok_and(|text| text.contains("PRIVATE KEY-----")),
        "{} holds a private key; name the file that clients have, as \
         `weir client-config --print-ca` prints it",
        path.display()
    );
    Ok(pem::encode(&file.certificates()?))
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

#[cfg(test)]
mod tests {
    use std::{io::Write, os::fd::AsRawFd};

    use super::*;

    fn read_from_pipe(text: &str) -> anyhow::Result<String> {
        let (reader, mut writer) = std::io::pipe()?;
        writer.write_all(text.as_bytes())?;
        drop(writer);
        read_client_cas(format!("/dev/fd/{}", reader.as_raw_fd()).as_ref())
    }

    #[test]
    fn the_cas_of_clients_are_read_from_a_pipe_unless_it_has_a_key() {
        let ca = weir_auth::tls::ClusterCa::create().unwrap();
        let parse = |text: &str| pem::certificates_in("the CA", text).unwrap();
        let read = read_from_pipe(ca.public_pem()).unwrap();
        assert_eq!(parse(&read), parse(ca.public_pem()));
        let error = read_from_pipe(&ca.pem()).unwrap_err().to_string();
        assert!(error.contains("holds a private key"), "{error}");
    }
}
