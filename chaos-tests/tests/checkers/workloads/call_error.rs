//! Protects: only a definite response counts as a failed call, or as an absent blob.

use tonic::Status;
use weir_chaos_tests::{checkers::history::Outcome, workloads::load::call_error::CallError};
use weir_proto::UNCONFIRMED_KEY;

#[test]
fn an_unconfirmed_miss_does_not_count_as_absence() {
    let mut status = Status::not_found("");
    assert!(!CallError::from(&status).is_unconfirmed_miss());
    let reason = "no_quorum".parse().unwrap();
    status.metadata_mut().insert(UNCONFIRMED_KEY, reason);
    let rejection = CallError::from(&status);
    assert!(rejection.is_unconfirmed_miss() && !rejection.is_absence());
}

#[test]
fn status_codes_map_to_the_guaranteed_outcomes() {
    for (status, expected) in [
        (Status::unavailable(""), Outcome::Unknown),
        (Status::deadline_exceeded(""), Outcome::Unknown),
        (Status::cancelled("timeout expired"), Outcome::Unknown),
        (Status::unknown("transport error"), Outcome::Unknown),
        (Status::internal("h2 protocol error"), Outcome::Unknown),
        (Status::not_found(""), Outcome::Failed),
        (Status::invalid_argument(""), Outcome::Failed),
        (Status::resource_exhausted(""), Outcome::Failed),
        (
            Status::from_error("connection reset".into()),
            Outcome::Unknown,
        ),
    ] {
        assert_eq!(CallError::from(&status).outcome, expected, "{status}");
    }
}
