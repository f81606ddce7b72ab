use proptest::prelude::*;
use weir_core::Digest;
use weir_metadata::{Pin, RefKind, RefValue};

use super::*;

const DAY: u64 = 86_400;
const NOW: u64 = 1_000 * DAY;

fn key(name: &str) -> RefKey {
    let uri = format!("urn:fdc:buildstream.build:2020:artifact:{name}/0f");
    RefKey::new(RefKind::Blob, "main/a", uri, vec![])
}

fn pushed(days_ago: u64) -> Ref {
    let value = RefValue {
        digest: Digest::of(b"a"),
        manifest: None,
        index_only: false,
        expire_at: None,
        pushed_at: NOW - days_ago * DAY,
        pushed_by: String::new(),
    };
    Ref::new(value, 1)
}

/// Returns the names of the rules that retain an artifact, and the parts that are not retained.
fn evaluate(
    rules: &Rules,
    name: &str,
    found: &Ref,
    idle_days: u64,
    newer: u32,
) -> (String, String) {
    let key = key(name);
    let subject = Subject {
        key: &key,
        found,
        idle: idle_days * DAY,
        newer: &[newer; MAX_RULES],
    };
    let Kept { by, parts, .. } = rules.evaluate(&subject, NOW);
    let names: Vec<_> = by.iter().map(|index| rules.name(index)).collect();
    let gone: Vec<_> = (ArtifactParts::all() - parts)
        .iter_names()
        .map(|(name, _)| name)
        .collect();
    (names.join(" "), gone.join(" "))
}

#[test]
fn failures_have_their_own_rules_and_downloads_for_readers_have_none() {
    let rule = |name: &str, options: &str| format!("[[rule]]\nname = '{name}'\n{options}\n");
    let rules = [
        rule("any", "keep = '7d'"),
        rule("good", "keep = 'forever'\nfailed = false"),
        rule("last", "keep_last = 1"),
        rule("logs", "keep_last = 1\nfailed = true"),
    ];
    let rules = Rules::parse(&rules.concat()).unwrap();
    for (flags, kept_by, competes) in [
        (RefFlags::INSPECTED, "any good last", true),
        (RefFlags::FAILED, "any logs", false),
        (RefFlags::UNRETAINED, "", false),
    ] {
        let found = Ref { flags, ..pushed(1) };
        assert_eq!(evaluate(&rules, "p/app", &found, 0, 0).0, kept_by);
        assert_eq!(rules.rules[2].counts(&key("p/app"), &found), competes);
    }
    for options in ["failed = true", "older_than = '1d'"] {
        let text = rule(
            "r",
            &format!("keep = 'forever'\nimmutable = true\n{options}"),
        );
        assert!(
            Rules::parse(&text)
                .unwrap_err()
                .to_string()
                .contains("immutable")
        );
    }
}

#[test]
fn a_rule_keeps_what_it_is_for_and_no_longer_than_it_says() {
    let rules = Rules::parse(
        r#"
        [[rule]]
        name = "week"
        instance = "main"
        keep = "7d"

        [[rule]]
        name = "sdk"
        project = "sdk"
        element = "components/*"
        keep = "90d"
        since = "use"
        build_trees = "2d"

        [[rule]]
        name = "newest"
        keep_last = 2

        [[rule]]
        name = "old"
        older_than = "500d"
        uri = "*/0f"
        keep = "forever"
        sources = "0s"
        "#,
    )
    .unwrap();
    let of = |name, days, idle, newer| evaluate(&rules, name, &pushed(days), idle, newer).0;
    assert_eq!(of("p/app", 6, 6, 9), "week");
    assert_eq!(of("p/app", 7, 0, 9), "");
    assert_eq!(of("sdk/components-gcc", 89, 89, 9), "sdk");
    assert_eq!(of("sdk/components-gcc", 400, 89, 9), "sdk");
    assert_eq!(of("sdk/components-gcc", 400, 90, 9), "");
    assert_eq!(of("sdk/base", 30, 0, 9), "");
    assert_eq!(of("p/app", 30, 30, 1), "newest");
    assert_eq!(of("p/app", 30, 30, 2), "");
    assert_eq!(of("p/app", 500, 500, 2), "old");
    let parts = |name, days| evaluate(&rules, name, &pushed(days), 0, 9).1;
    assert_eq!(parts("sdk/components-gcc", 8), "BUILD_TREE");
    assert_eq!(parts("sdk/components-gcc", 1), "");
    assert_eq!(parts("sdk/components-gcc", 3), "", "another rule keeps it");
    assert_eq!(parts("p/app", 600), "SOURCES");

    let mut pinned = pushed(600);
    pinned.set_pin(
        Default::default(),
        Pin {
            until: Some(NOW + 1),
            note: String::new(),
        },
    );
    let expected = ("old pins".into(), String::new());
    assert_eq!(evaluate(&rules, "p/app", &pinned, 600, 9), expected);
    pinned.set_pin(
        Default::default(),
        Pin {
            until: Some(NOW),
            note: String::new(),
        },
    );
    assert_eq!(evaluate(&rules, "p/app", &pinned, 600, 9).0, "old");
}

