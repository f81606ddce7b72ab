//! The certificate state that nodes share, and the rules for when the next certificate may be
//! ordered. This module reads no clock and does no I/O.

#[cfg(test)]
mod tests;

use std::mem::{replace, take};

use serde::{Deserialize, Serialize};
use weir_core::types::units::display::duration_text;

use super::{
    DAY, HOUR, MINUTE,
    certificate::{Certificate, ISSUANCE_INTERVAL},
    failure::Recovery,
};

/// Maximum retry delay that a CA can request, in seconds. A retry time further in the future is
/// attributed to a wrong clock.
pub(super) const MAX_PAUSE: u64 = 7 * DAY;

/// The number of times that the CA must reject a possibly fulfilled order before the order is
/// abandoned. A single rejection can come from a lagging replica of the CA.
const MAX_REJECTIONS: u32 = 3;

/// A certificate that covers only names removed from `acme.domains` is retained while there are
/// fewer than this many earlier certificates.
const MAX_FORMER_CERTIFICATES: usize = 4;

/// Maximum number of keys waiting to be deactivated or revoked. A rotation of the cluster CA
/// usually adds two.
const MAX_RETIRED: usize = 128;

/// The settings on which nodes must agree in order to share a record.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Scope {
    pub(super) directory: String,
    /// The configured domains, sorted.
    pub(super) domains: Vec<String>,
    /// The fingerprint of the oldest cluster CA that the node trusts. Rotating the cluster CA
    /// therefore replaces the ACME keys too, as soon as holders of the old CA can no longer request
    /// them.
    pub(super) cluster_ca: String,
}

/// The ACME state that a node stores and shares. It contains private keys, so it does not implement
/// `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) scope: Scope,
    /// The newest certificate.
    pub(super) certificate: Option<Certificate>,
    pub(super) attempts: Attempts,
    /// Older certificates that cover a name which no newer certificate covers, newest first.
    #[serde(default)]
    earlier: Vec<Certificate>,
    /// The keys that this node still has to invalidate at the CA. This list is not merged between
    /// nodes.
    #[serde(default)]
    pub(super) retired: Vec<Retired>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Retired {
    /// The credentials of an account, as JSON.
    Account(String),
    Certificate {
        directory: String,
        certificate: Certificate,
    },
}

/// The state of the ordering attempts. The derived ordering ranks the more recent state higher.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Attempts {
    /// A version number that is incremented on every change.
    sequence: u64,
    /// The number of attempts since the last successful one.
    pub(super) failures: u32,
    /// The Unix time in seconds before which no node may start another attempt.
    next_at: u64,
    error: String,
    /// The credentials of the account at the CA, as JSON.
    pub(super) account: Option<String>,
    pub(super) order: Option<PendingOrder>,
}

/// An order whose certificate has not been downloaded yet.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct PendingOrder {
    pub(super) url: String,
    pub(super) names: Vec<String>,
    /// The private key of the future certificate (PEM).
    pub(super) key: String,
    pub(super) placed_at: u64,
    pub(super) rejections: u32,
}

/// What a failed attempt has learned about the pending order.
#[derive(Clone, Copy)]
pub(super) enum Progress {
    /// The attempt failed before it could request the order.
    Unknown,
    NotIssued,
    MayBeIssued,
    Invalid,
}

impl Record {
    /// Switches the record to a new scope and resets the attempts. The account and its pending
    /// order are retained if only the domains changed.
    pub(super) fn enter(&mut self, scope: Scope) {
        if scope == self.scope {
            return;
        }
        let former = replace(&mut self.scope, scope);
        let Attempts { account, order, .. } = take(&mut self.attempts);
        if former.cluster_ca != self.scope.cluster_ca {
            let mut retired = Vec::from_iter(account.map(Retired::Account));
            for certificate in self
                .certificates_mut()
                .filter(|certificate| !certificate.is_exposed)
            {
                certificate.is_exposed = true;
                retired.push(Retired::Certificate {
                    directory: former.directory.clone(),
                    certificate: certificate.clone(),
                });
            }
            self.retire(retired);
        } else if former.directory == self.scope.directory {
            (self.attempts.account, self.attempts.order) = (account, order);
        }
        for certificate in self.certificates_mut() {
            certificate.is_current = false;
        }
    }

