//! Protects: the checker detects a process that exceeds a limit.

use std::{sync::mpsc, time::Duration};

use weir_chaos_tests::checkers::invariants::bounds::{Limits, Series, Watch, check, rss_peak};

const LIMITS: Limits = Limits {
    rss_bytes: 1 << 30,
    files: 10_000,
    threads: 1_000,
};

#[test]
fn a_watch_samples_the_current_process() {
    let me = std::process::id();
    let (sampling, is_sampling) = mpsc::channel();
    let pids = move || {
        let _ = sampling.send(());
        vec![me]
    };
    let watch = Watch::start(Duration::from_millis(1), pids).unwrap();
    // The first round of samples is complete when the second begins.
    assert_eq!(is_sampling.iter().take(2).count(), 2);
    let series = watch.finish();
    let seen = series[&me][0];
    assert!(
        seen.rss_bytes > 1 << 20 && seen.files > 2 && seen.threads > 1,
        "{seen:?}"
    );
    check(&series, LIMITS).unwrap();
    assert!(rss_peak(&series) >= seen.rss_bytes && rss_peak(&Series::new()) == 0);
    let tight = Limits { files: 1, ..LIMITS };
    assert!(check(&series, tight).is_err());
}
