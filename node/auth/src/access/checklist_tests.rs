//! Protects: a person's token stays small whatever their groups, never gets more than their
//! complete claims would, and is denied by a later rule only if that rule could concern it.

use std::sync::Arc;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};
use weir_core::{ClusterId, clock::unix_now};
use weir_metadata::{
    ClusterState, ClusterVersion, Command, Response, client_tokens::MAX_TOKENS_PER_PERSON,
    records::MemoryRows,
};

use super::{
    Access, Denied, Identity,
    Permission::{self, Pull, Push},
    Permit, Principal, claims,
    sign_in::issue,
};

const DEVELOPER: &str = "'https://gitlab.org/claims/groups/developer'";

/// Returns rules for all people, each given by its other keys.
fn rules(entries: &[&str]) -> Access {
    let entries = entries
        .iter()
        .map(|entry| format!("{{ who = 'person:staff:*', {entry} }}"));
    let text = format!(
        "rule = [{}]
         instance = [{{ name = 'a', cas = 'isolated' }}, {{ name = 'a/mr', fallback = 'a' }}]
         [login]\nname = 'staff'\nissuer = 'https://id.example.com/realms/acme'\nclient_id = 'c'
         url = 'https://c.example'\nlifetime = '7d'",
        Vec::from_iter(entries).join(", ")
    );
    Access::parse(&text).unwrap()
}

struct Cluster {
    state: ClusterState,
    /// The secret of the last token.
    token: String,
}

impl Cluster {
    fn new() -> Self {
        let state = ClusterState {
            cluster: Some(ClusterId(1)),
            version: ClusterVersion::NEWEST,
            ..ClusterState::default()
        };
        Self {
            state,
            token: String::new(),
        }
    }

    fn after_sign_in(rules: &Access, payload: &Value) -> Self {
        let mut cluster = Self::new();
        cluster.sign_in(rules, payload);
        cluster
    }

    fn sign_in(&mut self, rules: &Access, payload: &Value) -> Command {
        let login = rules.login.as_ref().unwrap();
        let person = login.person(payload.as_object().unwrap().clone()).unwrap();
        let (signed_in, _, command) = issue(rules, login, person, unix_now()).unwrap();

        let effects =
            weir_metadata::apply(&mut self.state, &MemoryRows::default(), 1, command.clone());
        assert_eq!(effects.unwrap().response, Response::Done { revision: 1 });
        self.token = signed_in.token;
        command
    }

    fn identity(&self, rules: &Access) -> Identity {
        let rules = rules.clone().with_tokens(&self.state.client_tokens);
        rules.authenticate(&self.token).unwrap()
    }

    /// Says what happens to a request with the last token.
    fn outcome(&self, rules: &Access, permission: Permission, instance: &str) -> &'static str {
        let identity = self.identity(rules);
        match rules
            .decide(&identity, 0, instance)
            .check(permission, &identity, instance)
        {
            Ok(Permit::Keep) => "allowed",
            Ok(Permit::Skip) => "skipped",
            Err(Denied::Unauthenticated(text)) if text.contains("sign in again") => "sign in",
            Err(_) => "denied",
        }
    }
}