    fn retire(&mut self, keys: impl IntoIterator<Item = Retired>) {
        self.retired.extend(keys);
        self.retired
            .drain(..self.retired.len().saturating_sub(MAX_RETIRED));
    }

    /// Merges the newer parts of another node's record into this one, if both have the same scope.
    pub(super) fn merge(&mut self, other: Self) {
        if other.scope == self.scope {
            let mut all = Vec::from_iter(self.certificates().chain(other.certificates()).cloned());
            all.sort_by(|a, b| b.cmp(a));
            self.set_certificates(all);
            self.attempts = take(&mut self.attempts).max(other.attempts);
        }
    }

    /// Retains the newest certificate, and each older one that covers an additional name.
    fn set_certificates(&mut self, newest_first: Vec<Certificate>) {
        let mut all = newest_first.into_iter();
        (self.certificate, self.earlier) = (all.next(), Vec::new());
        for certificate in all {
            let serves_former_names =
                !certificate.is_exposed && self.earlier.len() < MAX_FORMER_CERTIFICATES;
            let mut added = certificate
                .names
                .iter()
                .filter(|name| self.certificate_for(name).is_none());
            if added.any(|name| serves_former_names || self.scope.domains.contains(name)) {
                self.earlier.push(certificate);
            }
        }
    }

