//! Authorization decisions: what a caller may do in an instance, and the error message for a denied
//! request.

use weir_metadata::refs::is_within;

use super::{Access, Identity, Permission, identity::Who, rule::Rule};

/// The result of evaluating the access rules for one caller in one instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The caller's permission, or `None` if it has no access.
    pub may: Option<Permission>,
    /// The highest permission that the caller could have after a new sign-in. It exceeds `may` only
    /// if a person's token cannot tell whether a rule matches.
    may_at_most: Option<Permission>,
    /// The 1-based number of the matching rule, or `None` if none matches.
    pub rule: Option<usize>,
    /// Whether unauthorized uploads and pushes are acknowledged and discarded instead of rejected.
    pub(crate) skips: bool,
    pub limits: CallerLimits,
}

/// The limits that a rule applies to each matching identity. Anonymous callers are limited per IP
/// address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CallerLimits {
    /// Maximum request rate, enforced separately on each node.
    pub requests_per_second: Option<u64>,
    /// Maximum combined upload and download rate, enforced separately on each node.
    pub bytes_per_second: Option<u64>,
    pub pinned_bytes: Option<u64>,
}

/// How to handle an upload or push that is not rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Permit {
    Keep,
    /// Respond with success, but discard the data.
    Skip,
}

/// The reason why a request is denied. The message tells the caller how to fix it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Denied {
    /// The node does not know the rules yet, or cannot read them.
    #[error("this node has no readable access rules; try again, or see `weir access`")]
    NoRules,
    /// The node may have missed a revocation or a purge. For a read, that `is_miss`.
    #[error(
        "this node has had no quorum for a minute or since its start, and serves no data; see \
         `weir status`"
    )]
    CutOff { is_miss: bool },
    /// Credentials are missing or wrong.
    #[error("{0}")]
    Unauthenticated(String),
    #[error("{0}")]
    Forbidden(String),
    #[error(
        "this node accepts uploads, pushes and cluster changes from other machines only over TLS: \
         use https://, or set tls.allow_insecure_push = true on the node if a proxy or the \
         network encrypts"
    )]
    Insecure,
}

impl Access {
    /// Evaluates the rules for a caller that accesses `instance` through `port`.
    pub fn decide(&self, identity: &Identity, port: u16, instance: &str) -> Verdict {
        let is_excluded = self.excludes(identity);
        if is_excluded || self.is_open {
            let may = (!is_excluded).then_some(Permission::Admin);
            return Verdict {
                may,
                may_at_most: may,
                ..Verdict::of(None)
            };
        }
        let verdict_in = |instance: &str| {
            let (rule, unchecked) = self.first_rule(identity, port, instance);
            unchecked
                .into_iter()
                .fold(Verdict::of(rule), Verdict::or_by)
        };
        let mut verdict = verdict_in(instance);
        // The two instances share their isolated blobs, so any access to one would reveal the
        // other's.
        if let Some(fallback) = self.fallback(instance)
            && self.keyspace(instance).namespace != 0
        {
            let there = verdict_in(&fallback);
            if there.may < Some(Permission::Pull) {
                let may_pull = there.may_at_most >= Some(Permission::Pull);
                verdict = Verdict {
                    may: None,
                    may_at_most: verdict.may_at_most.filter(|_| may_pull),
                    ..there
                };
            }
        }
        // An expired token no longer matches its own rule. It must not gain write access from a
        // later, more general rule.
        if *identity == Identity::Expired {
            verdict.may = verdict.may.min(Some(Permission::Pull));
            verdict.may_at_most = verdict.may;
        }
        verdict
    }

    /// Returns the first rule that is certain to match a request, and the earlier rules for which
    /// the caller's token cannot tell.
    fn first_rule(
        &self,
        identity: &Identity,
        port: u16,
        instance: &str,
    ) -> (Option<&Rule>, Vec<&Rule>) {
        let mut unchecked = Vec::new();
        for rule in &self.rules {
            let is_here = || {
                rule.instance_of(identity)
                    .is_some_and(|name| is_within(instance, &name))
            };
            match rule.applies_to(identity, port) {
                Some(true) if is_here() => return (Some(rule), unchecked),
                None if is_here() => unchecked.push(rule),
                _ => {}
            }
        }
        (None, unchecked)
    }

    /// Returns `true` if the caller that holds these rules needs no credentials for anything.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Returns the rules for the operator on a node's own machine, if they differ from these. In a
    /// cluster without rules, that operator may do everything.
    pub(super) fn of_operator(&self) -> Option<Self> {
        self.rules.is_empty().then(|| Self {
            is_open: true,
            ..self.clone()
        })
    }

    /// Returns `true` if a caller may read blobs and refs in an instance.
    pub fn may_pull(&self, identity: &Identity, port: u16, instance: &str) -> bool {
        self.decide(identity, port, instance).may >= Some(Permission::Pull)
    }

    /// Returns `true` if the caller is denied before any rule is evaluated. Callers with invalid
    /// credentials are treated as anonymous.
    fn excludes(&self, identity: &Identity) -> bool {
        self.denies_anonymous
            && matches!(
                identity,
                Identity::Anonymous | Identity::Expired | Identity::Rejected(_)
            )
    }

