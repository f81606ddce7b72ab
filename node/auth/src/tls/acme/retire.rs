//! Deactivates the account and revokes the certificates that a removed node may still hold.
//!
//! Every node does this for the keys that it had, so the work needs no coordination and survives
//! the loss of any node. Every node but the first gets a response that the work is already done.

use std::time::Duration;

use anyhow::Context;
use aws_lc_rs::{
    rand::SystemRandom,
    signature::{
        ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, KeyPair,
    },
};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use http::{Request, header::CONTENT_TYPE};
use instant_acme::BodyWrapper;
use serde_json::json;
use tokio::time::{Instant, timeout};
use weir_core::background::Task;
use weir_net::retry::Backoff;

use super::{
    Acme, HOUR, REQUEST_TIMEOUT,
    certificate::Certificate,
    failure::{Failure, kind, problem},
    record::Retired,
    transport::{Directory, Transport},
};
use crate::tls::identity::identity;

/// The retry schedule for invalidating retired keys.
pub(super) struct RetireSchedule {
    /// The keys that the last pass did not invalidate.
    remaining: Vec<Retired>,
    backoff: Backoff,
    next_at: Instant,
}

impl Default for RetireSchedule {
    fn default() -> Self {
        Self {
            remaining: Vec::new(),
            backoff: Backoff::up_to(Duration::from_secs(HOUR)),
            next_at: Instant::now(),
        }
    }
}

impl Acme {
    pub(super) async fn retire_keys(&self, schedule: &mut RetireSchedule, task: &Task) {
        let retired = self.record.lock().retired.clone();
        if retired != schedule.remaining {
            *schedule = RetireSchedule::default();
        }
        if retired.is_empty() || Instant::now() < schedule.next_at {
            return;
        }
        let transport = Transport::new();
        let survey = self.exchange(Vec::new()).await;
        for key in retired {
            let mut is_expired = false;
            if let Retired::Certificate { certificate, .. } = &key {
                let is_own = self
                    .record
                    .lock()
                    .certificates()
                    .any(|other| other.pem == certificate.pem);
                if is_own || survey.may_serve(certificate) {
                    continue;
                }
                is_expired = certificate.not_after < self.now();
            }
            if !is_expired && let Err(error) = task.run(retire(&transport, &key)).await {
                tracing::warn!("{error}");
                continue;
            }
            self.update(|record| record.retired.retain(|retired| *retired != key));
        }
        let requested = Duration::from_secs(transport.retry_after());
        schedule.next_at = Instant::now() + schedule.backoff.next_pause().max(requested);
        schedule.remaining.clone_from(&self.record.lock().retired);
    }
}

async fn retire(transport: &Transport, key: &Retired) -> Result<(), String> {
    let (goal, already_done, outcome) = match key {
        Retired::Account(credentials) => (
            "the former ACME account is deactivated",
            &["unauthorized", "accountDoesNotExist"][..],
            timeout(REQUEST_TIMEOUT, deactivate(transport, credentials)).await,
        ),
        Retired::Certificate {
            directory,
            certificate,
        } => (
            "the former certificate is revoked",
            &["alreadyRevoked"][..],
            timeout(REQUEST_TIMEOUT, revoke(transport, directory, certificate)).await,
        ),
    };
    if let Err(error) = outcome.context("no response").flatten()
        && !problem(&error)
            .is_some_and(|problem| already_done.contains(&kind(problem.r#type.as_deref())))
    {
        return Err(format!(
            "cannot ensure that {goal}: {}",
            Failure::of(error, &[])
        ));
    }
    tracing::info!("{goal}");
    Ok(())
}

async fn deactivate(transport: &Transport, credentials: &str) -> anyhow::Result<()> {
    let credentials = serde_json::from_str(credentials)?;
    let account = transport.account().from_credentials(credentials).await?;
    account.deactivate().await?;
    // The library ignores the response.
    Ok(transport.check_last()?)
}

/// Revokes a certificate with a request signed by the certificate's own key (RFC 8555, section
/// 7.6). The library can sign only with an account, and the old account would then have to stay
/// usable until every node has the new certificate.
async fn revoke(
    transport: &Transport,
    directory: &str,
    certificate: &Certificate,
) -> anyhow::Result<()> {
    let (directory, _) = transport.get::<Directory>(directory).await?;
    let url = directory
        .revoke_cert
        .context("the CA does not offer revocation")?;
    let request = Request::head(directory.new_nonce).body(BodyWrapper::default())?;
    let response = transport.call(request).await?;
    let nonce = response
        .headers()
        .get("replay-nonce")
        .context("the CA sent no nonce")?;
    let body = signed_revocation(certificate, &url, nonce.to_str()?)?;
    let request = Request::post(url).header(CONTENT_TYPE, "application/jose+json");
    transport.call(request.body(body.into())?).await?;
    Ok(())
}

fn signed_revocation(certificate: &Certificate, url: &str, nonce: &str) -> anyhow::Result<Vec<u8>> {
    let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
    let file = certificate.file();
    let (chain, key) = identity(&file, &file)?;
    // The curve is the default of the library that generated the key.
    let parse = |signing| EcdsaKeyPair::from_pkcs8(signing, key.secret_der());
    let (key, curve, algorithm) = match parse(&ECDSA_P384_SHA384_FIXED_SIGNING) {
        Ok(key) => (key, "P-384", "ES384"),
        Err(_) => (parse(&ECDSA_P256_SHA256_FIXED_SIGNING)?, "P-256", "ES256"),
    };
    // The public key is one byte for its format, followed by the two coordinates.
    let point = &key.public_key().as_ref()[1..];
    let (x, y) = point.split_at(point.len() / 2);
    let jwk = json!({"kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)});
    let header = json!({"alg": algorithm, "jwk": jwk, "nonce": nonce, "url": url});
    let payload = json!({"certificate": encode(&chain[0])});
    let [header, payload] = [header, payload].map(|value| encode(value.to_string().as_bytes()));
    let signature = key.sign(
        &SystemRandom::new(),
        format!("{header}.{payload}").as_bytes(),
    )?;
    let signature = encode(signature.as_ref());
    let message = json!({"protected": header, "payload": payload, "signature": signature});
    Ok(message.to_string().into())
}
