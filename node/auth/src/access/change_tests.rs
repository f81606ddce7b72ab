//! Protects: the comparison of two sets of rules names everybody who gains or loses something.

use weir_metadata::client_tokens::{ClientToken, ClientTokens};

use super::{
    Access, AccessChanges, token_hash,
    token_tests::{only, stored},
};

fn token(name: &str, secret: &str) -> String {
    format!(
        "[[token]]\nname = '{name}'\nsha256 = '{}'\n",
        token_hash(secret)
    )
}

fn jwt(name: &str, audience: &str) -> String {
    format!(
        "[[jwt]]\nname = '{name}'\nissuer = 'https://ci.example'\naudience = '{audience}'\n\
         keys_url = 'https://keys.example'\n"
    )
}

fn rule(who: &str, may: &str) -> String {
    format!("[[rule]]\nwho = '{who}'\nmay = '{may}'\n")
}

fn effects(old: &str, new: &str) -> Vec<String> {
    let [old, new] = [old, new].map(|text| Access::parse(text).unwrap());
    new.effects_since(&old)
        .flatten()
        .map(|effect| effect.to_string())
        .collect()
}

#[test]
fn a_replaced_token_is_both_revoked_and_revived() {
    let old = token("kept", "1") + &token("gone", "2") + &token("replaced", "3");
    let new = token("kept", "1") + &token("back", "4") + &token("replaced", "5");
    let changes = AccessChanges::between(&old, &new).unwrap();
    assert_eq!(changes.revoked_tokens, ["gone", "replaced"]);
    assert_eq!(changes.revived_tokens, ["back", "replaced"]);
}

#[test]
fn only_new_or_changed_issuers_are_revived() {
    let login = |client: &str| {
        format!(
            "[login]\nname = 'staff'\nissuer = 'https://id.example'\nclient_id = '{client}'\n\
             url = 'https://c.example'\n"
        )
    };
    let old = jwt("a", "weir") + &jwt("b", "weir") + &login("one");
    let revived = |new: String| AccessChanges::between(&old, &new).unwrap().revived_issuers;
    assert_eq!(
        revived(jwt("a", "weir") + &jwt("b", "x") + &login("one")),
        ["b"]
    );
    assert_eq!(revived(jwt("a", "weir") + &login("two")), ["staff"]);
}

#[test]
fn only_a_higher_permission_is_regained_access() {
    let old = rule("certificate:ci", "pull") + &rule("certificate:old", "admin");
    let new = rule("certificate:ci", "push") + &rule("certificate:old", "pull");
    let changes = AccessChanges::between(&old, &new).unwrap();
    assert_eq!(changes.regained_access, ["certificate:ci may push"]);
    assert_eq!(
        effects(&old, &new),
        [
            "certificate:ci gains push (had pull)",
            "certificate:old loses admin (keeps pull)"
        ]
    );
}

#[test]
fn a_revived_token_regains_what_its_role_adds() {
    let rules = rule("role:push", "push") + &rule("anyone", "pull");
    let with_role = |role: &str| {
        let role = Some(role.into());
        only(
            "ci",
            ClientToken {
                role,
                ..stored("1")
            },
        )
    };
    let regained = |old: &ClientTokens, new: &ClientTokens| {
        let changes = AccessChanges::with_tokens((&rules, old), (&rules, new));
        changes.unwrap().regained_access
    };
    let none = ClientTokens::default();
    let pusher = with_role("push");
    assert_eq!(regained(&none, &pusher), ["token:ci may push"]);
    assert!(regained(&pusher, &pusher).is_empty());
    assert!(regained(&none, &with_role("other")).is_empty());
}

#[test]
fn a_change_is_reported_for_jobs_but_not_for_a_removed_token() {
    let issuer = jwt("ci", "weir");
    let last = rule("anyone", "pull");
    let old = [
        &*issuer,
        &token("gone", "1"),
        &rule("token:gone", "push"),
        &last,
    ]
    .concat();
    let job = "[[rule]]\nwho = 'token:ci:*'\nclaims = { a = 1, b = 2 }\nmay = 'push'\n";
    assert_eq!(
        effects(&old, &[&*issuer, job, &last].concat()),
        ["token:ci:* with a=1, b=2 gains push (had pull)"]
    );
}

#[test]
fn documents_are_equivalent_if_only_their_spelling_differs() {
    let one = rule("anyone", "pull");
    let same = "rule = [{ who = ['anyone'], may = 'read' }]";
    assert!(Access::are_equivalent(&one, same));
    assert!(!Access::are_equivalent(&one, &rule("anyone", "push")));
    assert!(!Access::are_equivalent("invalid", "invalid"));
}

#[test]
fn a_change_is_reported_for_callers_who_need_two_rules_for_an_isolated_instance() {
    let rules = |may: &str| {
        format!(
            "instance = [{{ name = 'a', cas = 'isolated' }}, {{ name = 'a/mr', fallback = 'a' }}]
             rule = [
                 {{ who = 'token:ci:*', claims = {{ x = 1 }}, instance = 'a/mr', may = '{may}' }},
                 {{ who = 'token:ci:*', claims = {{ y = 2 }}, instance = 'a', may = 'pull' }},
                 {{ who = 'token:ci:*', claims = {{ z = 3 }}, instance = 'b', may = 'pull' }},
                 {{ who = 'certificate:c', instance = 'a', may = 'pull' }},
             ]\n{}",
            jwt("ci", "weir")
        )
    };
    assert_eq!(
        effects(&rules("pull"), &rules("push")),
        [r#"token:ci:* with x=1, y=2 gains push in instance "a/mr" (had pull)"#]
    );
}
