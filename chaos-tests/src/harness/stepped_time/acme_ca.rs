//! An ACME CA that issues certificates for 90 days of stepped time. It validates nothing.

use std::{
    fs,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};
use base64::prelude::*;
use bytes::Bytes;
use http::{Request, Response};
use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, DnType,
    IsCa, KeyPair,
};
use serde_json::{Value, json};
use tokio_rustls::rustls::{ServerConfig, crypto::aws_lc_rs};

use super::{DAY, SteppedTime, server::Server};
use crate::harness::wait::until;

const LIFETIME: Duration = DAY.saturating_mul(90);

/// The age at which nodes renew a certificate.
const RENEWAL_AGE: Duration = DAY.saturating_mul(60);

/// The time that a node gets to read the certificate that it has requested.
const DOWNLOAD_TIME: Duration = Duration::from_secs(1);

/// A node that is not first in line waits up to ten seconds before it orders.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);

/// A running CA. It stops when it is dropped.
pub(crate) struct AcmeCa {
    state: Arc<Mutex<State>>,
    root: PathBuf,
    server: Server,
}

struct State {
    time: SteppedTime,
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// The certificate of each order, once it is issued.
    orders: Vec<Option<String>>,
    /// The stepped time at which a node last downloaded a certificate.
    downloaded_at: SystemTime,
}

impl AcmeCa {
    pub(crate) fn start(time: &SteppedTime) -> Result<Self> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(DnType::CommonName, "test CA");
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        let root = time.directory.join("acme-root.pem");
        fs::write(&root, issuer.pem())?;

        let key = KeyPair::generate()?;
        let own = CertificateParams::new(["127.0.0.1".to_owned()])?.signed_by(&key, &issuer)?;
        let tls = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![own.into()], key.into())?;
        let state = Arc::new(Mutex::new(State {
            time: time.clone(),
            issuer,
            orders: Vec::new(),
            downloaded_at: SystemTime::UNIX_EPOCH,
        }));
        let shared = state.clone();
        let handler = Arc::new(move |request| shared.lock().respond(&request));
        let server = Server::start(Some(Arc::new(tls).into()), handler)?;
        Ok(Self {
            state,
            root,
            server,
        })
    }

    /// Returns the configuration with which nodes use this CA, as `section.key=value`.
    #[must_use]
    pub(crate) fn settings(&self) -> [String; 4] {
        [
            "acme.domains=[\"cache.example.com\"]".into(),
            "acme.accept_terms=true".into(),
            format!("acme.directory=https://{}/directory/0", self.server.address),
            format!("outbound.ca={}", self.root.display()),
        ]
    }

    /// Gives the nodes time to renew a certificate that is due, since the next step in time would
    /// make their order time out.
    pub(crate) fn allow_renewal(&self) {
        let renewed = || {
            let state = self.state.lock();
            let age = state.time.now().duration_since(state.downloaded_at)?;
            Ok((DOWNLOAD_TIME..RENEWAL_AGE).contains(&age).then_some(()))
        };
        // After a failed order, the nodes pause until more stepped time has passed.
        let _ = until("a renewal", RENEWAL_TIMEOUT, renewed);
    }

    /// Returns the number of certificates that the CA has issued.
    #[must_use]
    pub(crate) fn issued(&self) -> usize {
        self.state.lock().orders.iter().flatten().count()
    }
}

impl State {
    fn respond(&mut self, request: &Request<Bytes>) -> Result<Response<Bytes>> {
        let (resource, order) = request.uri().path()[1..]
            .split_once('/')
            .context("unknown path")?;
        let mut order = order.parse()?;
        match resource {
            "newOrder" => {
                order = self.orders.len();
                self.orders.push(None);
            }
            "finalize" => self.orders[order] = Some(self.sign(request.body())?),
            "certificate" => self.downloaded_at = self.time.now(),
            _ => {}
        }
        let host = request.headers()["host"].to_str()?;
        let url = |resource| format!("https://{host}/{resource}/{order}");
        let certificate = self.orders.get(order).cloned().flatten();
        let body = match resource {
            "directory" => Value::from_iter(
                ["newNonce", "newAccount", "newOrder"].map(|text| (text, url(text))),
            )
            .to_string(),
            "certificate" => certificate.context("the order is not complete")?,
            _ => json!({
                "status": if certificate.is_some() { "valid" } else { "ready" },
                "authorizations": [],
                "finalize": url("finalize"),
                "certificate": url("certificate"),
            })
            .to_string(),
        };
        let head = Response::builder()
            .header("replay-nonce", "1")
            .header("location", url("order"));
        Ok(head.body(body.into())?)
    }

    fn sign(&self, message: &[u8]) -> Result<String> {
        let field = |json: &[u8], name: &str| -> Result<Vec<u8>> {
            let json: Value = serde_json::from_slice(json)?;
            Ok(BASE64_URL_SAFE_NO_PAD.decode(json[name].as_str().unwrap_or_default())?)
        };
        let request = field(&field(message, "payload")?, "csr")?;
        let mut request = CertificateSigningRequestParams::from_der(&request.into())?;
        request.params.not_before = self.time.now().into();
        request.params.not_after = (self.time.now() + LIFETIME).into();
        Ok(request.signed_by(&self.issuer)?.pem())
    }
}
