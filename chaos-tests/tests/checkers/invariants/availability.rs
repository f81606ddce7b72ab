//! Protects: the checker detects too many failed requests, or too long an outage.

use std::time::Duration;

use tonic::Code;
use weir_chaos_tests::{
    checkers::invariants::availability::{Limit, check},
    workloads::load::meter::{Meter, Rpc},
};

#[test]
fn each_limit_is_enforced() {
    let meter = Meter::default();
    for call in 0..99 {
        meter.add(Rpc::Read, 0, call * 10, call * 10 + 5, Code::Ok);
    }
    meter.add(Rpc::Read, 1, 1_000, 1_010, Code::Unavailable);
    meter.add(Rpc::Read, 0, 2_000_000, 2_000_500, Code::Ok);
    let report = meter.report();
    let good = Limit {
        rpc: Rpc::Read,
        min_success_rate: 0.99,
        longest_gap: Duration::from_secs(2),
        min_requests: 100,
    };
    check(&report, &[good]).unwrap();
    let gap = Duration::from_secs(1);
    for bad in [
        Limit {
            rpc: Rpc::Write,
            ..good
        },
        Limit {
            min_success_rate: 0.999,
            ..good
        },
        Limit {
            longest_gap: gap,
            ..good
        },
        Limit {
            min_requests: 200,
            ..good
        },
    ] {
        assert!(check(&report, &[bad]).is_err(), "{bad:?}");
    }
}
