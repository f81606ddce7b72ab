//! gRPC status codes of denied requests.

use tonic::{
    Code, Status,
    metadata::{MetadataMap, MetadataValue},
};
use weir_proto::UNCONFIRMED_KEY;

use super::Denied;

/// UNAUTHENTICATED makes a client look for other credentials, whereas PERMISSION_DENIED tells it
/// that the operation is not allowed.
impl From<Denied> for Status {
    fn from(error: Denied) -> Self {
        let code = match error {
            Denied::NoRules | Denied::CutOff { is_miss: false } => Code::Unavailable,
            Denied::CutOff { is_miss: true } => Code::NotFound,
            Denied::Unauthenticated(_) => Code::Unauthenticated,
            Denied::Forbidden(_) | Denied::Insecure => Code::PermissionDenied,
        };
        let mut status = Self::new(code, error.to_string());
        if code == Code::NotFound {
            mark_cut_off(status.metadata_mut());
        }
        status
    }
}

/// Says in the metadata of a response that its misses prove nothing, because the node is cut off.
pub fn mark_cut_off(metadata: &mut MetadataMap) {
    metadata.insert(UNCONFIRMED_KEY, MetadataValue::from_static("no_quorum"));
}
