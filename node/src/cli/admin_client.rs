//! Client of a node's admin listener.

use std::{fs, io, path::Path, time::Duration};

use anyhow::{Context, ensure};
use rustls::CertificateError;
use serde::de::DeserializeOwned;
use tonic::{
    Code, Request, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint},
};
use weir_proto::cluster::{StatusRequest, StatusResponse, admin_client::AdminClient};

use super::NodeArgs;
use crate::status::ClusterStatus;

/// Deadline of a call; longer than a node waits for the reports of the others.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// A client that sends the token of the operator.
pub(super) type Client = AdminClient<InterceptedService<Channel, Credentials>>;

/// Adds the operator's token to each request.
#[derive(Clone)]
pub(super) struct Credentials(Option<MetadataValue<Ascii>>);

impl Credentials {
    /// With the header `authorization` that [`bearer`] makes.
    pub(super) fn new(authorization: Option<MetadataValue<Ascii>>) -> Self {
        Self(authorization)
    }
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            let metadata = request.metadata_mut();
            metadata.insert("authorization", token.clone());
        }
        Ok(request)
    }
}

/// Connects to the admin service of a node.
pub(super) async fn connect(node: &NodeArgs) -> anyhow::Result<Client> {
    let channel = channel(node).await?;
    let token = node.token.as_deref().map(bearer).transpose()?;
    Ok(AdminClient::with_interceptor(channel, Credentials(token)))
}

/// Connects to the admin address of a node; `http://` may be left out.
pub(super) async fn channel(node: &NodeArgs) -> anyhow::Result<Channel> {
    let url = match node.node.contains("://") {
        true => node.node.clone(),
        false => format!("http://{}", node.node),
    };
    let mut endpoint = Endpoint::from_shared(url.clone())
        .with_context(|| format!("{url:?} is no URL; expected e.g. http://127.0.0.1:8982"))?
        .connect_timeout(Duration::from_secs(5))
        .timeout(CALL_TIMEOUT);
    if url.starts_with("https://") {
        endpoint = endpoint.tls_config(tls(node.ca.as_deref())?)?;
    }
    endpoint.connect().await.map_err(|error| {
        let otherwise = format!(
            "no node answers at {url}; is it running, and is this its admin address? It listens \
             on 127.0.0.1 alone, unless listen.admin says otherwise. Name another with --node or \
             WEIR_NODE"
        );
        explain_connect(&url, error.into(), otherwise)
    })
}

/// Explains a failure to connect: by the node's certificate if that is the cause, and else by
/// `otherwise`.
pub(super) fn explain_connect(url: &str, error: anyhow::Error, otherwise: String) -> anyhow::Error {
    let refusal = error.chain().find_map(|cause| {
        let inner = cause.downcast_ref::<io::Error>()?.get_ref()?;
        inner.downcast_ref::<rustls::Error>().cloned()
    });
    match refusal {
        // The second comes of a trusted CA that has the name of the right one.
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => anyhow::anyhow!(
            "the certificate of {url} is by a CA that is not trusted here. Name that with --ca: \
             what `weir client-config --print-ca` prints, or the ca.pem of `weir certs`"
        ),
        Some(rustls::Error::InvalidCertificate(why)) => {
            anyhow::anyhow!("the certificate of {url} is refused: {why}")
        }
        _ => error.context(otherwise),
    }
}

/// The header `authorization` for a token.
pub(super) fn bearer(token: &str) -> anyhow::Result<MetadataValue<Ascii>> {
    let value = format!("Bearer {}", token.trim()).parse();
    let mut value: MetadataValue<Ascii> = value.context("the token has odd characters")?;
    value.set_sensitive(true);
    Ok(value)
}

/// Trusts this CA, or else those that the system trusts. Refuses a file with a private key: the
/// `ca.pem` of a data directory would work, and people would hand it out.
pub(super) fn tls(ca: Option<&Path>) -> anyhow::Result<ClientTlsConfig> {
    let config = ClientTlsConfig::new();
    let Some(ca) = ca else {
        return Ok(config.with_native_roots());
    };
    let pem = fs::read(ca).with_context(|| format!("cannot read {}", ca.display()))?;
    ensure!(
        !String::from_utf8_lossy(&pem).contains("PRIVATE KEY-----"),
        "{} holds a private key: give it to no client. For --ca, save what \
         `weir client-config --print-ca` prints, or take the ca.pem of `weir certs`",
        ca.display()
    );
    Ok(config.ca_certificate(Certificate::from_pem(pem)))
}

/// Fetches the status document from a node: as JSON, and parsed.
pub(super) async fn status(node: &NodeArgs) -> anyhow::Result<(String, ClusterStatus)> {
    let StatusResponse { json, .. } = ask_status(node).await?;
    let status = parse(node, &json)?;
    Ok((json, status))
}

/// The status, and the CA (PEM) that clients of the node have to trust, if it is the cluster's
/// own.
pub(super) async fn status_and_ca(
    node: &NodeArgs,
) -> anyhow::Result<(ClusterStatus, Option<String>)> {
    let StatusResponse { json, client_ca } = ask_status(node).await?;
    let client_ca = Some(client_ca).filter(|ca| !ca.is_empty());
    Ok((parse(node, &json)?, client_ca))
}

/// Reads a JSON document that a node has sent.
pub(super) fn parse<T: DeserializeOwned>(node: &NodeArgs, json: &str) -> anyhow::Result<T> {
    serde_json::from_str(json).with_context(|| {
        let url = &node.node;
        format!("{url} sent a document that this version of weir cannot read")
    })
}

async fn ask_status(node: &NodeArgs) -> anyhow::Result<StatusResponse> {
    let mut admin = connect(node).await?;
    let answer = admin.status(StatusRequest {}).await.map_err(explain)?;
    Ok(answer.into_inner())
}

/// Converts a gRPC status into an error for people: its message, or else its code.
pub(super) fn explain(status: tonic::Status) -> anyhow::Error {
    match (status.code(), status.message()) {
        // The client and peer ports answer nothing more specific.
        (Code::Unimplemented, _) => anyhow::anyhow!(
            "this is not the admin address of a node, which has port 8982 unless listen.admin \
             says otherwise"
        ),
        (code, "") => anyhow::anyhow!("{code}"),
        (_, message) => anyhow::anyhow!("{message}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::ClusterCa;

    #[test]
    fn a_ca_with_its_private_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.pem");
        let ca = ClusterCa::create().unwrap();
        ca.write(&file).unwrap();
        let error = tls(Some(file.as_path())).map(drop).unwrap_err().to_string();
        assert!(error.contains("client-config --print-ca"), "{error}");
        fs::write(&file, ca.public_pem()).unwrap();
        assert!(tls(Some(file.as_path())).is_ok());
    }
}
