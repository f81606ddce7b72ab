//! Protects: a stored token works only until it expires and while its provider is trusted, and a
//! node follows the tokens and rules of its cluster.

use std::{collections::HashSet, sync::Arc};

use tokio::sync::watch;
use weir_core::{ClusterId, clock::unix_now};
use weir_metadata::{
    ClusterState,
    client_tokens::{ClientToken, ClientTokens, Person, TokenEdit},
};

use super::{Access, AccessSource, Identity, Principal, token_hash};

const LOGIN: &str = "rule = [{ who = 'anyone', may = 'pull' }]
login = { name = 'staff', issuer = 'https://id.example', client_id = 'c', url = 'https://c.example' }";

/// Returns a token whose secret is `secret`.
pub(super) fn stored(secret: &str) -> ClientToken {
    ClientToken {
        sha256: token_hash(secret),
        ..ClientToken::default()
    }
}

pub(super) fn only(name: &str, token: ClientToken) -> ClientTokens {
    ClientTokens {
        by_name: Arc::new([(name.into(), token.into())].into_iter().collect()),
        ..ClientTokens::default()
    }
}

fn of_person(issuer: &str) -> ClientToken {
    let person = Person {
        issuer: issuer.into(),
        subject: "7".into(),
        ..Person::default()
    };
    ClientToken {
        person: Some(person),
        ..stored("secret")
    }
}

fn identify(name: &str, token: ClientToken) -> Identity {
    let access = Access::parse(LOGIN)
        .unwrap()
        .with_tokens(&only(name, token));
    access.identify_token(&Identity::Anonymous, Some("secret"))
}

#[test]
fn a_token_works_until_it_expires() {
    let expiring = |at| ClientToken {
        expires_at: Some(at),
        ..stored("secret")
    };
    assert_eq!(identify("ci", expiring(u64::MAX)).to_string(), "token:ci");
    assert_eq!(identify("ci", expiring(unix_now())), Identity::Expired);
}

#[test]
fn the_token_of_a_person_works_only_while_its_provider_is_trusted() {
    let person = identify("ada/x1", of_person("https://id.example"));
    assert_eq!(person.to_string(), "person:staff:7");
    assert!(person.with_aliases().ends_with("name:ada"));
    let stranger = identify("ada/x1", of_person("https://former.example"));
    assert!(matches!(stranger, Identity::Rejected(it) if it.contains("no longer trusted")));
}

#[test]
fn callers_are_distinguished_by_their_names_alone() {
    let named = |claim: &str| {
        let claims = [("name".into(), vec![claim.into()])].into();
        Principal::new("staff:7".into(), None, claims)
    };
    assert_eq!(named("Ada").personal_name(), "Ada");
    assert_eq!(named(&"x".repeat(129)).personal_name(), "staff:7");
    assert_eq!(HashSet::from([named("Ada"), named("Bob")]).len(), 1);
    assert_ne!(named("Ada"), Principal::from("staff:8"));
}

#[test]
fn an_operator_can_add_only_well_formed_tokens_that_belong_to_no_person() {
    let check = |name, token| {
        let add = (*only(name, token).by_name).clone();
        let remove = Vec::new();
        Access::check_edit(&TokenEdit { remove, add }).map_err(|error| error.to_string())
    };
    assert_eq!(check("ci", stored("secret")), Ok(()));
    for (name, token, cause) in [
        ("ada/x1", stored("secret"), "expected a name"),
        ("ci", of_person("https://id.example"), "only a sign-in"),
        ("ci", ClientToken::default(), "64 hexadecimal digits"),
    ] {
        assert!(check(name, token).unwrap_err().contains(cause), "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_follows_new_tokens_and_remembers_the_uses_of_the_others() {
    let states = watch::Sender::new(Arc::new(ClusterState::default()));
    let source = AccessSource::follow(states.subscribe());
    let change = |change: &dyn Fn(&mut ClusterState)| {
        states.send_modify(|state| change(Arc::make_mut(state)))
    };
    change(&|state| state.cluster = Some(ClusterId(1)));
    assert!(!source.soon().await.unwrap().rules.has_secret("secret"));

    change(&|state| state.client_tokens = only("ci", stored("secret")));
    let rules = source.with_token("secret").await.unwrap().rules;
    let used_at = |rules: &Access| rules.credential("ci").unwrap().used_at();
    assert_eq!(used_at(&rules), None);
    let start = unix_now();
    rules.authenticate("secret").unwrap();
    assert!(used_at(&rules) >= Some(start));

    let hash = token_hash("other");
    change(&|state| state.access.text = format!("token = [{{ name = 'b', sha256 = '{hash}' }}]"));
    let later = source.with_token("other").await.unwrap();
    assert!(later.rules.has_secret("other"));
    assert_eq!(used_at(&later.rules), used_at(&rules));
    later.skipped.inc();
    assert_eq!(source.skipped().get(), 1);
}
