//! Protects: a cluster that has run for ten years is as safe and as cheap to run as a new one.
//!
//! A preloaded library steps the clocks of unmodified `weir` processes. Real S3 servers and CAs
//! reject clients whose clocks are that far off, so the harness has a small S3 server and a small
//! CA of its own. Each step also acts like a pause of all machines: it ends calls in flight, and
//! often causes an election. A round of archiving rarely fits between two steps, so the test waits
//! in the middle of each month until the last release is archived.
//!
//! Three nodes start on the last release, and are upgraded. They get a build with a chunked image
//! every night, and a pinned release every month. They archive releases and take snapshots, and two
//! of them renew ACME certificates. One node restarts every month. Another is replaced every year,
//! and is off for its last month. At the end, the test pulls every release, the first one with real
//! BuildStream, and then again with only the bucket as a source. The logs may warn only of an
//! outage that the test has caused, while it lasts. The short run in `ci::ageing` shares its
//! machine, and so checks the logs only for errors.

use weir_chaos_tests::{
    Trial,
    chaos::life::{Span, check_push_costs, live},
    harness::stepped_time::HOUR,
};

#[test]
fn releases_survive_and_costs_stay_flat_over_ten_years() {
    Trial::run_exclusive("ten-years", 2 * HOUR, |trial| {
        live(
            trial,
            Span {
                years: 10,
                capacity_mib: 16,
                nights_per_year: 365,
                runs_alone: true,
            },
        )
    });
}

#[test]
fn a_push_costs_no_more_with_a_hundred_times_the_refs() {
    Trial::run("push-costs", HOUR, |trial| check_push_costs(trial, 200_000));
}
