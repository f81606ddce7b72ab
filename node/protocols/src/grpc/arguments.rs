//! Validation of common request arguments.

use tonic::{Extensions, Status};
use weir_core::DigestFunction;
use weir_listener::listen::caller::{Caller, Connection};
use weir_proto::reapi::digest_function;

/// Returns the connection on which a request arrived.
pub fn connection(extensions: &Extensions) -> Result<Connection, Status> {
    let connection = extensions.get::<Connection>().cloned();
    connection
        .ok_or_else(|| Status::internal("the request did not come through a listener of this node"))
}

/// Returns the caller of a request for the given instance.
pub(crate) fn caller<T>(
    request: &tonic::Request<T>,
    instance: impl Into<String>,
) -> Result<Caller, Status> {
    Ok(connection(request.extensions())?.caller(instance)?)
}

/// Parses the digest function of a request. Returns `None` if it is unset, in which case the
/// instance's default applies.
pub fn digest_function(value: i32) -> Result<Option<DigestFunction>, Status> {
    match digest_function::Value::try_from(value) {
        Ok(digest_function::Value::Unknown) => Ok(None),
        Ok(digest_function::Value::Sha256) => Ok(Some(DigestFunction::Sha256)),
        Ok(digest_function::Value::Blake3) => Ok(Some(DigestFunction::Blake3)),
        Ok(other) => Err(Status::invalid_argument(format!(
            "digest function {} is not supported; use SHA256 or BLAKE3",
            other.as_str_name()
        ))),
        Err(_) => Err(Status::invalid_argument(format!(
            "digest function {value} is unknown; use SHA256 or BLAKE3"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_functions_have_the_numbers_of_the_protocol() {
        assert_eq!(digest_function(0).unwrap(), None);
        for known in DigestFunction::ALL {
            assert_eq!(digest_function(known as i32).unwrap(), Some(known));
        }
        for value in [-1, 2, 3, 4, 5, 6, 7, 8, 10, i32::MAX] {
            assert!(digest_function(value).is_err(), "{value}");
        }
    }
}
