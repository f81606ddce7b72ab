//! Protects: the first matching rule applies, in the right instance and on the right port;
//! rejections explain what to do; only the cluster's own credentials are accepted.

use std::{sync::Arc, time::Duration};

use http::{HeaderMap, Uri, header::AUTHORIZATION};
use tokio::{sync::watch, time::sleep};
use weir_core::ClusterId;
use weir_metadata::ClusterState;

use super::{Access, AccessSource, Denied, Identity, Permission, Permit, token_hash};
use crate::tls::CertificateNames;

const PORT: u16 = 8980;

fn certificate(name: &str) -> Identity {
    Identity::Certificate(Arc::new(CertificateNames {
        alternative: vec![name.into()],
        common: Some("runner".into()),
        issuer: Some("build CA".into()),
    }))
}

fn token(name: &str) -> Identity {
    Identity::Token(name.into())
}

fn may(rules: &str, identity: &Identity, instance: &str) -> Option<Permission> {
    let access = Access::parse(rules).unwrap();
    access.decide(identity, PORT, instance).may
}

#[test]
fn the_first_rule_that_fits_decides() {
    let rules = format!(
        r#"
        rule = [
            {{ who = "certificate:*.ci.example", may = "push" }},
            {{ who = ["token:laptops", "ca:build *"], may = "store" }},
            {{ who = "anyone", instance = "secret", may = "nothing" }},
            {{ who = "anyone", port = 8983, may = "push" }},
            {{ who = "anyone", may = "pull" }},
        ]
        token = [{{ name = "laptops", sha256 = "{}" }}]
        "#,
        token_hash("t")
    );
    let ci = certificate("7.ci.example");
    for (identity, instance, expected) in [
        (&ci, "", Some(Permission::Push)),
        (&ci, "secret", Some(Permission::Push)),
        (&certificate("ci.example"), "", Some(Permission::Store)),
        (&token("laptops"), "secret/a", Some(Permission::Store)),
        (&token("other"), "secret/a", None),
        (&Identity::Anonymous, "secret", None),
        (&Identity::Anonymous, "secrets", Some(Permission::Pull)),
        (&Identity::Anonymous, "", Some(Permission::Pull)),
    ] {
        assert_eq!(
            may(&rules, identity, instance),
            expected,
            "{identity} in {instance:?}"
        );
    }
    let access = Access::parse(&rules).unwrap();
    let other_port = access.decide(&Identity::Anonymous, 8983, "");
    assert_eq!(
        (other_port.may, other_port.rule),
        (Some(Permission::Push), Some(4))
    );
    // A caller that no rule matches has no access.
    let only_ci = r#"rule = [{ who = "certificate:ci", may = "admin" }]"#;
    assert_eq!(may(only_ci, &Identity::Anonymous, ""), None);
    assert_eq!(may("", &Identity::Anonymous, ""), None);
}

#[test]
fn a_refusal_says_who_may_do_what_and_why() {
    let rules = r#"
        rule = [
            { who = "certificate:ci", may = "pull" },
            { who = "ca:*", may = "pull", denied = "skip" },
        ]
    "#;
    let access = Access::parse(rules).unwrap();
    let check = |identity: &Identity, permission| {
        let verdict = access.decide(identity, PORT, "main");
        verdict.check(permission, identity, "main")
    };
    let Err(Denied::Forbidden(reason)) = check(&certificate("ci"), Permission::Push) else {
        panic!("it may push");
    };
    assert_eq!(
        reason,
        "certificate:ci may not push in instance \"main\", only pull: access rule 1 says so"
    );
    assert_eq!(check(&certificate("x"), Permission::Push), Ok(Permit::Skip));
    assert_eq!(check(&certificate("x"), Permission::Pull), Ok(Permit::Keep));
    // An unauthorized cluster change is always rejected, never silently skipped.
    let admin = check(&certificate("x"), Permission::Admin);
    assert!(matches!(admin, Err(Denied::Forbidden(_))), "{admin:?}");
    let anonymous = check(&Identity::Anonymous, Permission::Pull);
    assert!(matches!(anonymous, Err(Denied::Unauthenticated(_))));
    let wrong = check(&Identity::Rejected("no such token"), Permission::Pull);
    assert_eq!(wrong, Err(Denied::Unauthenticated("no such token".into())));
}

