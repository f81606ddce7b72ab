//! Protects: claims, roles and fallbacks grant exactly what they say, and risky rules draw
//! warnings.

use serde_json::{Value, json};

use super::{
    Access, Identity, Permission, Principal, claims,
    edit::{self, Grant},
};

const ISSUERS: &str = "
login = { name = 'staff', issuer = 'https://gitlab.com', client_id = 'c', url = 'https://c.example' }
[[jwt]]
name = 'gh'
issuer = 'https://token.actions.githubusercontent.com'
audience = 'weir'
keys_url = 'https://keys.example'";

fn rules(entries: &str) -> Access {
    Access::parse(&format!("rule = [{entries}]{ISSUERS}")).unwrap()
}

fn job(payload: &Value) -> Identity {
    let claims = claims::of_payload(payload.as_object().unwrap().clone());
    Identity::Token(Principal::new("gh:job".into(), None, claims))
}

#[test]
fn a_job_gets_only_the_instance_of_its_ids() {
    let access = rules(
        "{ who = 'token:gh:*', claims = { a.b = [1, 'x*'] }, may = 'push', \
         instance = ['mr/{user_id}', 'pr/{pull_request_id}'] }",
    );
    let pull_request = |event: &str| json!({"a": {"b": 1}, "ref": "refs/pull/4/merge", event: "x"});
    for (payload, instance, may) in [
        (json!({"a": {"b": "1"}, "user_id": 7}), "mr/7", true),
        (
            json!({"a": {"b": ["y", "xy"]}, "user_id": 7}),
            "mr/7/below",
            true,
        ),
        (json!({"a": {"b": 1}, "user_id": 7}), "mr/70", false),
        (json!({"a": {"b": 2}, "user_id": 7}), "mr/7", false),
        (
            json!({"a": {"b": 1}, "user_id": "7/_."}),
            "mr/7_2f_5f_2e",
            true,
        ),
        (json!({"a": {"b": 1}, "user_id": ["7", "8"]}), "mr/7", false),
        (json!({"a": {"b": 1}, "user_id": ""}), "mr/", false),
        (json!({"a": {"b": 1}}), "mr/{user_id}", false),
        (pull_request("event_name"), "pr/4", true),
        (pull_request("pipeline_source"), "pr/4", false),
    ] {
        assert_eq!(
            access.decide(&job(&payload), 0, instance).may.is_some(),
            may,
            "{payload} in {instance}"
        );
    }
    let earlier = rules("{ who = 'anyone', instance = 'mr/{user_id}', may = 'push' }");
    assert!(
        earlier
            .decide(&Identity::Anonymous, 0, "mr/{user_id}")
            .may
            .is_some()
    );
}

#[test]
fn unsafe_entries_are_rejected() {
    let rule = |rest| format!("rule = [{{ may = 'push', {rest} }}]");
    let template = |name| {
        format!(
            "rule = [{{ who = 'token:gh:*', may = 'push', claims = {{}}, instance = '{name}' }}]"
        )
    };
    for (entry, reason) in [
        (template("mr/{ref}"), "end in _id"),
        (template("mr/{sub}"), "end in _id"),
        (template("kv/{user_id}"), "fixed segment"),
        (template("mr/{a_id}{b_id}"), "whole segment"),
        (rule("who = 'token:*', claims = { a = 1 }"), "one issuer"),
        (rule("who = 'token:gh:*', claims = { a = [] }"), "claims.a"),
        (rule("who = 'token:gh:*', claims = { a = {} }"), "claims.a"),
        (rule("who = 'person:other:*'"), "person:staff:*"),
        (rule("who = 'anyone', instance = []"), "1 to 32"),
        (
            "instance = [{ name = 'a', fallback = 'a/b' }]".into(),
            "chained",
        ),
        (
            "instance = [{ name = 'a', cas = 'isolated' }, { name = 'b', fallback = 'a' }]".into(),
            "could not read",
        ),
    ] {
        let error = Access::parse(&format!("{entry}{ISSUERS}"))
            .expect_err(&entry)
            .to_string();
        assert!(error.contains(reason), "{entry}: {error}");
    }
}

