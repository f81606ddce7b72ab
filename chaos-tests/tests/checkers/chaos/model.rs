//! Protects: the model of operator histories demands what Weir guarantees, and no less.

use std::collections::BTreeSet;

use weir_chaos_tests::chaos::histories::{
    history::History,
    model::{Model, Outcome, builds::Key},
    releases::{Build, Release},
};

/// Returns the pinned, the pullable and the archived releases after these steps.
fn guarantees(nodes: usize, steps: &str) -> [String; 3] {
    let history: History = format!("nodes {nodes}, grace long: {steps}")
        .parse()
        .unwrap();
    let mut model = Model::new(&history);
    for step in history.steps {
        assert!(model.allows(step), "{step}");
        let outcome = Outcome {
            lost: step.releases(),
            ..Outcome::default()
        };
        model.apply(step, &outcome);
    }
    let sets = [model.cluster.pins, model.cluster.pullable, model.archived];
    sets.map(|set| set.iter().map(Release::to_string).collect())
}

#[test]
fn pins_and_rules_protect_until_an_operator_ends_them() {
    assert_eq!(guarantees(1, "push a, release b, fill"), ["b", "b", ""]);
    assert_eq!(
        guarantees(1, "rules keep, release a, unpin a"),
        ["", "a", ""]
    );
    assert_eq!(
        guarantees(1, "rules keep, push a, rules none"),
        ["", "", ""]
    );
    assert_eq!(
        guarantees(1, "release d, release g, purge disk"),
        ["d", "d", ""]
    );
}

#[test]
fn damage_keeps_the_pin_and_a_push_repairs_the_release() {
    assert_eq!(guarantees(1, "release a, rot a"), ["a", "", ""]);
    assert_eq!(guarantees(1, "release a, rot a, push a"), ["a", "a", ""]);
    assert_eq!(guarantees(4, "release a, recover 1"), ["a", "", ""]);
    assert_eq!(guarantees(3, "release a, recover 1"), ["a", "a", ""]);
}

#[test]
fn a_rollback_keeps_later_releases_archived() {
    let steps = "archive, release a, snapshot, release b, sync, rollback";
    assert_eq!(guarantees(1, steps), ["a", "a", "ab"]);
}

#[test]
fn bucket_damage_ends_only_the_guarantees_of_affected_releases() {
    let steps = "archive, release a, release d, sync, flip libc, release b, sync";
    assert_eq!(guarantees(1, steps), ["abd", "bd", "bd"]);
}

/// Returns the builds that the strong key of release `a` may point to after the last step.
fn allowed_builds(steps: &str) -> Vec<Option<Build>> {
    let history: History = format!("nodes 1, grace long: {steps}").parse().unwrap();
    let mut model = Model::new(&history);
    let outcome = Outcome::default();
    let (last, earlier) = history.steps.split_last().unwrap();
    for step in earlier {
        assert!(model.allows(*step), "{step}");
        model.apply(*step, &outcome);
    }
    model.allowed(*last, &outcome, Release::all().next().unwrap(), Key::Strong)
}

#[test]
fn an_intact_release_has_exactly_one_correct_build() {
    use Build::*;
    for (steps, expected) in [
        ("push a, push-failure a", Some(Original)),
        ("push-failure a", Some(Failed)),
        ("push a, push-rebuild a", Some(Rebuilt)),
        ("release a, push-rebuild a", Some(Original)),
        ("rules immutable, push a, push-rebuild a", Some(Original)),
        ("rules immutable, push-failure a, push a", Some(Original)),
        ("push a, push-bad a, relay-bad a, revert", Some(Original)),
        ("push-bad a, push-rebuild a, revert", Some(Rebuilt)),
        ("push-bad a, pin a, revert", Some(Bad)),
        ("push-bad a, revert, relay-bad a", None),
        ("push-bad a, revert, lift, relay-bad a", Some(Bad)),
    ] {
        let allowed = BTreeSet::from_iter(allowed_builds(steps));
        assert_eq!(allowed, [expected].into(), "{steps}");
    }
}

#[test]
fn a_failure_may_replace_a_success_that_may_be_evicted() {
    assert!(allowed_builds("push a, fill, push-failure a").contains(&Some(Build::Failed)));
}
