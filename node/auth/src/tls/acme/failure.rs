//! How a node recovers from each error of the CA, and what it advises the operator to do.

use instant_acme::{Error, Identifier, Problem};
use weir_core::types::printable::printable;

use self::Recovery::{NewAccount, NewOrder, Resume};

/// Maximum number of characters quoted from the CA's error. Weir's advice is appended afterwards
/// and is never truncated.
const MAX_DETAIL_CHARACTERS: usize = 500;

/// How the next attempt recovers from a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Recovery {
    /// Continues the same order.
    Resume,
    /// Places a new order with a new key.
    NewOrder,
    /// Registers a new account before ordering.
    NewAccount,
}

/// Advice for errors where the CA cannot reach the node. In all advice, `NAME` is replaced by the
/// affected domain.
const OPEN_PORT: &str = "the CA must reach a client port at NAME:443, with no TLS proxy in between";
const CHECK_DNS: &str = "check the spelling and the public DNS records of NAME";
const FIX_CONTACT: &str = "correct or remove acme.contact";
const FIX_NAME: &str = "remove NAME from acme.domains, or choose another CA in acme.directory";
const OTHER_CA: &str =
    "if this persists, choose another CA in acme.directory, or use tls.certificate";

/// The error types of RFC 8555, section 6.7, and of RFC 9773, each with its recovery and its advice
/// to the operator. The advice is empty if the operator need not act.
const ERROR_TYPES: [(&str, Recovery, &str); 25] = [
    ("accountDoesNotExist", NewAccount, ""),
    ("alreadyReplaced", NewOrder, ""),
    ("alreadyRevoked", NewOrder, ""),
    ("badCSR", NewOrder, OTHER_CA),
    ("badNonce", Resume, ""),
    ("badPublicKey", NewAccount, OTHER_CA),
    ("badRevocationReason", NewOrder, ""),
    ("badSignatureAlgorithm", NewOrder, OTHER_CA),
    ("caa", NewOrder, "allow this CA in the CAA records of NAME"),
    ("compound", NewOrder, OTHER_CA),
    ("connection", NewOrder, OPEN_PORT),
    ("dns", NewOrder, CHECK_DNS),
    (
        "externalAccountRequired",
        NewAccount,
        "Weir cannot bind an external account; choose another CA, or use tls.certificate",
    ),
    ("incorrectResponse", NewOrder, OPEN_PORT),
    ("invalidContact", NewAccount, FIX_CONTACT),
    ("malformed", NewOrder, OTHER_CA),
    ("orderNotReady", Resume, ""),
    ("rateLimited", Resume, ""),
    ("rejectedIdentifier", NewOrder, FIX_NAME),
    ("serverInternal", Resume, ""),
    ("tls", NewOrder, OPEN_PORT),
    ("unauthorized", NewAccount, ""),
    ("unsupportedContact", NewAccount, FIX_CONTACT),
    ("unsupportedIdentifier", NewOrder, FIX_NAME),
    ("userActionRequired", Resume, "follow the CA's instructions"),
];

/// A failed request to the CA, with the way to recover from it.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct Failure {
    /// The error message with its cause and advice, safe to print to a terminal.
    pub(super) text: String,
    pub(super) recovery: Recovery,
    /// The domains that the CA rejected. An order without them may succeed.
    pub(super) names: Vec<String>,
}

impl Failure {
    /// Classifies the error of a request about these domains.
    pub(super) fn of(error: anyhow::Error, domains: &[String]) -> Self {
        if let Some(problem) = problem(&error) {
            let names = domains.iter().filter(|name| is_about(problem, name));
            return Self::of_problem(problem, names.cloned().collect());
        }
        error
            .downcast()
            .unwrap_or_else(|error| Self::new(&format!("{error:#}"), Resume))
    }

    pub(super) fn new(cause: &str, recovery: Recovery) -> Self {
        let text = printable(cause)
            .chars()
            .take(MAX_DETAIL_CHARACTERS)
            .collect();
        Self {
            text,
            recovery,
            names: Vec::new(),
        }
    }

    /// Classifies an ACME problem document that concerns `names`, or the whole request if `names`
    /// is empty.
    pub(super) fn of_problem(problem: &Problem, names: Vec<String>) -> Self {
        let (urn, detail) = match problem.subproblems.first() {
            Some(first) => (&first.r#type, &first.detail),
            None => (&problem.r#type, &problem.detail),
        };
        let kind = kind(urn.as_deref());
        let (recovery, advice) = match ERROR_TYPES.iter().find(|row| row.0 == kind) {
            // CAs use this type both for a deactivated account and for a failed challenge.
            Some(("unauthorized", ..)) if !names.is_empty() => (NewOrder, OPEN_PORT),
            Some(("malformed", ..)) if !names.is_empty() => (NewOrder, CHECK_DNS),
            Some((_, recovery, advice)) => (*recovery, *advice),
            None if matches!(problem.status, Some(408 | 429 | 500..)) => (Resume, ""),
            None => (NewOrder, "check acme.directory"),
        };
        let detail = detail.as_deref().unwrap_or("no details");
        let mut failure = Self::new(&format!("the CA responded: {detail} ({kind})"), recovery);
        if !advice.is_empty() {
            let name = printable(names.first().map_or("the domain", String::as_str));
            failure.text += &format!("; {}", advice.replace("NAME", &name));
        }
        Self { names, ..failure }
    }
}

/// Returns the ACME problem document behind an error, if the CA sent one.
pub(super) fn problem(error: &anyhow::Error) -> Option<&Problem> {
    match error.downcast_ref() {
        Some(Error::Api(problem)) => Some(problem),
        _ => None,
    }
}

/// Returns an ACME error type without its URN prefix.
pub(super) fn kind(urn: Option<&str>) -> &str {
    urn.unwrap_or("error")
        .trim_start_matches("urn:ietf:params:acme:error:")
}

/// Returns `true` if the problem concerns the domain `name`. Subproblems are optional, so the
/// problem's text is searched too.
fn is_about(problem: &Problem, name: &str) -> bool {
    let identifier = Some(Identifier::Dns(name.into()));
    let detail = problem.detail.as_deref().unwrap_or_default();
    let mut words =
        detail.split(|detail: char| !detail.is_alphanumeric() && !"-._".contains(detail));
    problem
        .subproblems
        .iter()
        .any(|subproblem| subproblem.identifier == identifier)
        || words.any(|word| word.trim_end_matches('.') == name)
}
