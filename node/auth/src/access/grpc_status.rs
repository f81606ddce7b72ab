//! gRPC status codes of denied requests.

use tonic::{Code, Status};

use super::Denied;

/// UNAUTHENTICATED makes a client look for other credentials, whereas PERMISSION_DENIED tells it
/// that the operation is not allowed.
impl From<Denied> for Status {
    fn from(error: Denied) -> Self {
        let code = match error {
            Denied::NoRules => Code::Unavailable,
            Denied::Unauthenticated(_) => Code::Unauthenticated,
            Denied::Forbidden(_) | Denied::Insecure => Code::PermissionDenied,
        };
        Self::new(code, error.to_string())
    }
}
