//! gRPC status codes of denied requests.

use tonic::{Code, Status};

use super::Denied;

/// PERMISSION_DENIED means "you may not"; with UNAUTHENTICATED a client looks for other
/// credentials.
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
