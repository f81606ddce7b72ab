//! Protobuf conversions of check-ins.

use weir_core::NodeId;
use weir_metadata::{
    ClusterVersion,
    membership::{CheckIn, Start},
};
use weir_proto::cluster::{CheckInRequest, CheckInResponse};

pub fn check_in_message(me: NodeId, start: &Start) -> CheckInRequest {
    CheckInRequest {
        node_id: me.0,
        boot: start.boot,
        known_boots: start.known_boots.clone(),
        last_log_index: start.last_log_index,
    }
}

pub fn start_of(request: CheckInRequest) -> (NodeId, Start) {
    let start = Start {
        boot: request.boot,
        known_boots: request.known_boots,
        last_log_index: request.last_log_index,
    };
    (NodeId(request.node_id), start)
}

pub fn check_in_response(response: CheckIn) -> CheckInResponse {
    match response {
        CheckIn::Welcome { by_leader, version } => CheckInResponse {
            by_leader,
            cluster_version: version.0,
            ..CheckInResponse::default()
        },
        CheckIn::Removed => CheckInResponse {
            removed: true,
            ..CheckInResponse::default()
        },
        CheckIn::Outdated { why } => CheckInResponse {
            outdated: why,
            ..CheckInResponse::default()
        },
    }
}

pub fn check_in_answer(response: CheckInResponse) -> CheckIn {
    if response.removed {
        CheckIn::Removed
    } else if !response.outdated.is_empty() {
        CheckIn::Outdated {
            why: response.outdated,
        }
    } else {
        CheckIn::Welcome {
            by_leader: response.by_leader,
            version: ClusterVersion(response.cluster_version),
        }
    }
}
