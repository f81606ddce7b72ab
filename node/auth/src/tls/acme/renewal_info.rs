//! The renewal times that a CA suggests (ARI, RFC 9773).
//!
//! The library's call for them is not used, because it needs an account and rejects a response
//! without `Retry-After`.

use std::{collections::HashMap, ops::Range};

use anyhow::{Context, ensure};
use instant_acme::CertificateIdentifier;
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::time::timeout;
use x509_parser::{extensions::ParsedExtension, parse_x509_certificate};

use super::{
    Acme, DAY, HOUR, MINUTE, REQUEST_TIMEOUT,
    certificate::Certificate,
    failure::Failure,
    transport::{Directory, Transport, retry_after},
};

/// The number of seconds between two queries, unless the CA requests another interval.
const DEFAULT_INTERVAL: u64 = 6 * HOUR;
const INTERVAL_AFTER_FAILURE: u64 = HOUR;

/// The period from the last query to the next one for each certificate, keyed by its PEM text.
pub(super) type QuerySchedule = HashMap<String, Range<u64>>;

impl Acme {
    /// Queries the CA for the renewal time of each certificate whose query is due. After a failure,
    /// the last known renewal time still applies.
    pub(super) async fn query_renewal_info(&self, schedule: &mut QuerySchedule) {
        let now = self.now();
        schedule.retain(|_, pause| pause.contains(&now));
        let is_due = |certificate: &&Certificate| {
            certificate.is_current
                && now < certificate.not_after
                && !schedule.contains_key(&certificate.pem)
        };
        let due = Vec::from_iter(self.record.lock().certificates().filter(is_due).cloned());
        for certificate in due {
            let transport = Transport::new();
            let queried = timeout(REQUEST_TIMEOUT, self.query(&transport, &certificate)).await;
            let interval = queried
                .context("no response")
                .flatten()
                .unwrap_or_else(|error| {
                    let error = Failure::of(error, &[]);
                    tracing::warn!("cannot query the CA for the renewal time: {error}");
                    INTERVAL_AFTER_FAILURE.max(transport.retry_after())
                });
            schedule.insert(certificate.pem, now..now + interval.clamp(MINUTE, DAY));
        }
    }

    /// Applies the CA's suggestion, if it makes any, and returns the seconds until the next query.
    async fn query(&self, transport: &Transport, certificate: &Certificate) -> anyhow::Result<u64> {
        let (directory, _) = transport
            .get::<Directory>(&self.parts.config.directory)
            .await?;
        let Some((url, id)) = directory.renewal_info.zip(certificate_id(certificate)) else {
            return Ok(DEFAULT_INTERVAL);
        };
        let url = format!("{}/{id}", url.trim_end_matches('/'));
        let (info, headers) = transport.get::<Value>(&url).await?;
        let time = |key: &str| {
            let time = OffsetDateTime::parse(info["suggestedWindow"][key].as_str()?, &Rfc3339);
            u64::try_from(time.ok()?.unix_timestamp()).ok()
        };
        let (start, end) = time("start")
            .zip(time("end"))
            .context("the window is malformed")?;
        ensure!(start < end, "the window is empty");
        if let Some(url) = info["explanationURL"].as_str() {
            tracing::info!(?url, "the CA explains its renewal time");
        }
        self.update(|record| {
            for own in record
                .certificates_mut()
                .filter(|other| other.pem == certificate.pem)
            {
                own.follow(&(start..end), self.now());
            }
        });
        Ok(retry_after(&headers).unwrap_or(DEFAULT_INTERVAL))
    }
}

/// Returns the identifier by which the CA knows a certificate: its issuer's key id and its serial
/// number.
pub(super) fn certificate_id(certificate: &Certificate) -> Option<CertificateIdentifier<'static>> {
    let key = certificate.certified_key().ok()?;
    let (_, leaf) = parse_x509_certificate(key.cert.first()?).ok()?;
    let issuer =
        leaf.iter_extensions()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(issuer) => issuer.key_identifier.as_ref(),
                _ => None,
            })?;
    Some(CertificateIdentifier::new(
        issuer.0.into(),
        leaf.raw_serial().into(),
    ))
}
