//! Turns errors into text for the user, and interprets the gRPC status UNIMPLEMENTED.
//!
//! A node returns UNIMPLEMENTED if its release is older than the call, or if the address is a port
//! that does not serve the call. By default the user is told to check the address. With
//! [`RpcResult`], a command can fall back to older calls or name what is [`Unsupported`].

use std::fmt;

use anyhow::anyhow;
use tonic::{Code, Status};

use super::connection::address::Address;

/// Returns the text of an error and its causes. Use it instead of `{error:#}` for an error that
/// may come from a gRPC call, which would be printed with tonic's internal details.
pub(crate) fn explain(error: &anyhow::Error) -> String {
    let mut causes = Vec::new();
    for cause in error.chain() {
        if let Some(status) = cause.downcast_ref() {
            causes.push(explain_status(status));
            break;
        }
        causes.push(cause.to_string());
    }
    causes.join(": ")
}

/// Returns the message of a gRPC status, or the description of its code if it has no message.
pub(crate) fn explain_status(status: &Status) -> String {
    match status.message() {
        // Peer ports, and the client ports of earlier releases, give no reason.
        _ if is_unimplemented(status) => Unsupported::AdminPort.to_string(),
        "" => status.code().to_string(),
        message => message.to_owned(),
    }
}

pub(crate) fn is_unimplemented(status: &Status) -> bool {
    status.code() == Code::Unimplemented
}

/// Ways to handle a call that the node may not implement.
pub(crate) trait RpcResult<T> {
    /// Returns `None` if the node does not implement the call.
    fn if_implemented(self) -> Result<Option<T>, Status>;

    /// Fails with the message for `feature` if the node does not implement the call.
    fn or_unsupported(self, feature: Unsupported<'_>) -> anyhow::Result<T>;
}

impl<T> RpcResult<T> for Result<T, Status> {
    fn if_implemented(self) -> Result<Option<T>, Status> {
        match self {
            Err(status) if is_unimplemented(&status) => Ok(None),
            result => result.map(Some),
        }
    }

    fn or_unsupported(self, feature: Unsupported<'_>) -> anyhow::Result<T> {
        self.map_err(|status| match status.code() {
            Code::Unimplemented => anyhow!("{feature}"),
            _ => anyhow!(explain_status(&status)),
        })
    }
}

/// A feature that a node turned out not to serve. Displays as the message for the user.
#[derive(Clone, Copy)]
pub(crate) enum Unsupported<'a> {
    AdminPort,
    ClientPort(&'a Address),
    Apply,
    Browsing,
    History,
    NamedPins,
    Purges,
    UnpinDryRun,
    Verify,
}

impl fmt::Display for Unsupported<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let wrong_port = Self::AdminPort;
        match self {
            Self::AdminPort => f.write_str(
                "this is not the admin address of a node, which has port 8982 unless listen.admin \
                 says otherwise; a client port serves this command only with listen.public_admin \
                 = true",
            ),
            Self::ClientPort(url) => write!(
                f,
                "{url} is not the client address of a node, which has port 8980 unless \
                 listen.client says otherwise"
            ),
            Self::Apply => {
                f.write_str("the node's release is too old for this command; nothing was changed")
            }
            Self::Browsing => f.write_str(
                "this port does not serve artifacts: the node is older than this command, or has \
                 api.browsing = false",
            ),
            Self::History => write!(f, "the node is older than this command, or {wrong_port}"),
            Self::NamedPins => f.write_str(
                "this node runs an older weir, which has no named pins and accepts pins only on \
                 its admin address; upgrade it, or use another node",
            ),
            Self::Purges => write!(
                f,
                "either this node runs a weir that cannot purge blobs, or {wrong_port}"
            ),
            Self::UnpinDryRun => f.write_str(
                "this node is too old for --dry-run; `weir ref list --pin NAME` shows the refs",
            ),
            Self::Verify => write!(
                f,
                "either this node runs a weir that cannot verify refs, or {wrong_port}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn a_failed_call_is_explained_below_its_context() {
        let broken = Status::from_error(Box::new(io::Error::other("broken pipe")));
        for (status, expected) in [
            (Status::unavailable("no quorum"), "no quorum".to_owned()),
            (Status::not_found(""), Code::NotFound.to_string()),
            (
                Status::unimplemented(""),
                Unsupported::AdminPort.to_string(),
            ),
            (broken, "broken pipe".to_owned()),
        ] {
            let error = anyhow::Error::from(status).context("cannot list");
            assert_eq!(explain(&error), format!("cannot list: {expected}"));
        }
    }
}