    /// Returns the certificates that the node serves, newest first.
    pub(super) fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        self.certificate.iter().chain(&self.earlier)
    }

    pub(super) fn certificates_mut(&mut self) -> impl Iterator<Item = &mut Certificate> {
        self.certificate.iter_mut().chain(&mut self.earlier)
    }

    fn certificate_for(&self, name: &str) -> Option<&Certificate> {
        self.certificates()
            .find(|certificate| certificate.covers(name))
    }

    /// Returns the domains that need a new certificate, each with its current certificate.
    fn due(&self, now: u64) -> impl Iterator<Item = (&String, Option<&Certificate>)> {
        let domains = self.scope.domains.iter();
        let domains = domains.map(|name| (name, self.certificate_for(name)));
        domains.filter(move |(_, certificate)| {
            certificate.is_none_or(|certificate| certificate.is_due(now))
        })
    }

    /// Returns `true` if a domain needs a certificate, or an order is unfinished.
    pub(super) fn is_due(&self, now: u64) -> bool {
        self.due(now).next().is_some() || self.attempts.order.is_some()
    }

    /// Returns `true` if `names` should get their own certificate, without the domains that have
    /// just failed.
    pub(super) fn needs_separate_order(&self, now: u64, names: &[String]) -> bool {
        let is_fresh = |certificate: &Certificate| {
            certificate.is_current && certificate.cooldown().contains(&now)
        };
        self.attempts.order.is_none()
            && self.due(now).any(|(name, certificate)| {
                names.contains(name) && !certificate.is_some_and(is_fresh)
            })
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

    /// Records the start of an attempt. It counts as failed until it succeeds, so that crashes do
    /// not shorten the retry delay.
    pub(super) fn begin(&mut self, now: u64) {
        self.attempts.failures = self.attempts.failures.saturating_add(1);
        self.advance(now + self.pause_after_failure());
    }

    pub(super) fn register(&mut self, account: String) {
        (self.attempts.account, self.attempts.order) = (Some(account), None);
        self.advance(self.attempts.next_at);
    }

    pub(super) fn place(&mut self, order: PendingOrder) {
        self.attempts.order = Some(order);
        self.advance(self.attempts.next_at);
    }

    /// Discards the order and the account if the next attempt cannot use them. An order that the CA
    /// never completes is discarded too, before it causes the current certificate to expire.
    pub(super) fn recover(&mut self, now: u64, recovery: Recovery, progress: Progress) {
        let lifetime = self
            .certificate
            .as_ref()
            .map_or(u64::MAX, Certificate::lifetime);
        let is_rejected = recovery != Recovery::Resume;
        self.attempts.order.take_if(|order| {
            let is_stuck = now.abs_diff(order.placed_at) > ISSUANCE_INTERVAL.min(lifetime / 6);
            match progress {
                Progress::Unknown => false,
                Progress::NotIssued => is_stuck || is_rejected,
                Progress::MayBeIssued => {
                    order.rejections += u32::from(is_rejected);
                    is_stuck || order.rejections >= MAX_REJECTIONS
                }
                Progress::Invalid => true,
            }
        });
        if recovery == Recovery::NewAccount && self.attempts.order.is_none() {
            // The account may still be valid, and a later rotation would not know of it.
            let account = self.attempts.account.take();
            self.retire(account.map(Retired::Account));
        }
    }

    /// Records a failed attempt and schedules the next one. `retry_after` is the delay in seconds
    /// that the CA requested.
    pub(super) fn fail(&mut self, now: u64, error: String, retry_after: u64) {
        self.attempts.error = error;
        self.advance(now + self.pause_after_failure().max(retry_after.min(MAX_PAUSE)));
    }

    /// Adds a new certificate. The attempt still counts as failed if the certificate does not cover
    /// every domain that is due.
    pub(super) fn succeed(&mut self, now: u64, mut certificate: Certificate) {
        certificate.obtained_at = now;
        let mut next_at = self.attempts.next_at;
        if self.due(now).all(|(name, _)| certificate.covers(name)) {
            (self.attempts.failures, self.attempts.error) = (0, String::new());
            next_at = certificate.cooldown().end;
        }
        self.attempts.order = None;
        self.advance(next_at);
        let all = [certificate]
            .into_iter()
            .chain(self.certificates().cloned())
            .collect();
        self.set_certificates(all);
    }

    fn advance(&mut self, next_at: u64) {
        self.attempts.sequence += 1;
        self.attempts.next_at = next_at;
    }

    /// Returns the retry delay in seconds. Let's Encrypt allows a burst of five failed validations
    /// and then one every 12 minutes, and suspends a name after about a thousand. A short-lived
    /// certificate gets ten attempts before it expires.
    fn pause_after_failure(&self) -> u64 {
        let pause = match self.attempts.failures {
            ..=1 => 15,
            2 => MINUTE,
            3 => 4 * MINUTE,
            4..100 => 15 * MINUTE,
            _ => HOUR,
        };
        let lifetime = self.certificate.as_ref().map(Certificate::lifetime);
        pause.min(lifetime.map_or(pause, |lifetime| lifetime.div_ceil(30)))
    }

    /// Describes the problem that an operator needs to know about. Returns an empty string if there
    /// is none.
    pub(super) fn trouble(&self, now: u64) -> String {
        let Attempts { error, .. } = &self.attempts;
        // The message is about the domains whose certificate expires first.
        let end = |certificate: Option<&Certificate>| {
            certificate
                .map_or(0, |certificate| certificate.expires_at)
                .max(now)
        };
        let Some((_, first)) = self
            .due(now)
            .min_by_key(|(_, certificate)| end(*certificate))
        else {
            return String::new();
        };
        let domains = self
            .due(now)
            .filter(|(_, certificate)| end(*certificate) == end(first));
        let domains = Vec::from_iter(domains.map(|(name, _)| name.as_str())).join(", ");
        let state = match first.filter(|certificate| now < certificate.expires_at) {
            Some(it) if it.is_current => {
                if error.is_empty() && !it.is_late(now) {
                    return String::new();
                }
                let left = duration_text(it.expires_at - now);
                format!("the certificate for {domains} is not renewed, and expires in {left}")
            }
            Some(_) => format!("the new certificate for {domains} is not issued yet"),
            None => format!("there is no valid certificate for {domains} yet"),
        };
        match self.pause_left(now) {
            _ if error.is_empty() => state,
            0 => format!("{state}: {error}"),
            left => format!("{state}: {error}; next attempt in {}", duration_text(left)),
        }
    }
}