#[test]
fn a_later_rule_affects_a_token_only_where_it_could_concern_it() {
    let first = "claims = { groups = ['os', 'sdk', 'x/*'] }, may = 'store', denied = 'skip'";
    let payload = json!({
        "sub": "1", "groups": ["os", "temps"], "team_id": 7, "email": "a@example.com", "email_verified": true,
    });
    let cluster = Cluster::after_sign_in(&rules(&[first]), &payload);
    for (added, permission, instance, expected) in [
        (
            "claims = { groups = 'temps' }, may = 'nothing'",
            Pull,
            "",
            "sign in",
        ),
        (
            "claims = { groups = 'other' }, may = 'nothing'",
            Pull,
            "",
            "sign in",
        ),
        (
            "claims = { team_id = 8 }, may = 'nothing'",
            Pull,
            "",
            "sign in",
        ),
        (
            "claims = { groups = 'o*' }, may = 'nothing'",
            Pull,
            "",
            "denied",
        ),
        (
            "claims = { groups = ['sdk', 'x/y'] }, may = 'nothing'",
            Pull,
            "",
            "allowed",
        ),
        (
            "claims = { groups = 'sdk', other = 1 }, may = 'nothing'",
            Pull,
            "",
            "allowed",
        ),
        (
            "claims = { email = 'b@example.com' }, may = 'nothing'",
            Pull,
            "",
            "allowed",
        ),
        ("claims = { sub = 2 }, may = 'nothing'", Pull, "", "allowed"),
        (
            "claims = { groups = 'temps' }, port = 1, may = 'nothing'",
            Pull,
            "",
            "allowed",
        ),
        (
            "claims = { groups = 'temps' }, instance = 'b', may = 'nothing'",
            Pull,
            "c",
            "allowed",
        ),
        (
            "claims = { groups = 'temps' }, instance = 'b', may = 'nothing'",
            Pull,
            "b/c",
            "sign in",
        ),
        (
            "claims = { groups = 'temps' }, may = 'pull'",
            Pull,
            "",
            "allowed",
        ),
        (
            "claims = { groups = 'temps' }, may = 'pull'",
            Permission::Store,
            "",
            "sign in",
        ),
        (
            "claims = { groups = 'temps' }, may = 'admin'",
            Push,
            "",
            "skipped",
        ),
        (
            "claims = { groups = 'temps' }, may = 'admin'",
            Permission::Admin,
            "",
            "sign in",
        ),
        (
            "claims = {}, instance = 'b/{team_id}', may = 'nothing'",
            Pull,
            "b/7",
            "sign in",
        ),
        (
            "claims = {}, instance = 'b/{team_id}', may = 'nothing'",
            Pull,
            "c",
            "allowed",
        ),
        (
            "claims = {}, instance = 'b/{sub}', may = 'push'",
            Push,
            "b/1",
            "allowed",
        ),
    ] {
        let outcome = cluster.outcome(&rules(&[added, first]), permission, instance);
        assert_eq!(outcome, expected, "{added}: {permission:?} in {instance:?}");
    }

    let denial = "claims = { groups = 'temps' }, may = 'nothing'";
    assert_eq!(
        cluster.outcome(&rules(&[first, denial]), Pull, ""),
        "allowed"
    );
    let old = rules(&[first]);
    let new = rules(&[denial, first]);
    let only_named = Cluster::after_sign_in(&old, &json!({"sub": "2", "groups": ["os"]}));
    assert_eq!(only_named.outcome(&new, Pull, ""), "allowed");

    let line = "until they sign in again, some people lose store (keeps nothing)";
    for (cluster, expected) in [(cluster, 1), (only_named, 0)] {
        let new = new.clone().with_tokens(&cluster.state.client_tokens);
        let effects = new.effects_since(&old).flatten();
        assert_eq!(
            effects.filter(|effect| effect.to_string() == line).count(),
            expected
        );
    }
}

#[test]
fn an_unverified_address_is_recorded_but_matches_no_rule() {
    let rules = rules(&[
        "claims = { email = '*@example.com' }, may = 'push'",
        "may = 'pull'",
    ]);
    for (verified, expected) in [
        (json!(true), "allowed"),
        (json!(false), "denied"),
        (json!(null), "denied"),
    ] {
        let payload = json!({"sub": "1", "email": "a@example.com", "email_verified": verified});
        let cluster = Cluster::after_sign_in(&rules, &payload);
        assert_eq!(cluster.outcome(&rules, Push, ""), expected);
        assert_eq!(
            cluster.identity(&rules).principal().unwrap().email(),
            Some("a@example.com")
        );
    }
}

