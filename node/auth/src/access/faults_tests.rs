//! Protects: what closes an instance closes its blobs, its children and its key-value space, and
//! the rules of an upgraded cluster say what its options used to.

use super::{
    Access, Identity, Permission,
    edit::{close_to_anonymous, complete},
};

const CLOSED: &str = r#"rule = [
    { who = "anyone", instance = "vault", may = "nothing" },
    { who = "anyone", may = "pull" },
]
"#;

fn problems(text: &str) -> Vec<String> {
    let faults = Access::read(text).unwrap().faults();
    faults.into_iter().map(|fault| fault.problem).collect()
}

#[test]
fn a_closed_instance_must_be_isolated_or_declared_shared() {
    let completed = complete(CLOSED).unwrap();
    let faults = Access::read(&completed).unwrap().faults();
    let fault = faults
        .iter()
        .find(|fault| fault.problem.contains("\"vault\""))
        .unwrap();
    let (_, entry) = fault.fix.split_once('\n').unwrap();
    for entry in [entry, &entry.replacen("isolated", "shared", 1)] {
        let fixed = complete(&format!("{CLOSED}{entry}\n")).unwrap();
        assert_eq!(problems(&fixed), [""; 0], "{fixed}");
        assert_eq!(complete(&fixed).unwrap(), fixed);
        let access = Access::read(&fixed).unwrap();
        assert!(!access.may_pull(&Identity::Anonymous, 1, "kv/vault"));
    }
}

#[test]
fn stored_rules_keep_their_meaning_and_a_new_child_inherits_its_isolation() {
    for entries in [
        "[[instance]]\nname = 'vault'\ncas = 'isolated'\n\
         [[instance]]\nname = 'vault/buck' # Buck2\r\ndigest_function = 'blake3' # its default\n",
        "instance = [{ name = 'vault', cas = 'isolated' }, { name = 'vault/buck' }]\n",
    ] {
        let stored = format!("{CLOSED}{entries}");
        assert_eq!(
            Access::read(&stored)
                .unwrap()
                .keyspace("vault/buck")
                .namespace,
            0
        );
        let found = problems(&stored).join("\n");
        assert!(
            found.contains("vault/buck") && found.contains("key-value"),
            "{found}"
        );

        let completed = complete(&stored).unwrap();
        assert_eq!(problems(&completed), [""; 0], "{completed}");
        let access = Access::read(&completed).unwrap();
        for name in ["vault/buck", "kv/vault"] {
            assert_ne!(access.keyspace(name).namespace, 0, "{name}");
            assert!(!access.shares_upstreams(name, ""), "{name}");
        }
        assert!(access.shares_upstreams("vault/team", "vault"));
    }
}

#[test]
fn only_a_change_of_the_permission_to_pull_within_a_namespace_is_a_fault() {
    let rule = |instance: &str, may: &str| {
        format!("[[rule]]\nwho = 'certificate:ci'\ninstance = '{instance}'\nmay = '{may}'\n")
    };
    let isolated = "[[instance]]\nname = 'os'\ncas = 'isolated'\n";
    let fallback = "[[instance]]\nname = 'os/mr'\nfallback = 'os'\n";
    let public = "[[rule]]\nwho = 'anyone'\nmay = 'pull'\n";
    for (text, count) in [
        (rule("os", "pull"), 1),
        (rule("kv/ccache", "push"), 1),
        (rule("os", "monitor"), 0),
        (rule("os", "push") + public, 0),
        (rule("os", "pull") + isolated, 0),
        (rule("os/app", "pull") + isolated, 1),
        (
            rule("os/app", "nothing") + &rule("os", "pull") + isolated,
            1,
        ),
        (rule("os/mr/1", "push") + fallback, 1),
        (
            rule("os/mr/1", "push") + &rule("os", "pull") + isolated + fallback,
            0,
        ),
    ] {
        assert_eq!(problems(&text).len(), count, "{text}");
    }
}

#[test]
fn a_name_that_no_client_can_send_is_a_fault() {
    for (who, instance) in [
        ("anyone", "os\u{200b}"),
        ("anyone", "os "),
        ("anyone", "os/blobs"),
        ("anyone", "os/*"),
        ("anyone", "/os"),
        ("anyone", "os\\app"),
        ("certificate:ci\u{a0}", "os"),
    ] {
        let text = format!("[[rule]]\nwho = '{who}'\ninstance = '{instance}'\nmay = 'nothing'");
        let found = problems(&text);
        assert!(
            matches!(&found[..], [it] if it.contains("never matches")),
            "{found:?}"
        );
    }
}

#[test]
fn closing_denies_anonymous_callers_and_keeps_what_credentials_allow() {
    let token = Identity::Token("laptop".into());
    for (text, may) in [
        (CLOSED, Permission::Pull),
        ("# no rules", Permission::Admin),
    ] {
        let closed = Access::read(&close_to_anonymous(text).unwrap()).unwrap();
        assert!(closed.has_rules() && !closed.admits_anonymous());
        assert_eq!(closed.decide(&token, 1, "").may, Some(may));
    }
}
