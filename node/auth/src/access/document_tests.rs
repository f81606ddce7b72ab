//! Protects: an ambiguous document is rejected with its cause, and a valid one reports the features
//! that it uses.

use super::{Access, Identity, Permission, https::SecureUrl, token_hash};

const JWT: &str =
    "issuer = 'https://ci.example', audience = 'a', keys_url = 'https://keys.example'";
const LOGIN: &str = "name = 'staff', client_id = 'c', url = 'https://c.example'";

fn parse(text: &str) -> Access {
    Access::parse(text).unwrap()
}

#[test]
fn an_ambiguous_document_is_rejected_with_its_cause() {
    let hash = token_hash("t");
    let fallback = |keys| format!("instance = [{{ name = 'a/mr', fallback = 'a', {keys} }}]");
    for (text, cause) in [
        (
            format!(
                "token = [{{ name = 'a', sha256 = '{hash}' }}, {{ name = 'b', sha256 = '{hash}' }}]"
            ),
            "the same sha256",
        ),
        (
            format!("jwt = [{{ name = 'a:b', {JWT} }}]"),
            "expected a name",
        ),
        (
            format!("jwt = [{{ name = 'a', {JWT} }}, {{ name = 'a', {JWT} }}]"),
            "defined twice",
        ),
        (
            format!("login = {{ {LOGIN}, issuer = 'https://id.example?a' }}"),
            "without a query",
        ),
        (
            "rule = [{ who = 'person:a:*', may = 'pull' }]".into(),
            "needs a [login]",
        ),
        (
            "rule = [{ who = 'token:a:*', may = 'pull' }]".into(),
            "no [[jwt]]",
        ),
        (
            "instance = [{ name = 'mr/*', fallback = 'a' }]".into(),
            "plain instance names",
        ),
        (fallback("cas = 'isolated'"), "no other settings"),
        (fallback("digest_function = 'blake3'"), "no other settings"),
        (fallback("share = '5%'"), "no other settings"),
        (fallback("max_age = '5d'"), "no other settings"),
    ] {
        let error = Access::parse(&text).unwrap_err().to_string();
        assert!(error.contains(cause), "{text}: {error}");
    }
}

#[test]
fn without_rules_only_the_local_operator_gets_in() {
    let empty = parse("");
    for identity in [Identity::Anonymous, Identity::Token("ci".into())] {
        assert_eq!(empty.decide(&identity, 1, "").may, None);
        assert_eq!(empty.highest_permission(&identity, 1), None);
    }
    let operator = empty
        .of_operator()
        .unwrap()
        .decide(&Identity::Anonymous, 1, "");
    assert_eq!(operator.may, Some(Permission::Admin));
    let closed = parse("rule = [{ who = 'anyone', may = 'nothing' }]");
    assert!(closed.of_operator().is_none());
}

#[test]
fn limits_are_reported_only_where_they_are_set() {
    let rule = |keys| {
        parse(&format!(
            "rule = [{{ who = 'anyone', may = 'push', {keys} }}]"
        ))
    };
    assert!(rule("pinned_bytes = '1GiB'").limits_pins());
    assert!(!rule("requests_per_second = 5").limits_pins());
    let instance = |keys| {
        parse(&format!(
            "[[instance]]\nname = 'kv'\ncas = 'isolated'\n{keys}"
        ))
    };
    let [plain, aged] = ["", "max_age = '5d'"].map(instance);
    assert!(plain.has_instances_of(&instance("")) && !plain.has_instances_of(&aged));
    assert_eq!(
        plain.namespaces(),
        [0, plain.keyspace("kv").namespace].into()
    );
}

#[test]
fn a_document_knows_its_tokens_and_which_of_them_a_rule_names() {
    let access = parse(&format!(
        "rule = [{{ who = 'token:a', may = 'push' }}, {{ who = 'anyone', may = 'pull' }}]
         token = [{{ name = 'a', sha256 = '{}' }}]",
        token_hash("t")
    ));
    for (name, expected) in [("a", true), ("b", false)] {
        assert_eq!(access.has_token(name), expected);
        assert_eq!(access.names_token(&Identity::Token(name.into())), expected);
    }
}

#[test]
fn a_tilde_stands_for_a_slash_only_in_the_names_of_spaces() {
    let access = parse("instance = [{ name = 'a/mr', fallback = 'a' }]");
    let canonical = |name: &str| access.canonical_instance(name.into());
    assert_eq!(canonical("kv/a~mr"), "kv/a/mr");
    assert_eq!(canonical("a~mr"), "a~mr");
}

#[test]
fn a_url_is_displayed_without_its_query() {
    let url = SecureUrl::parse("https://keys.example/a?key=secret").unwrap();
    assert_eq!(url.to_string(), "https://keys.example/a");
}