#[test]
fn a_token_that_an_earlier_release_issued_with_all_claims_follows_new_rules() {
    let first = "claims = { groups = 'os' }, may = 'pull'";
    let person = json!({
        "issuer": "https://id.example.com/realms/acme", "subject": "1", "claims": {"groups": ["os", "temps"], "sub": ["1"]},
    });
    let mut cluster = Cluster::new();
    let Command::SignIn {
        name, mut token, ..
    } = cluster.sign_in(&rules(&[first]), &json!({"sub": "1", "groups": ["os"]}))
    else {
        panic!("that is no sign-in");
    };
    Arc::make_mut(&mut token).person = serde_json::from_value(person).unwrap();
    cluster.state = Cluster::new().state;
    let earlier = Command::SignIn {
        name,
        token,
        checklist: None,
    };
    weir_metadata::apply(&mut cluster.state, &MemoryRows::default(), 1, earlier).unwrap();
    for (group, expected) in [("temps", "denied"), ("other", "allowed")] {
        let denial = format!("claims = {{ groups = '{group}' }}, may = 'nothing'");
        assert_eq!(
            cluster.outcome(&rules(&[&denial, first]), Pull, ""),
            expected
        );
    }
}

mod slow {
    use super::*;

    fn random_rules(random: &mut impl RngExt) -> Access {
        let entries = Vec::from_iter((0..random.random_range(0..5)).map(|_| {
            let mut pick = |all: &[&'static str]| *all.choose(random).unwrap();
            let patterns = ["x", "y", "xy", "x*", "*y", "x*y", "*"];
            format!(
                "claims = {{ {} = ['{}', '{}'] {} }}, instance = '{}', may = '{}' {}",
                pick(&["groups", "groups", "team_id", DEVELOPER]),
                pick(&patterns),
                pick(&patterns[..3]),
                pick(&["", "", ", role = 'x'"]),
                pick(&["", "", "a", "a/mr", "b", "b/{team_id}"]),
                pick(&["nothing", "pull", "push"]),
                pick(&["", "", ", pinned_bytes = '1MB'"]),
            )
        }));
        // The first rule lets everybody sign in.
        let entries = entries.iter().map(String::as_str);
        rules(&Vec::from_iter(
            ["instance = 'own', may = 'pull'"]
                .into_iter()
                .chain(entries),
        ))
    }

    #[test]
    #[ignore = "slow"]
    fn a_token_gets_no_more_than_all_claims_would_and_says_when_it_gets_less() {
        for seed in 0..1_000 {
            let random = &mut StdRng::seed_from_u64(seed);
            let mut payload = json!({"sub": "1"});
            for name in ["groups", "team_id", "role", DEVELOPER.trim_matches('\'')] {
                let values = ["x", "y", "xy", "xzy", "x*", "z"].into_iter();
                payload[name] = values.filter(|_| random.random_bool(0.25)).collect();
            }
            let all = claims::of_payload(payload.as_object().unwrap().clone());
            let complete = Identity::Person(Principal::new("staff:1".into(), None, all));
            let old = random_rules(random);
            let new = random_rules(random);
            let cluster = Cluster::after_sign_in(&old, &payload);
            let [before, after] = [&old, &new].map(|access| cluster.identity(access));
            for instance in ["", "a", "a/mr", "b", "b/x", "b/y"] {
                let context = format!("seed {seed}, instance {instance:?}");
                assert_eq!(
                    old.decide(&before, 0, instance),
                    old.decide(&complete, 0, instance),
                    "{context}"
                );
                let [got, due] =
                    [&after, &complete].map(|identity| new.decide(identity, 0, instance));
                assert!(
                    got.may == due.may || (got.may < due.may && got.awaits_sign_in()),
                    "{context}"
                );
                let is_limited = got.limits.pinned_bytes >= due.limits.pinned_bytes;
                assert!(got.may.is_none() || is_limited, "{context}");
            }
            assert!(
                new.highest_permission(&after, 0) <= new.highest_permission(&complete, 0),
                "seed {seed}"
            );
        }
    }

    /// Each person has the maximum number of tokens, as after a week of two sign-ins a day.
    #[test]
    #[ignore = "slow"]
    fn all_tokens_of_2000_people_with_400_groups_fit_even_if_rules_name_every_group() {
        let groups = Vec::from_iter(
            (0..400).map(|number| format!("acme/department-{number:03}/product-line/team")),
        );
        let entries = Vec::from_iter(groups.iter().map(|group| {
        format!("claims = {{ groups = '{group}', {DEVELOPER} = 'acme/*' }}, instance = '{group}', may = 'pull'")
    }));
        let rules = rules(&Vec::from_iter(entries.iter().map(String::as_str)));
        let payload = |person: usize| {
            json!({
                "sub": format!("{person:036}"), "email": format!("firstname.lastname{person:04}@example.com"),
                "email_verified": true, "groups": groups, DEVELOPER.trim_matches('\''): groups,
            })
        };
        let mut cluster = Cluster::after_sign_in(&rules, &payload(0));
        let tokens = Arc::make_mut(&mut cluster.state.client_tokens.by_name);
        let (name, model) = tokens.pop_first().unwrap();
        assert!(!json!(model).to_string().contains("department"));
        for number in 0..2_000 * MAX_TOKENS_PER_PERSON {
            let mut token = Arc::unwrap_or_clone(Arc::clone(&model));
            token.sha256 = format!("{number:064}");
            token.person.as_mut().unwrap().subject = format!("{:036}", number % 2_000);
            tokens.insert(format!("{name}{number}"), token.into());
        }
        cluster.sign_in(&rules, &payload(1_999));
        let tokens = &cluster.state.client_tokens;
        assert_eq!((tokens.by_name.len(), tokens.checklists.len()), (20_000, 1));
        assert_eq!(cluster.outcome(&rules, Pull, &groups[399]), "allowed");
    }
}

#[test]
fn a_rule_that_a_token_cannot_check_limits_it_everywhere() {
    let first =
        "claims = { groups = 'os' }, may = 'admin', requests_per_second = 9, pinned_bytes = 9";
    let payload = json!({"sub": "1", "groups": ["os", "temps"]});
    let cluster = Cluster::after_sign_in(&rules(&[first]), &payload);
    let added = "claims = { groups = 'temps' }, may = 'pull', requests_per_second = 5, bytes_per_second = 7";
    let later = rules(&[added, first]);
    let identity = cluster.identity(&later);
    assert_eq!(identity.principal().unwrap().claims()["groups"], ["os"]);
    assert_eq!(later.highest_permission(&identity, 0), Some(Pull));
    let it = later.decide(&identity, 0, "").limits;
    let limits = [it.requests_per_second, it.bytes_per_second, it.pinned_bytes];
    assert_eq!(limits, [5, 7, 9].map(Some));
}

#[test]
fn tokens_from_different_rules_keep_their_own_checklists() {
    let [os, sdk] = ["os", "sdk"]
        .map(|text| rules(&[&format!("claims = {{ groups = '{text}' }}, may = 'push'")]));
    let mut cluster = Cluster::after_sign_in(&os, &json!({"sub": "1", "groups": ["os"]}));
    let first = cluster.token.clone();
    cluster.sign_in(&sdk, &json!({"sub": "2", "groups": ["sdk"]}));
    assert_eq!(cluster.outcome(&sdk, Push, ""), "allowed");
    cluster.token = first;
    assert_eq!(cluster.outcome(&os, Push, ""), "allowed");
    assert_eq!(cluster.outcome(&sdk, Push, ""), "denied");
}

#[test]
fn an_isolated_instance_is_closed_to_those_who_cannot_read_its_fallback() {
    let own = "claims = { groups = 'mr' }, instance = 'a/mr', may = 'push'";
    let readable = "instance = 'a', may = 'pull'";
    let payload = json!({"sub": "1", "groups": ["mr", "x"]});
    let cluster = Cluster::after_sign_in(&rules(&[own, readable]), &payload);
    let outcome = |rule| cluster.outcome(&rules(&[own, rule]), Push, "a/mr");
    assert_eq!(outcome(readable), "allowed");
    assert_eq!(outcome("instance = 'b', may = 'pull'"), "denied");
    assert_eq!(
        outcome("claims = { groups = 'x' }, instance = 'a', may = 'pull'"),
        "sign in"
    );
}
