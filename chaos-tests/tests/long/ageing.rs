//! Protects: a cluster that has run for ten years is as safe and as cheap to run as a new one.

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