#[test]
fn a_rule_draws_a_warning_unless_it_names_an_owner() {
    for (who, warns) in [
        ("'token:*'", true),
        ("'token:g*:main'", true),
        ("'token:gh:repo:*:pull_request'", true),
        ("'token:gh:repo:acme*'", true),
        ("'token:gh:environment:production'", true),
        ("'token:gh:*', claims = { ref = 'refs/heads/main' }", true),
        (
            "'token:gh:*', claims = { repository_id = ['1', '2*'] }",
            true,
        ),
        ("'person:staff:*'", true),
        (
            "'person:staff:*', claims = { email = '*example.com' }",
            true,
        ),
        ("'token:laptop-*'", false),
        ("'token:gh:repo:acme/*'", false),
        ("'token:gh:repo:acme@1/os@2:pull_request'", false),
        ("'token:gh:*', claims = { repository_owner_id = 1 }", false),
        ("'person:staff:*', claims = { groups = 'acme/*' }", false),
        ("'person:staff:1001'", false),
        ("'token:gh:*', may = 'nothing' }, { who = 'token:*'", false),
    ] {
        let access = rules(&format!("{{ who = {who}, may = 'pull' }}"));
        assert_eq!(
            access.warnings().concat().contains("lets every"),
            warns,
            "{who}"
        );
        let risks = access.risks_since(&rules("{ who = 'anyone', may = 'nothing' }"));
        assert_eq!(!risks.is_empty(), warns, "{who}");
    }
}

#[test]
fn closing_an_instance_shows_who_loses_it_and_reports_its_open_space() {
    let open = "{ who = 'certificate:ci', may = 'push' }, { who = 'anyone', may = 'pull' }";
    let closed = |instance| {
        rules(&format!(
            "{{ who = 'anyone', instance = {instance}, may = 'nothing' }}, {open}"
        ))
    };
    let is_space_open = |instance| closed(instance).instances_with_open_spaces().count() > 0;
    assert!(is_space_open("'team'") && !is_space_open("['team', 'kv/team']"));
    let effects = Vec::from_iter(
        closed("'team'")
            .effects_since(&rules(open))
            .flatten()
            .map(|effect| effect.to_string()),
    );
    assert_eq!(
        effects,
        [
            "anyone loses pull in instance \"team\" (keeps nothing)",
            "certificate:ci loses push in instance \"team\" (keeps nothing)"
        ]
    );
}

#[test]
fn a_token_shares_a_rule_only_if_that_grants_the_same() {
    let rule = |who, may, more| format!("[[rule]]\nwho = '{who}'\nmay = '{may}'\n{more}\n");
    let role = rule("role:push", "push", "");
    let last = rule("anyone", "pull", "");
    let closed = rule("anyone", "nothing", "instance = 'secret'");
    let public = rule("anyone", "pull", "instance = 'public'");
    let everybody_pushes = rule("anyone", "push", "");
    let grant = Grant {
        may: Permission::Push,
        instance: None,
    };
    for (before, shares) in [
        (format!("{closed}{role}{last}"), true),
        (format!("{role}{closed}{last}"), false),
        (format!("{role}{public}"), true),
        (format!("{role}{public}{closed}"), false),
        (format!("{role}{public}{everybody_pushes}"), false),
        (rule("role:push", "admin", "") + &last, false),
        (rule("token:c*", "pull", "") + &role + &last, false),
        (last.clone(), false),
    ] {
        let (after, role) = edit::grant(&before, "ci", &grant, |_| true).unwrap();
        assert_eq!(
            (role.is_some(), after == before),
            (shares, shares),
            "{after}"
        );
    }
}
