use super::*;

/// The releases that are pinned, that must pull, and that are archived after these steps.
fn promises(nodes: usize, steps: &str) -> [String; 3] {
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
    let sets = [model.cluster.pins, model.cluster.whole, model.archived];
    sets.map(|set| set.iter().map(Release::to_string).collect())
}

#[test]
fn pins_and_rules_protect_until_an_operator_ends_them() {
    assert_eq!(promises(1, "push a, release b, fill"), ["b", "b", ""]);
    assert_eq!(promises(1, "rules keep, release a, unpin a"), ["", "a", ""]);
    assert_eq!(promises(1, "rules keep, push a, rules none"), ["", "", ""]);
    assert_eq!(
        promises(1, "release d, release g, purge disk"),
        ["d", "d", ""]
    );
}

#[test]
fn damage_ends_no_pin_and_an_upload_heals_it() {
    assert_eq!(promises(1, "release a, rot a"), ["a", "", ""]);
    assert_eq!(promises(1, "release a, rot a, push a"), ["a", "a", ""]);
    assert_eq!(promises(4, "release a, recover 1"), ["a", "", ""]);
    assert_eq!(promises(3, "release a, recover 1"), ["a", "a", ""]);
}

#[test]
fn the_bucket_keeps_what_an_older_state_does_not_know() {
    let steps = "archive, release a, snapshot, release b, sync, rollback";
    assert_eq!(promises(1, steps), ["a", "a", "ab"]);
}

#[test]
fn damage_in_the_bucket_excuses_only_the_releases_that_needed_those_bytes() {
    let steps = "archive, release a, release d, sync, flip libc, release b, sync";
    assert_eq!(promises(1, steps), ["abd", "bd", "bd"]);
}
