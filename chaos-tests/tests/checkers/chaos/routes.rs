//! Protects: a failed request fails planned work behind a load balancer.

use weir_chaos_tests::{
    chaos::drill::routes::{Client, Event, outcome::Outcome},
    harness::routes::Route,
};

#[test]
fn a_failed_request_fails_only_planned_work_behind_a_balancer() {
    let outcome = |route, event| Outcome {
        failed_requests: vec!["Write: unavailable".into()],
        ..Outcome::new(route, Client::Bst, event)
    };
    assert!(outcome(Route::Dns, Event::Restart).has_passed());
    assert!(outcome(Route::Nginx, Event::KillPush).has_passed());
    assert!(!outcome(Route::Nginx, Event::Restart).has_passed());
}