#[test]
fn documents_that_mean_nothing_are_refused_by_name() {
    assert_eq!(Rules::parse(""), Ok(Rules::default()));
    let rule = |text: &str| Rules::parse(&format!("[[rule]]\nname = \"a\"\n{text}"));
    for (text, reason) in [
        ("", "expected keep, keep_last or both"),
        ("keep = \"30\"", "the unit is missing"),
        ("keep = \"always\"", ", or \"forever\""),
        ("keep = \"6M\"", "minutes (min) or months (mo)"),
        (
            "keep = \"1d\"\nsources = \"forever\"",
            "sources = \"forever\": it does not start with a number",
        ),
        ("keep_last = 1\nsince = \"use\"", "since requires keep"),
        ("keep = \"1d\"\nelement = \"*a*\"", "one * at most"),
        ("keep = \"1d\"\nkeeps = 1", "keeps"),
        (
            "keep = \"1d\"\n[[rule]]\nname = \"a\"\nkeep = \"1d\"",
            "two rules have this name",
        ),
    ] {
        let error = rule(text).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn durations_are_read_as_people_write_them() {
    for (keep, expected) in [
        ("90d", Keep::SincePush(90 * DAY)),
        ("6m", Keep::SincePush(360)),
        ("forever", Keep::Forever),
        ("30 days", Keep::SincePush(30 * DAY)),
        ("2w", Keep::SincePush(14 * DAY)),
        ("1y", Keep::SincePush(365 * DAY + DAY / 4)),
        ("1h30m", Keep::SincePush(5_400)),
        (" 1d", Keep::SincePush(DAY)),
        ("Forever", Keep::Forever),
    ] {
        let rules = Rules::parse(&format!("[[rule]]\nname = 'a'\nkeep = '{keep}'")).unwrap();
        assert_eq!(rules.rules[0].keep, Some(expected), "{keep}");
    }
}

#[test]
fn rules_that_keep_less_than_was_meant_get_a_warning() {
    for (keys, expected) in [
        ("name = 'a', keep = '6m'", "6m means 6 minutes; write 6mo"),
        ("name = 'a', keep = '1y 6 m'", "6m means 6 minutes"),
        ("name = 'a', sources = '3m'", "sources: 3m means 3 minutes"),
        ("name = 'a', instance = '*'", "leave it out"),
        ("name = 'a', instance = 'team/*'", "\"team\" matches"),
        ("name = 'a', instance = 'team/'", "\"team\" matches"),
        ("name = 'pins'", "choose another"),
        ("name = \"a\\u001b\"", "control characters"),
        ("name = 'a', keep = '6min', instance = 'team/a'", ""),
        ("name = 'a', keep = '1h30m', instance = ''", ""),
        ("name = 'a', keep = '6mo'", ""),
    ] {
        let rules = Rules::parse(&format!("rule = [{{ keep_last = 1, {keys} }}]")).unwrap();
        let warnings = rules.warnings().concat();
        assert!(warnings.contains(expected), "{keys}: {warnings}");
        assert_eq!(warnings.is_empty(), expected.is_empty(), "{keys}");
    }
}

fn rule() -> impl Strategy<Value = Rule> {
    let keep = prop_oneof![
        Just(Keep::Forever),
        (0..40 * DAY).prop_map(Keep::SincePush),
        (0..40 * DAY).prop_map(Keep::SinceUse),
    ];
    let project = prop::option::of(prop_oneof![Just("p"), Just("q*")]);
    let shorter = prop::collection::vec(0..40 * DAY, 0..2);
    (
        prop::option::of(keep),
        project,
        0..4_u32,
        0..9 * DAY,
        shorter,
    )
        .prop_map(|(keep, project, keep_last, older_than, shorter)| Rule {
            name: "a".into(),
            archive: false,
            failed: None,
            immutable: false,
            instance: None,
            project: project.map(|name| Glob::new(name.into())),
            element: None,
            uri: None,
            older_than,
            keep,
            keep_last,
            shorter: shorter
                .into_iter()
                .map(|seconds| (ArtifactParts::BUILD_TREE, seconds))
                .collect(),
        })
}

proptest! {
    /// Adding a rule never reduces what is retained.
    #[test]
    fn rules_only_add_up(
        rules in prop::collection::vec(rule(), 0..5),
        more in rule(),
        days in 0..60_u64,
        idle in 0..60 * DAY,
        newer in 0..5_u32,
    ) {
        let key = key("p/app");
        let found = pushed(days);
        let subject = Subject { key: &key, found: &found, idle, newer: &[newer; MAX_RULES] };
        let fewer = Rules::new(rules.clone()).evaluate(&subject, NOW);
        let all = Rules::new(rules.into_iter().chain([more.clone()]).collect()).evaluate(&subject, NOW);
        prop_assert!(all.parts.contains(fewer.parts));
        prop_assert_eq!(all.parts.is_empty(), all.by.is_empty() );
        // A more recent use, or fewer newer pushes, never ends retention.
        let better = Subject { idle: idle / 2, newer: &[newer / 2; MAX_RULES], ..subject };
        let better = Rules::new(vec![more]).evaluate(&better, NOW);
        prop_assert!(!better.by.is_empty() || fewer.by == all.by);
    }
}

#[test]
fn conditions_that_no_ref_meets_get_a_warning() {
    for (keys, warns) in [
        ("instance = 'a, b'", true),
        ("project = 'os, sdk'", true),
        ("project = 'os/app'", true),
        ("element = 'a.bst,b.bst'", true),
        ("uri = 'tools/app.bst'", true),
        ("uri = '3f9a01c2'", true),
        ("older_than = '30d'", true),
        ("older_than = '30d'\nsince = 'use'", false),
        ("older_than = '29d'\nproject = 'os-*'\nuri = 'urn:*'", false),
    ] {
        let text = format!("[[rule]]\nname = 'a'\nkeep = '30d'\n{keys}");
        let rules = Rules::parse(&text).unwrap();
        assert_eq!(rules.warnings().len(), usize::from(warns), "{keys}");
    }
}
