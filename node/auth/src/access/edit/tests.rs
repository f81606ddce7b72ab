//! Protects: token commands preserve the rest of the document, never add shadowed rules, and never
//! change the permissions of other callers.

use super::*;
use crate::access::token_hash;

const DOCUMENT: &str = r#"# Our rules.

# Nobody reads this.
[[rule]]
who = "anyone"
instance = "secret"
may = "nothing"

# Everybody pulls.
[[rule]] # the last
who = "anyone"
may = "pull" # not more

# The end.
"#;

fn push(instance: Option<&str>) -> Grant {
    Grant {
        may: Permission::Push,
        instance: instance.map(str::to_owned),
    }
}

/// Returns the rules after the token `ci` has received a rule of its own that allows pushes.
fn with_push_rule(rules: &str, instance: Option<&str>) -> String {
    grant(rules, "ci", &push(instance), |_| true).unwrap().0
}

fn may(rules: &str, token: Option<&str>, instance: &str) -> Option<Permission> {
    let identity = token.map_or(Identity::Anonymous, |name| Identity::Token(name.into()));
    Access::read(rules)
        .unwrap()
        .decide(&identity, 1, instance)
        .may
}

#[test]
fn a_rule_goes_above_the_one_that_would_hide_it() {
    let added = with_push_rule(DOCUMENT, None);
    let rule = "[[rule]]\nwho = \"token:ci\"\nmay = \"push\"\n\n# Everybody pulls.";
    assert_eq!(added, DOCUMENT.replace("# Everybody pulls.", rule));
    let rules = Access::read(&added)
        .unwrap()
        .rules_for_token(&Identity::Token("ci".into()));
    let rules = Vec::from_iter(rules.iter().map(|rule| (rule.rule, rule.may)));
    assert_eq!(rules, [(1, "nothing"), (2, "push")]);
    assert_eq!(remove_from_rules(&added, "ci").unwrap(), DOCUMENT);
}

#[test]
fn in_any_layout_a_token_gets_its_right_and_others_keep_theirs() {
    let documents = [
        DOCUMENT,
        &DOCUMENT.replace('\n', "\r\n"),
        "\u{feff}[[rule]]\nwho = 'anyone'\nmay = 'pull'",
        "  [[rule]]\n  who = 'ca:*'\n  may = 'push'\n[[instance]]\nname = 'a'\n",
        "rule = [{ who = 'anyone', may = 'pull' }]\ntoken = []",
        "rule = [\n  { who = 'ca:*', may = 'push' }, # CI\n  { who = 'token:*', may = 'nothing' }\n]\n",
        "rule = [{ who = 'ca:*', may = 'push' }, # CI\n]\n",
    ];
    for document in documents {
        for instance in [None, Some("secret"), Some("secret/a"), Some("main")] {
            let added = with_push_rule(document, instance);
            assert_eq!(
                may(&added, Some("ci"), instance.unwrap_or_default()),
                Some(Permission::Push)
            );
            let access = Access::read(&added).unwrap();

            let before = Access::parse(document).unwrap().warnings();
            assert_eq!(access.warnings().len(), before.len(), "{added}");
            for (other, place) in [(None, ""), (None, "secret"), (Some("other"), "main")] {
                assert_eq!(
                    may(&added, other, place),
                    may(document, other, place),
                    "{added}"
                );
            }
            let removed = remove_from_rules(&added, "ci").unwrap();
            let rules = |text| Access::read(text).unwrap().rules;
            assert_eq!(rules(&removed), rules(document), "{removed}");
            assert_eq!(removed.matches('#').count(), document.matches('#').count());
        }
    }
}

#[test]
fn the_first_rule_admits_only_its_token() {
    for empty in ["", "# no rules", "rule = []"] {
        let added = with_push_rule(empty, None);
        assert_eq!(may(&added, Some("ci"), ""), Some(Permission::Push));
        assert_eq!(may(&added, None, ""), None);
    }
}

#[test]
fn revoking_takes_the_name_out_of_lists_and_never_opens_the_cluster() {
    let with_token = |who: &str| {
        let entry = format!("[[token]]\nname = 'ci'\nsha256 = '{}'\n", token_hash("t"));
        format!("[[rule]]\nwho = {who}\nmay = 'push'\n\n{entry}")
    };
    for (who, left) in [
        ("['ca:a', 'token:ci']", "['ca:a']"),
        ("['token:ci', 'ca:a', 'token:ci']", "['ca:a']"),
        (
            "[\n  'token:ci',\n  'ca:a', # ours\n]",
            "[\n  'ca:a', # ours\n]",
        ),
        ("['token:ci' # a, b\n, 'ca:a']", "[ # a, b\n'ca:a']"),
        ("'token:c*'", "'token:c*'"),
    ] {
        let expected = format!("[[rule]]\nwho = {left}\nmay = 'push'\n");
        assert_eq!(remove_token(&with_token(who), "ci").unwrap(), expected);
    }
    for alone in ["'token:ci'", "['token:ci']"] {
        let removed = remove_token(&with_token(alone), "ci").unwrap();
        assert_eq!(may(&removed, None, ""), None, "{removed}");
    }
    let error = remove_token(DOCUMENT, "ci").unwrap_err().to_string();
    assert!(error.contains("weir client-token list"), "{error}");
}

#[test]
fn new_keys_change_nothing_else() {
    let keys = |n| format!(r#"{{"keys":[{{"kty":"RSA","e":"AQAB","n":"{n}"}}]}}"#);
    let entry = |name, keys| {
        format!("[[jwt]] # ours\n{keys}\nname = '{name}'\nissuer = 'i'\naudience = 'a'\n")
    };
    let old = entry("a", "keys_url = 'http://127.0.0.1:1'".into())
        + &entry("b", format!("keys = '{}'", keys("AQAB")));
    let new = replace_keys(&old, "b", &keys("AgAB")).unwrap();
    assert_eq!(new, old.replace(&keys("AQAB"), &keys("AgAB")));
    for (name, cause) in [("a", "keys_url"), ("c", "no [[jwt]]")] {
        let error = replace_keys(&old, name, &keys("AgAB"))
            .unwrap_err()
            .to_string();
        assert!(error.contains(cause), "{error}");
    }
}
