//! Turns errors into text for the user, and interprets the gRPC status UNIMPLEMENTED.
//!
//! A node returns UNIMPLEMENTED if the address is a port that does not serve the call. By default
//! the user is told that it is no admin port.

use std::fmt;

use anyhow::anyhow;
use tonic::{Code, Status};

use super::connection::address::Address;

const NO_ADMIN_PORT: &str = "this is not the admin address of a node, which has port 8982 unless listen.admin says \
    otherwise; a client port serves this command only with listen.public_admin = true";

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
        // Peer ports give no reason.
        _ if status.code() == Code::Unimplemented => NO_ADMIN_PORT.into(),
        "" => status.code().to_string(),
        message => message.to_owned(),
    }
}

/// Returns the message for an address that does not serve the calls of build tools.
pub(crate) fn no_client_port(url: &Address) -> String {
    format!(
        "{url} is not the client address of a node, which has port 8980 unless listen.client says otherwise"
    )
}

/// The result of a call that only some ports serve.
pub(crate) trait RpcResult<T> {
    /// Fails with `message` if the port does not serve the call.
    fn if_unimplemented(self, message: impl fmt::Display) -> anyhow::Result<T>;
}

impl<T> RpcResult<T> for Result<T, Status> {
    fn if_unimplemented(self, message: impl fmt::Display) -> anyhow::Result<T> {
        self.map_err(|status| match status.code() {
            Code::Unimplemented => anyhow!("{message}"),
            _ => anyhow!(explain_status(&status)),
        })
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
            (Status::unimplemented(""), NO_ADMIN_PORT.into()),
            (broken, "broken pipe".to_owned()),
        ] {
            let error = anyhow::Error::from(status).context("cannot list");
            assert_eq!(explain(&error), format!("cannot list: {expected}"));
        }
    }
}
