//! What the nodes share about a certificate, and when the next one may be ordered. No clock and no
//! I/O.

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

/// The longest pause that a CA can ask for. A later time is from a wrong clock.
pub(super) const MAX_PAUSE: u64 = 7 * DAY;

/// How often the CA must deny an order that it may have issued before the order is abandoned. One
/// denial can come from a replica of the CA that lags behind.
const MAX_REJECTIONS: u32 = 3;

/// A certificate for names that have left `acme.domains` is retained if it is among this many.
const MAX_FORMER_CERTIFICATES: usize = 4;

/// The limit of keys that await deactivation or revocation. A rotation usually adds two.
const MAX_RETIRED: usize = 128;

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
    /// The newest certificate.
    pub(super) certificate: Option<Certificate>,
    pub(super) attempts: Attempts,
    /// Earlier certificates that have a name which all newer ones are missing, newest first.
    #[serde(default)]
    earlier: Vec<Certificate>,
    /// The keys that this node still has to invalidate at the CA. They are not merged.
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

/// The greater one is the later.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Attempts {
    /// Grows with every change.
    sequence: u64,
    /// Attempts since the last that succeeded.
    pub(super) failures: u32,
    /// Unix second before which no node may begin another.
    next_at: u64,
    error: String,
    /// Credentials at the CA, as JSON.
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
    /// Starts over in another scope. The account and its order remain if only the names differ.
    pub(super) fn enter(&mut self, scope: Scope) {
        if scope == self.scope {
            return;
        }
        let former = replace(&mut self.scope, scope);
        let Attempts { account, order, .. } = take(&mut self.attempts);
        if former.cluster_ca != self.scope.cluster_ca {
            let mut retired = Vec::from_iter(account.map(Retired::Account));
            for certificate in self.certificates_mut().filter(|it| !it.is_exposed) {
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

    /// Takes what is newer in another node's record, if that has the same scope.
    pub(super) fn merge(&mut self, other: Self) {
        if other.scope == self.scope {
            let mut all = Vec::from_iter(self.certificates().chain(other.certificates()).cloned());
            all.sort_by(|a, b| b.cmp(a));
            self.set_certificates(all);
            self.attempts = take(&mut self.attempts).max(other.attempts);
        }
    }

    /// Retains the first certificate, and each later one that adds a name.
    fn set_certificates(&mut self, newest_first: Vec<Certificate>) {
        let mut all = newest_first.into_iter();
        (self.certificate, self.earlier) = (all.next(), Vec::new());
        for certificate in all {
            let serves_former_names =
                !certificate.is_exposed && self.earlier.len() < MAX_FORMER_CERTIFICATES;
            let mut added = certificate
                .names
                .iter()
                .filter(|it| self.certificate_for(it).is_none());
            if added.any(|name| serves_former_names || self.scope.domains.contains(name)) {
                self.earlier.push(certificate);
            }
        }
    }

    /// The certificates that the node serves, newest first.
    pub(super) fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        self.certificate.iter().chain(&self.earlier)
    }

    pub(super) fn certificates_mut(&mut self) -> impl Iterator<Item = &mut Certificate> {
        self.certificate.iter_mut().chain(&mut self.earlier)
    }

    fn certificate_for(&self, name: &str) -> Option<&Certificate> {
        self.certificates().find(|it| it.covers(name))
    }

    /// The domains that need a new certificate, each with its present one.
    fn due(&self, now: u64) -> impl Iterator<Item = (&String, Option<&Certificate>)> {
        let domains = self.scope.domains.iter();
        let domains = domains.map(|name| (name, self.certificate_for(name)));
        domains.filter(move |(_, certificate)| certificate.is_none_or(|it| it.is_due(now)))
    }

    /// `true` if a domain needs a certificate, or an order is unfinished.
    pub(super) fn is_due(&self, now: u64) -> bool {
        self.due(now).next().is_some() || self.attempts.order.is_some()
    }

    /// `true` if these names should get a certificate without the domains that have just failed.
    pub(super) fn needs_separate_order(&self, now: u64, names: &[String]) -> bool {
        let is_fresh = |it: &Certificate| it.is_current && it.cooldown().contains(&now);
        self.attempts.order.is_none()
            && self
                .due(now)
                .any(|(name, it)| names.contains(name) && !it.is_some_and(is_fresh))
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

    pub(super) fn register(&mut self, account: String) {
        (self.attempts.account, self.attempts.order) = (Some(account), None);
        self.advance(self.attempts.next_at);
    }

    pub(super) fn place(&mut self, order: PendingOrder) {
        self.attempts.order = Some(order);
        self.advance(self.attempts.next_at);
    }

    /// Drops the order and the account if the next attempt cannot use them. An order that the CA
    /// never completes is dropped too, before the present certificate expires because of it.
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

    /// `retry_after` is the pause that the CA has asked for.
    pub(super) fn fail(&mut self, now: u64, error: String, retry_after: u64) {
        self.attempts.error = error;
        self.advance(now + self.pause_after_failure().max(retry_after.min(MAX_PAUSE)));
    }

    /// Adds a new certificate. The attempt stays failed if a domain that is due is missing from it.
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
        // The message is about the domains whose certificate ends first.
        let end =
            |certificate: Option<&Certificate>| certificate.map_or(0, |it| it.expires_at).max(now);
        let Some((_, first)) = self.due(now).min_by_key(|(_, it)| end(*it)) else {
            return String::new();
        };
        let domains = self.due(now).filter(|(_, it)| end(*it) == end(first));
        let domains = Vec::from_iter(domains.map(|(name, _)| name.as_str())).join(", ");
        let state = match first.filter(|it| now < it.expires_at) {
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
