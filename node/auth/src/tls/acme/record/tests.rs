//! Protects: orders stay within the limits of the CA, and the records of all nodes converge.

use super::*;

const DOMAIN: &str = "cache.example";
const START: u64 = 1_800_000_000;

fn empty() -> Record {
    let mut record = Record::default();
    record.scope.domains.push(DOMAIN.into());
    record
}

fn certificate(not_before: u64, days: u64) -> Certificate {
    Certificate {
        is_current: true,
        not_before,
        not_after: not_before + days * DAY,
        expires_at: not_before + days * DAY,
        names: vec![DOMAIN.into()],
        ..Certificate::default()
    }
}

fn issued(days: u64) -> Record {
    let mut record = empty();
    record.begin(START);
    record.succeed(START, certificate(START, days));
    record
}

/// Simulates a number of days and returns the times at which orders start. `end` finishes each
/// order immediately.
fn orders(mut record: Record, days: u64, end: fn(&mut Record, u64)) -> Vec<u64> {
    let mut times = Vec::new();
    for now in (START..START + days * DAY).step_by(15) {
        if record.may_order(now) {
            times.push(now);
            record.begin(now);
            end(&mut record, now);
        }
    }
    times
}

#[test]
fn failures_and_crashes_stay_within_the_limits_of_lets_encrypt() {
    let fail: fn(&mut Record, u64) = |record, now| record.fail(now, "no".into(), 0);
    for end in [fail, |_, _| ()] {
        let times = orders(empty(), 31, end);
        assert!((700..1_000).contains(&times.len()), "{}", times.len());
        for (count, time) in (1..).zip(times) {
            assert!(count <= 5 + (time - START) / (12 * MINUTE), "{count}");
        }
    }
}

#[test]
fn the_pause_that_a_ca_asks_for_is_kept() {
    let times = orders(empty(), 1, |record, now| {
        record.fail(now, "rate limited".into(), 10 * HOUR);
    });
    assert_eq!(times, [START, START + 10 * HOUR, START + 20 * HOUR]);
}

#[test]
fn a_clock_far_ahead_of_the_ca_orders_fewer_than_five_certificates_a_week() {
    let times = orders(empty(), 7, |record, now| {
        record.succeed(now, certificate(now - 80 * DAY, 90));
    });
    assert_eq!(times.len(), 4);
}

#[test]
fn a_pause_from_a_wrong_clock_does_not_stop_renewals() {
    let mut record = empty();
    record.begin(START + 365 * DAY);
    assert!(record.may_order(START));
}

#[test]
fn a_failed_renewal_shows_a_month_before_the_expiry() {
    let mut record = issued(90);
    let due = START + 60 * DAY;
    assert!(!record.may_order(due - 1) && record.may_order(due));
    assert_eq!(record.trouble(due), "");
    assert!(record.trouble(due + 4 * DAY).contains("is not renewed"));
    record.begin(due);
    record.fail(due, "port 443 is closed".into(), 0);
    let trouble = record.trouble(due);
    assert!(trouble.ends_with("30d: port 443 is closed; next attempt in 15s"));
    record.succeed(due, certificate(due, 90));
    assert_eq!(record.trouble(due), "");
}

#[test]
fn records_of_one_scope_converge_and_others_stay_apart() {
    let mut old = issued(90);
    let mut new = issued(90);
    new.begin(START + 60 * DAY);
    new.succeed(START + 60 * DAY, certificate(START + 60 * DAY, 45));
    let mut rotated = old.clone();
    rotated.attempts.account = Some("key".into());
    rotated.enter(Scope {
        cluster_ca: "next".into(),
        ..empty().scope
    });
    rotated.merge(new.clone());
    assert!(rotated.may_order(START) && rotated.attempts.account.is_none());
    assert!(rotated.certificate.is_some(), "it serves meanwhile");

    let expected = new.clone();
    new.merge(old.clone());
    old.merge(expected.clone());
    assert!(old == expected && new == expected);
}

#[test]
fn an_intermediate_that_expires_first_is_renewed_and_reported() {
    let mut record = issued(90);
    record.certificate.as_mut().unwrap().expires_at = START + 40 * DAY;
    assert!(record.may_order(START + 10 * DAY));
    assert!(record.trouble(START + 20 * DAY).ends_with("expires in 20d"));
}

#[test]
fn a_renewal_window_beyond_the_expiry_leaves_time_for_retries() {
    let mut certificate = certificate(START, 90);
    certificate.follow(&(START + 100 * DAY..START + 101 * DAY), START);
    assert!(!certificate.is_due(START + 80 * DAY) && certificate.is_due(START + 81 * DAY));
}

#[test]
fn the_pause_grows_with_each_failure() {
    let times = orders(empty(), 1, |record, now| record.fail(now, "no".into(), 0));
    let pauses = Vec::from_iter(times.windows(2).take(5).map(|pair| pair[1] - pair[0]));
    assert_eq!(pauses, [15, MINUTE, 4 * MINUTE, 15 * MINUTE, 15 * MINUTE]);
}

#[test]
fn a_renewal_is_late_after_a_thirtieth_of_the_lifetime() {
    let certificate = certificate(START, 90);
    let limit = START + 63 * DAY;
    assert!(!certificate.is_late(limit) && certificate.is_late(limit + 1));
}

#[test]
fn a_certificate_that_is_due_on_arrival_has_a_longer_cooldown() {
    for (days, age, expected) in [
        (90, 0, HOUR),
        (1, 0, 48 * MINUTE),
        (90, 80, 2 * DAY),
        (3, 2, DAY),
    ] {
        let mut certificate = certificate(START, days);
        let now = START + age * DAY;
        certificate.obtained_at = now;
        assert_eq!(certificate.cooldown(), now..now + expected, "{days}, {age}");
    }
}

#[test]
fn certificates_for_former_names_are_limited_and_never_exposed() {
    let former = |number: usize| Certificate {
        names: vec![format!("{number}.example")],
        is_exposed: number == 0,
        ..certificate(START, 90)
    };
    let mut record = empty();
    let all = (0..MAX_FORMER_CERTIFICATES + 3).map(former);
    record.set_certificates([certificate(START, 90)].into_iter().chain(all).collect());
    assert!(record.earlier == Vec::from_iter((1..=MAX_FORMER_CERTIFICATES).map(former)));
}

#[test]
fn a_stored_certificate_remembers_that_its_key_is_exposed() {
    let own = rcgen::generate_simple_self_signed([DOMAIN.into()]).unwrap();
    let pem = own.cert.pem() + &own.signing_key.serialize_pem();
    let certificate = Certificate {
        obtained_at: START,
        is_exposed: true,
        ..Certificate::parse(pem).unwrap()
    };
    let stored = serde_json::to_string(&certificate).unwrap();
    assert!(serde_json::from_str::<Certificate>(&stored).unwrap() == certificate);
}

#[test]
fn a_renewal_falls_inside_the_window_that_the_ca_suggests() {
    let mut certificate = certificate(START, 90);
    let window = START + DAY..START + 11 * DAY;
    certificate.follow(&window, START);
    // The SHA-256 of an empty chain begins with e3b0.
    assert_eq!(
        certificate.suggested_at,
        Some(window.start + 10 * DAY * 0xe3b0 / 0x10000)
    );
}