#[test]
fn rights_are_read_as_people_write_them() {
    let parse =
        |written: &str| Access::parse(&format!("rule = [{{ who = 'anyone', may = {written} }}]"));
    for (written, expected) in [
        ("'nothing'", None),
        ("'store'", Some(Permission::Store)),
        ("'none'", None),
        ("'read'", Some(Permission::Pull)),
        ("'write'", Some(Permission::Push)),
        ("'Push'", Some(Permission::Push)),
        ("' ADMIN '", Some(Permission::Admin)),
        ("['pull']", Some(Permission::Pull)),
        ("['push', 'read']", Some(Permission::Push)),
    ] {
        let access = parse(written).unwrap();
        assert_eq!(access.rules[0].may, expected, "{written}");
    }
    for (written, cause) in [
        (
            "'all'",
            r#"rule 1: may = "all": expected "nothing", "monitor", "pull", "store", "push" or "admin""#,
        ),
        ("['nothing', 'push']", "beside a permission"),
        ("[]", "empty list"),
        ("true", "expected a string, or a list"),
    ] {
        let error = parse(written).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn an_expired_token_reads_what_anybody_may_and_writes_nothing() {
    for (rule, pull, push) in [
        ("who = 'anyone', may = 'pull'", Some(Permit::Keep), None),
        ("who = 'anyone', may = 'push'", Some(Permit::Keep), None),
        (
            "who = 'anyone', may = 'pull', denied = 'skip'",
            Some(Permit::Keep),
            Some(Permit::Skip),
        ),
        ("who = 'token:*', may = 'push'", None, None),
    ] {
        let access = Access::parse(&format!("rule = [{{ {rule} }}]")).unwrap();
        let verdict = access.decide(&Identity::Expired, PORT, "");
        for (permission, expected) in [(Permission::Pull, pull), (Permission::Push, push)] {
            match (verdict.check(permission, &Identity::Expired, ""), expected) {
                (Err(Denied::Unauthenticated(reason)), None) => {
                    assert!(reason.contains("has expired"))
                }
                (found, _) => assert_eq!(found, Ok(expected.unwrap()), "{rule}"),
            }
        }
    }
}

#[test]
fn tokens_are_found_in_every_place_where_clients_put_them() {
    let text = format!(
        r#"
        rule = [{{ who = "token:ci", may = "push" }}]
        token = [{{ name = "ci", sha256 = "{}" }}]
        "#,
        token_hash("se?cret>")
    );
    let access = Access::parse(&text).unwrap();
    let identify = |header: Option<&str>, uri: &str| {
        let mut headers = HeaderMap::new();
        if let Some(header) = header {
            headers.insert(AUTHORIZATION, header.parse().unwrap());
        }
        access.identify(
            &certificate("machine"),
            &headers,
            &Uri::try_from(uri).unwrap(),
        )
    };
    // "user:se?cret>" in both alphabets, with and without padding.
    for header in [
        "Bearer se?cret>",
        "bearer  se?cret>",
        "Basic dXNlcjpzZT9jcmV0Pg==",
        "basic dXNlcjpzZT9jcmV0Pg",
    ] {
        assert_eq!(identify(Some(header), "/"), token("ci"), "{header}");
    }
    assert_eq!(
        identify(None, "https://u:se%3Fcret@host/"),
        identify(Some("Bearer x"), "/")
    );
    assert_eq!(identify(None, "https://host/"), certificate("machine"));
    for header in [
        "",
        "Bearer",
        "Bearer x",
        "Digest x",
        "Basic x",
        "Basic dXNlcg==",
    ] {
        let identity = identify(Some(header), "/");
        assert!(
            matches!(identity, Identity::Rejected(_)),
            "{header}: {identity}"
        );
    }
}

/// A reverse proxy may have required the credentials and forwarded them.
#[test]
fn without_rules_unknown_credentials_are_no_obstacle_to_the_operator() {
    let mut headers = HeaderMap::new();
    headers.insert(AUTHORIZATION, "Basic dXNlcjpwYXNz".parse().unwrap());
    let identify = |rules| {
        let access = Access::parse(rules).unwrap();
        let access = access.of_operator().unwrap_or(access);
        access.identify(&Identity::Anonymous, &headers, &Uri::from_static("/"))
    };
    assert_eq!(identify(""), Identity::Anonymous);
    let rules = r#"rule = [{ who = "anyone", may = "pull" }]"#;
    assert!(matches!(identify(rules), Identity::Rejected(_)));
}

#[test]
fn a_document_that_makes_no_sense_is_refused() {
    for (text, reason) in [
        ("rul = []", "unknown field"),
        (r#"rule = [{ who = "anyone", may = "all" }]"#, "may"),
        (
            r#"rule = [{ who = "ci", may = "pull" }]"#,
            "rule 1: who = \"ci\": expected",
        ),
        (
            r#"rule = [{ who = "ca:", may = "pull" }]"#,
            "expected a name after ca:",
        ),
        (
            r#"rule = [{ who = "ca:*a*", may = "pull" }]"#,
            "one * at most",
        ),
        (
            r#"rule = [{ who = [], may = "pull" }]"#,
            "who is an empty list",
        ),
        (
            r#"rule = [{ who = "token:x", may = "pull" }]"#,
            "weir client-token create x",
        ),
        (
            r#"token = [{ name = "a b", sha256 = "" }]"#,
            "expected a name of letters",
        ),
        (
            r#"token = [{ name = "a", sha256 = "12" }]"#,
            "64 hexadecimal digits",
        ),
    ] {
        let error = Access::parse(text).unwrap_err().to_string();
        assert!(error.contains(reason), "{text}: {error}");
    }
    let twice = format!(r#"{{ name = "a", sha256 = "{}" }}"#, token_hash("t"));
    let error = Access::parse(&format!("token = [{twice}, {twice}]")).unwrap_err();
    assert!(error.to_string().contains("defined twice"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn rules_that_change_while_a_node_starts_are_applied() {
    let (states, watched) = watch::channel(Arc::new(ClusterState {
        cluster: Some(ClusterId(1)),
        ..ClusterState::default()
    }));
    let source = AccessSource::follow(watched);
    states.send_modify(|state| {
        let access = &mut Arc::make_mut(state).access;
        access.text = "rule = [{ who = 'anyone', may = 'pull' }]".into();
        access.revision = 7;
    });
    sleep(Duration::from_secs(1)).await;
    let rules = source.now().unwrap().rules;
    let verdict = rules.decide(&Identity::Anonymous, PORT, "");
    assert_eq!(verdict.may, Some(Permission::Pull));
}

impl Access {
    /// Returns the name under which a token is accepted.
    pub(super) fn token_name(&self, token: &str) -> Result<String, super::jwt::TokenError> {
        Ok(self.authenticate(token)?.principal().unwrap().to_string())
    }
}
