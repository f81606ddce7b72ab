//! The guard that every change of the configuration passes, by whichever call it comes.
//!
//! A change that has risks is made only if its request confirms them. The node decides that, so
//! no command, and no release of `weir`, can go around it.

pub(crate) mod risks;

use tonic::{Request, Status, metadata::MetadataValue};
use weir_auth::access::Permission;
use weir_listener::listen::caller::Connection;
use weir_metadata::{
    ClusterState, Command, Response,
    history::{Description, describe},
    records::MemoryRows,
};

use crate::service::operator;

/// The header in which a request states its [`Consent`].
const CONSENT_HEADER: &str = "weir-consent";

/// The header that marks the rejection of a change that would be made if it were confirmed.
const UNCONFIRMED_HEADER: &str = "weir-unconfirmed";

/// Maximum number and length of the risks in a rejection, which has to fit into a header.
const MAX_LISTED_RISKS: usize = 10;
const MAX_RISK_CHARACTERS: usize = 200;

/// What the operator has agreed to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consent {
    /// The change is only described. A node before release 2.0 would make it.
    DryRun,
    /// The change is made unless it has risks.
    Unconfirmed,
    Confirmed,
}

impl Consent {
    /// Returns a request for `message` that states this consent.
    pub fn request<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let value = MetadataValue::from_static(self.name());
        request.metadata_mut().insert(CONSENT_HEADER, value);
        request
    }

    fn name(self) -> &'static str {
        match self {
            Self::DryRun => "dry-run",
            Self::Unconfirmed => "unconfirmed",
            Self::Confirmed => "confirmed",
        }
    }

    /// Fails if there are risks, and they are not confirmed.
    pub fn require(self, risks: &[String]) -> Result<(), Status> {
        if risks.is_empty() || self != Self::Unconfirmed {
            return Ok(());
        }
        let listed = risks.iter().take(MAX_LISTED_RISKS);
        let mut listed: Vec<_> = listed
            .map(|risk| format!("{risk:.MAX_RISK_CHARACTERS$}"))
            .collect();
        let more = risks.len() - listed.len();
        listed.extend((more > 0).then(|| format!("and {more} more")));
        let message = format!("this change needs confirmation: {}", listed.join("; "));
        let mut status = Status::failed_precondition(message);
        let mark = MetadataValue::from_static("true");
        status.metadata_mut().insert(UNCONFIRMED_HEADER, mark);
        Err(status)
    }
}

/// Returns `true` if a change was rejected only because it was not confirmed.
#[must_use]
pub fn needs_confirmation(status: &Status) -> bool {
    status.metadata().contains_key(UNCONFIRMED_HEADER)
}

/// An operator who may change the cluster, with the consent in their request.
#[derive(Clone)]
pub(crate) struct Guard {
    pub(crate) operator: Connection,
    pub(crate) consent: Consent,
}

impl Guard {
    pub(crate) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let stated = request.metadata().get(CONSENT_HEADER);
        let mut known = [Consent::DryRun, Consent::Confirmed].into_iter();
        let consent = known.find(|consent| stated.is_some_and(|stated| stated == consent.name()));
        Ok(Self {
            operator: operator(request, Permission::Admin)?,
            consent: consent.unwrap_or(Consent::Unconfirmed),
        })
    }

    /// Checks the risks of a call that has no dry run on the node, and returns the operator.
    pub(crate) fn removal(self, risks: &[String]) -> Result<Connection, Status> {
        if self.consent == Consent::DryRun {
            return Err(Status::invalid_argument("this call has no dry run"));
        }
        self.consent.require(risks).map(|()| self.operator)
    }

    /// Fails if `command` may not be proposed in `state`. For a dry run, returns the text to
    /// respond with instead of proposing it.
    pub(crate) fn check(
        &self,
        state: &ClusterState,
        command: &Command,
    ) -> Result<Option<String>, Status> {
        let mut after = state.clone();
        let diff = simulate(&mut after, command.clone())?;
        let risks = risks::between(state, &after, &self.operator);
        self.consent.require(&risks)?;
        Ok((self.consent == Consent::DryRun).then(|| {
            let removed = diff.old.lines().map(|line| format!("- {line}\n"));
            let added = diff.new.lines().map(|line| format!("+ {line}\n"));
            let risks = risks.iter().map(|risk| format!("Needs --yes: {risk}\n"));
            removed.chain(added).chain(risks).collect::<String>() + "Nothing was applied."
        }))
    }
}

/// Applies a command to a copy of the state, and returns what it changes.
pub(crate) fn simulate(state: &mut ClusterState, command: Command) -> Result<Description, Status> {
    command
        .check_version(state.version)
        .map_err(Status::failed_precondition)?;
    let diff = describe(state, &command).unwrap_or_default();
    let effects = weir_metadata::apply(state, &MemoryRows::default(), 0, command);
    match effects.map_err(crate::to_status)?.response {
        Response::Refused { reason } => Err(Status::failed_precondition(reason)),
        Response::Done { .. } => Ok(diff),
    }
}
