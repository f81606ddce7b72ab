//! Protects: a run excuses a missing ref only after its lease.

use std::time::Duration;

use weir_chaos_tests::{
    chaos::{
        run::{
            judge::{Terms, judge},
            workloads::Kind,
        },
        scenario::Reads,
    },
    checkers::{
        history::{ABSENT, Kind as Call},
        oracle::unreliable::UnreliableSpans,
    },
};

use crate::operations::done;

#[test]
fn a_ref_may_be_missing_only_after_its_lease_has_ended() {
    let write = done(Call::Write, 1, 10, 19);
    let miss = |start, end| done(Call::Read, ABSENT, start, end);
    let judged = |miss, lease| {
        let terms = Terms::new(
            Reads::Available,
            Vec::new(),
            UnreliableSpans::default(),
            lease,
        );
        let verdict = judge(Kind::Refs, &terms, &[write, miss]);
        verdict.ensure_passed().is_ok()
    };
    let lease = Some(Duration::from_micros(100));
    assert!(!judged(miss(20, 29), lease));
    assert!(!judged(miss(90, 110), lease));
    assert!(judged(miss(90, 111), lease));
    assert!(!judged(miss(90, 111), None));
}
