//! Decisions: what a caller may do in an instance, and the words of a rejection.

use weir_state::refs::is_within;

use super::{Access, Identity, Permission, document::Rule, identity::Who};

/// Verdict of the rules on a caller in an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// None for nothing.
    pub may: Option<Permission>,
    /// Number of the rule that decides, from 1 on; none if there are no rules, or none
    /// fits.
    pub rule: Option<usize>,
    /// Uploads and pushes beyond the right are answered OK, and not kept.
    pub(crate) skips: bool,
    pub limits: CallerLimits,
}

/// What a rule allows each identity that it matches, or without credentials each address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CallerLimits {
    /// On each node.
    pub requests_per_second: Option<u64>,
    /// On each node, in both directions together.
    pub bytes_per_second: Option<u64>,
    pub pinned_bytes: Option<u64>,
}

/// Treatment of an upload or push that is not rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Permit {
    Keep,
    /// It is answered OK, and not kept.
    Skip,
}

/// A call that its caller may not make. The text says what to do.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Denied {
    /// The node does not know the rules yet, or cannot read them.
    #[error("this node has no access rules that it can read; try again, or see `weir access`")]
    NoRules,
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
    /// Decides the right of a caller in an instance, on a port of the node.
    #[doc(hidden)]
    pub fn decide(&self, identity: &Identity, port: u16, instance: &str) -> Verdict {
        let is_excluded = self.excludes(identity);
        if is_excluded || self.rules.is_empty() {
            return Verdict {
                may: (!is_excluded).then_some(Permission::Admin),
                rule: None,
                skips: false,
                limits: CallerLimits::default(),
            };
        }
        let fits = |rule: &Rule| {
            rule.is_for(identity, port)
                && rule
                    .instance
                    .as_deref()
                    .is_none_or(|prefix| is_within(instance, prefix))
        };
        let rule = self.rules.iter().position(fits);
        let decisive = rule.map(|index| &self.rules[index]);
        let may = decisive.and_then(|rule| rule.may);
        Verdict {
            // A job must not gain a right by losing the rule that was meant for its token.
            may: match identity {
                Identity::Expired => may.min(Some(Permission::Pull)),
                _ => may,
            },
            rule: rule.map(|index| index + 1),
            skips: decisive.is_some_and(|rule| rule.skips),
            limits: decisive.map(|rule| rule.limits).unwrap_or_default(),
        }
    }

    /// `true` without rules, when everybody may do everything.
    #[doc(hidden)]
    pub fn is_open(&self) -> bool {
        self.rules.is_empty() && !self.denies_anonymous
    }

    /// `true` if the caller is denied before any rule is tried. Invalid credentials count as none.
    fn excludes(&self, identity: &Identity) -> bool {
        self.denies_anonymous
            && matches!(
                identity,
                Identity::Anonymous | Identity::Expired | Identity::Rejected(_)
            )
    }

    /// `true` if the rule that decides for an operator is not one for anyone.
    #[doc(hidden)]
    pub fn names(&self, identity: &Identity, port: u16) -> bool {
        let rule = self.decide(identity, port, "").rule;
        rule.is_some_and(|number| !self.rules[number - 1].who.contains(&Who::Anyone))
    }

    /// The highest right that a rule gives a caller, in whichever instance.
    #[doc(hidden)]
    pub fn highest_right(&self, identity: &Identity, port: u16) -> Option<Permission> {
        if self.excludes(identity) {
            return None;
        }
        let mut highest = self.rules.is_empty().then_some(Permission::Admin);
        for rule in self.rules.iter().filter(|rule| rule.is_for(identity, port)) {
            highest = highest.max(rule.may);
            if rule.instance.is_none() {
                // It fits every call, so no later one decides anything.
                break;
            }
        }
        highest
    }
}

impl Rule {
    /// `true` if it is for this caller, in some instance.
    fn is_for(&self, identity: &Identity, port: u16) -> bool {
        self.who.iter().any(|who| who.fits(identity)) && self.port.is_none_or(|only| only == port)
    }
}

impl Verdict {
    /// Checks a right against the verdict on a caller.
    pub fn check(
        self,
        right: Permission,
        identity: &Identity,
        instance: &str,
    ) -> Result<Permit, Denied> {
        if let Identity::Rejected(why) = identity {
            return Err(Denied::Unauthenticated((*why).into()));
        }
        if self.may >= Some(right) {
            return Ok(Permit::Keep);
        }
        if self.skips && matches!(right, Permission::Store | Permission::Push) {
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
        let needed = right.name();
        Err(match (identity, self.may) {
            (Identity::Expired, _) => Denied::Unauthenticated(format!(
                "the token has expired, and this needs permission to {needed}{place}: renew it \
                 during the build (`weir client-token write --help`)"
            )),
            // Whoever may do something without credentials has not forgotten them.
            (Identity::Anonymous, None) => Denied::Unauthenticated(format!(
                "this needs permission to {needed}{place}: send a client certificate or a token"
            )),
            (identity, may) => {
                let may = may.map_or("do nothing", Permission::name);
                Denied::Forbidden(format!(
                    "{identity} may not {needed}{place}, only {may}: {rule}"
                ))
            }
        })
    }
}
