//! Protects: the checker detects resources that keep growing.

use weir_chaos_tests::checkers::invariants::levels::{Level, Usage, by_quarter, check};

fn levels(samples: u64, files: fn(u64) -> u64) -> Vec<Level> {
    let sample = |at| {
        let files = files(at);
        (
            at,
            Usage {
                files,
                ..Usage::default()
            },
        )
    };
    let samples: Vec<_> = (0..samples).map(sample).collect();
    by_quarter(&samples, &[(0, 2), (30, 35)])
}

#[test]
fn a_leak_is_detected_and_warm_up_is_ignored() {
    let warming = levels(41, |at| 50 + at.min(10) * 9);
    check(&warming).unwrap();
    let latencies: Vec<_> = warming.iter().map(|level| level.latency).collect();
    assert_eq!(latencies, [2, 0, 0, 5]);
    let error = check(&levels(41, |at| 50 + at * 2)).unwrap_err();
    assert!(error.to_string().contains("open files grew"), "{error}");
    assert_eq!(levels(11, |at| at), []);
}