    /// Returns `true` if the caller's rule for an instance applies to specific callers, not to
    /// `anyone`.
    pub fn names(&self, identity: &Identity, port: u16, instance: &str) -> bool {
        let (rule, _) = self.first_rule(identity, port, instance);
        rule.is_some_and(|rule| !rule.who.contains(&Who::Anyone))
    }

    /// Returns the rules that decide some request of a caller, in document order.
    pub(super) fn deciding_rules<'a>(
        &'a self,
        identity: &'a Identity,
    ) -> impl Iterator<Item = &'a Rule> {
        self.rules.iter().filter(|rule| {
            let port = rule.port.unwrap_or(0);
            rule.may_be_for(identity, port)
                && rule.instance_of(identity).is_some_and(|text| {
                    self.decide(identity, port, &text).rule == Some(rule.number)
                })
        })
    }

    /// Returns the highest permission that the caller has in any instance.
    pub fn highest_permission(&self, identity: &Identity, port: u16) -> Option<Permission> {
        if self.excludes(identity) {
            return None;
        }
        let mut highest = self.is_open.then_some(Permission::Admin);
        let mut limit = Some(Permission::Admin);
        for rule in &self.rules {
            let applies = rule.applies_to(identity, port);
            if applies == Some(true) {
                highest = highest.max(rule.may.min(limit));
            }
            // Later rules never apply after one that matches every instance.
            match (applies, &rule.instance) {
                (Some(true), None) => break,
                (None, None) => limit = limit.min(rule.may),
                _ => {}
            }
        }
        highest
    }
}

impl CallerLimits {
    /// Returns the stricter of each pair of limits.
    fn and(self, other: Self) -> Self {
        let stricter = |one: Option<u64>, other| one.into_iter().chain(other).min();
        Self {
            requests_per_second: stricter(self.requests_per_second, other.requests_per_second),
            bytes_per_second: stricter(self.bytes_per_second, other.bytes_per_second),
            pinned_bytes: stricter(self.pinned_bytes, other.pinned_bytes),
        }
    }
}

impl Verdict {
    fn of(rule: Option<&Rule>) -> Self {
        let may = rule.and_then(|rule| rule.may);
        Self {
            may,
            may_at_most: may,
            rule: rule.map(|rule| rule.number),
            skips: rule.is_some_and(|rule| rule.skips),
            limits: rule.map(|rule| rule.limits).unwrap_or_default(),
        }
    }

    /// Returns the verdict that is safe whether or not an earlier rule matches.
    fn or_by(self, rule: &Rule) -> Self {
        let mut verdict = Self {
            may_at_most: self.may_at_most.max(rule.may),
            limits: self.limits.and(rule.limits),
            ..self
        };
        if rule.may < self.may {
            // Discarding the writes would hide from the caller that a sign-in restores them.
            (verdict.may, verdict.rule, verdict.skips) = (rule.may, Some(rule.number), false);
        }
        verdict
    }

    /// Returns `true` if the caller is a person who could get more by signing in again.
    #[must_use]
    pub fn awaits_sign_in(self) -> bool {
        self.may_at_most > self.may
    }

    /// Checks that this verdict grants the required permission, and builds the error message if it
    /// does not.
    pub fn check(
        self,
        permission: Permission,
        identity: &Identity,
        instance: &str,
    ) -> Result<Permit, Denied> {
        if let Identity::Rejected(reason) = identity {
            return Err(Denied::Unauthenticated((*reason).into()));
        }
        if self.may >= Some(permission) {
            return Ok(Permit::Keep);
        }
        if self.skips && matches!(permission, Permission::Store | Permission::Push) {
            return Ok(Permit::Skip);
        }
        let place = match instance {
            "" => String::new(),
            named => format!(" in instance {named:?}"),
        };
        let rule = match self.rule {
            Some(number) => format!("access rule {number} says so"),
            None => "no access rule matches".into(),
        };
        let needed = permission.name();
        Err(match (identity, self.may) {
            _ if self.may_at_most >= Some(permission) => Denied::Unauthenticated(format!(
                "the access rules have changed since {identity} signed in, and the token cannot \
                 tell whether it may {needed}{place}: sign in again (`weir login`)"
            )),
            (Identity::Expired, _) => Denied::Unauthenticated(format!(
                "the token has expired, and this needs permission to {needed}{place}: renew it \
                 during the build (`weir client-token write --help`), or sign in again (`weir login`)"
            )),
            // An anonymous caller that has some permission is probably anonymous on purpose, so
            // only one with no permission is told to authenticate.
            (Identity::Anonymous, None) => Denied::Unauthenticated(format!(
                "this needs permission to {needed}{place}: send a client certificate or a token"
            )),
            (identity, may) => {
                let only = may.map_or(String::new(), |may| format!(", only {}", may.name()));
                Denied::Forbidden(format!("{identity} may not {needed}{place}{only}: {rule}"))
            }
        })
    }
}
