//! What the nodes share about a certificate, and when the next one may be ordered. No clock and no
//! I/O.

use std::sync::Arc;

use anyhow::Context;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use weir_core::types::units::display::duration_text;
use weir_net::pem::PemFile;
use x509_parser::parse_x509_certificate;

use crate::tls::{identity::identity, provider};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// The pause after an order that succeeded. Let's Encrypt issues five a week for one set of names.
const PAUSE_AFTER_SUCCESS: u64 = 2 * DAY;

/// The longest pause that a CA can ask for. A later time is from a wrong clock.
const MAX_PAUSE: u64 = 7 * DAY;

/// Nodes share a record if they agree on this.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Scope {
    pub(super) directory: String,
    /// Sorted.
    pub(super) domains: Vec<String>,
    /// The oldest cluster CA that the node trusts. So its rotation replaces these keys too, once
    /// its holders can no longer ask for them.
    pub(super) cluster_ca: String,
}

/// Has private keys, and therefore no `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) scope: Scope,
    pub(super) certificate: Option<Certificate>,
    pub(super) attempts: Attempts,
}

/// The greater one is the better.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Certificate {
    /// `false` if it was obtained in an earlier scope. It serves until it is replaced.
    is_current: bool,
    not_before: u64,
    not_after: u64,
    /// The chain and the key.
    pem: String,
}

/// The greater one is the later.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Attempts {
    /// Grows when an attempt begins, and when it ends.
    sequence: u64,
    /// Attempts since the last that succeeded.
    pub(super) failures: u32,
    /// Unix second before which no node may begin another.
    next_at: u64,
    error: String,
    /// Credentials at the CA, as JSON.
    pub(super) account: Option<String>,
}

impl Certificate {
    pub(super) fn parse(pem: String) -> anyhow::Result<Self> {
        let key = certified_key(&pem)?;
        let (_, leaf) = parse_x509_certificate(key.end_entity_cert()?)?;
        let validity = leaf.validity();
        let [not_before, not_after] = [validity.not_before, validity.not_after]
            .map(|time| u64::try_from(time.timestamp()).unwrap_or_default());
        Ok(Self {
            is_current: true,
            not_before,
            not_after,
            pem,
        })
    }

    pub(super) fn certified_key(&self) -> anyhow::Result<Arc<CertifiedKey>> {
        certified_key(&self.pem).map(Arc::new)
    }

    fn lifetime(&self) -> u64 {
        self.not_after.saturating_sub(self.not_before)
    }

    fn renews_at(&self) -> u64 {
        self.not_after - self.lifetime() / 3
    }
}

fn certified_key(pem: &str) -> anyhow::Result<CertifiedKey> {
    let file = PemFile {
        path: "the certificate for acme.domains".into(),
        bytes: pem.into(),
    };
    let (chain, key) = identity(&file, &file)?;
    CertifiedKey::from_der(chain, key, &provider()).context("the certificate cannot be used")
}

impl Record {
    /// Starts over in another scope. Only the names have no bearing on the account.
    pub(super) fn enter(&mut self, scope: Scope) {
        if scope == self.scope {
            return;
        }
        let former = std::mem::replace(&mut self.scope, scope);
        let keeps_account = (former.directory == self.scope.directory)
            && former.cluster_ca == self.scope.cluster_ca;
        self.attempts = Attempts {
            account: self.attempts.account.take().filter(|_| keeps_account),
            ..Attempts::default()
        };
        if let Some(certificate) = &mut self.certificate {
            certificate.is_current = false;
        }
    }

    /// Takes what is newer in another node's record, if that has the same scope.
    pub(super) fn merge(&mut self, other: Self) {
        if other.scope == self.scope {
            self.certificate = self.certificate.take().max(other.certificate);
            self.attempts = std::mem::take(&mut self.attempts).max(other.attempts);
        }
    }

    fn current(&self) -> Option<&Certificate> {
        self.certificate.as_ref().filter(|it| it.is_current)
    }

    pub(super) fn is_due(&self, now: u64) -> bool {
        self.current().is_none_or(|it| now >= it.renews_at())
    }

    pub(super) fn may_order(&self, now: u64) -> bool {
        self.is_due(now) && self.pause_left(now) == 0
    }

    fn pause_left(&self, now: u64) -> u64 {
        match self.attempts.next_at.saturating_sub(now) {
            left @ ..=MAX_PAUSE => left,
            _ => 0,
        }
    }

    /// Counts an attempt as failed until it succeeds, so that crashes do not shorten the pauses.
    pub(super) fn begin(&mut self, now: u64) {
        self.attempts.failures = self.attempts.failures.saturating_add(1);
        self.advance(now + self.pause_after_failure());
    }

    /// `retry_after` is the pause that the CA has asked for.
    pub(super) fn fail(&mut self, now: u64, error: String, retry_after: u64) {
        self.attempts.error = error;
        self.advance(now + self.pause_after_failure().max(retry_after.min(MAX_PAUSE)));
    }

    pub(super) fn succeed(&mut self, now: u64, certificate: Certificate) {
        (self.attempts.failures, self.attempts.error) = (0, String::new());
        self.advance(now + PAUSE_AFTER_SUCCESS.min(certificate.lifetime() / 3));
        self.certificate = Some(certificate);
    }

    fn advance(&mut self, next_at: u64) {
        self.attempts.sequence += 1;
        self.attempts.next_at = next_at;
    }

    /// Let's Encrypt allows five failed validations at once and then one in 12 minutes, and suspends
    /// a name after about a thousand. A short-lived certificate gets ten attempts before it expires.
    fn pause_after_failure(&self) -> u64 {
        let pause = match self.attempts.failures {
            ..=1 => 15,
            2 => MINUTE,
            3 => 4 * MINUTE,
            4..100 => 15 * MINUTE,
            _ => HOUR,
        };
        let lifetime = self.certificate.as_ref().map(Certificate::lifetime);
        pause.min(lifetime.map_or(pause, |it| it.div_ceil(30)))
    }

    /// What an operator has to know; empty while all is well.
    pub(super) fn trouble(&self, now: u64) -> String {
        let Attempts { error, .. } = &self.attempts;
        let is_late = |it: &Certificate| now > it.renews_at() + (it.lifetime() / 30).max(MINUTE);
        let domains = self.scope.domains.join(", ");
        let state = match &self.certificate {
            _ if !self.is_due(now) => return String::new(),
            Some(it) if it.is_current && now < it.not_after => {
                if error.is_empty() && !is_late(it) {
                    return String::new();
                }
                let left = duration_text(it.not_after - now);
                format!("the certificate for {domains} is not renewed, and expires in {left}")
            }
            Some(it) if now < it.not_after => {
                format!("the new certificate for {domains} is not issued yet")
            }
            _ => format!("there is no valid certificate for {domains} yet"),
        };
        match self.pause_left(now) {
            _ if error.is_empty() => state,
            0 => format!("{state}: {error}"),
            left => format!("{state}: {error}; next attempt in {}", duration_text(left)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000;

    fn certificate(not_before: u64, days: u64) -> Certificate {
        Certificate {
            is_current: true,
            not_before,
            not_after: not_before + days * DAY,
            pem: String::new(),
        }
    }

    fn issued(days: u64) -> Record {
        let mut record = Record::default();
        record.begin(START);
        record.succeed(START, certificate(START, days));
        record
    }

    /// The times at which orders begin within some days, if `end` ends each at once.
    fn orders(mut record: Record, days: u64, end: fn(&mut Record, u64)) -> Vec<u64> {
        let mut times = Vec::new();
        for now in (START..START + days * DAY).step_by(15) {
            if record.may_order(now) {
                times.push(now);
                record.begin(now);
                end(&mut record, now);
            }
        }
        times
    }

    #[test]
    fn failures_and_crashes_stay_within_the_limits_of_lets_encrypt() {
        let fail: fn(&mut Record, u64) = |record, now| record.fail(now, "no".into(), 0);
        for end in [fail, |_, _| ()] {
            let times = orders(Record::default(), 31, end);
            assert!((700..1_000).contains(&times.len()), "{}", times.len());
            for (count, time) in (1..).zip(times) {
                assert!(count <= 5 + (time - START) / (12 * MINUTE), "{count}");
            }
        }
    }

    #[test]
    fn the_pause_that_a_ca_asks_for_is_kept() {
        let times = orders(Record::default(), 1, |record, now| {
            record.fail(now, "rate limited".into(), 10 * HOUR);
        });
        assert_eq!(times, [START, START + 10 * HOUR, START + 20 * HOUR]);
    }

    #[test]
    fn a_clock_far_ahead_of_the_ca_orders_fewer_than_five_certificates_a_week() {
        let times = orders(Record::default(), 7, |record, now| {
            record.succeed(now, certificate(now - 80 * DAY, 90));
        });
        assert_eq!(times.len(), 4);
    }

    #[test]
    fn a_pause_from_a_wrong_clock_does_not_stop_renewals() {
        let mut record = Record::default();
        record.begin(START + 365 * DAY);
        assert!(record.may_order(START));
    }

    #[test]
    fn a_failed_renewal_shows_a_month_before_the_expiry() {
        let (mut record, due) = (issued(90), START + 60 * DAY);
        assert!(!record.may_order(due - 1) && record.may_order(due));
        assert_eq!(record.trouble(due), "");
        assert!(record.trouble(due + 4 * DAY).contains("is not renewed"));
        record.begin(due);
        record.fail(due, "port 443 is closed".into(), 0);
        let trouble = record.trouble(due);
        assert!(trouble.ends_with("30d: port 443 is closed; next attempt in 15s"));
        record.succeed(due, certificate(due, 90));
        assert_eq!(record.trouble(due), "");
    }

    #[test]
    fn records_of_one_scope_converge_and_others_stay_apart() {
        let (mut old, mut new) = (issued(90), issued(90));
        new.begin(START + 60 * DAY);
        new.succeed(START + 60 * DAY, certificate(START + 60 * DAY, 45));
        let mut rotated = old.clone();
        rotated.attempts.account = Some("key".into());
        rotated.enter(Scope {
            cluster_ca: "next".into(),
            ..Scope::default()
        });
        rotated.merge(new.clone());
        assert!(rotated.may_order(START) && rotated.attempts.account.is_none());
        assert!(rotated.certificate.is_some(), "it serves meanwhile");

        let expected = new.clone();
        new.merge(old.clone());
        old.merge(expected.clone());
        assert!(old == expected && new == expected);
    }
}
