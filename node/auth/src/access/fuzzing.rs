//! Fuzz target of the data from identity providers: see [`weir_core::testing::fuzzing`].

use std::sync::LazyLock;

use weir_core::testing::fuzzing::Target;
use weir_metadata::client_tokens::ClientTokens;

use super::{Access, Attempt, Channel, Identity, Principal, claims, jwt::Payload};

/// The fuzz targets of this crate.
pub const TARGETS: &[Target] = &[("claims", token_claims)];

/// Access rules with a `[login]` table, conditions on claims, and claims in instance names.
const RULES: &str = include_str!("../../../../chaos-tests/fuzz/kept/access/teams.toml");

/// Parses the input as a provider's response to a sign-in, and as the payload of a token whose
/// signature was verified. Checks that a claim fills exactly one segment of an instance name.
fn token_claims(input: &[u8]) {
    static ACCESS: LazyLock<Access> =
        LazyLock::new(|| Access::parse(RULES).expect("the rules are valid"));
    let login = ACCESS.login.as_ref().expect("the rules have a login");

    let query = String::from_utf8_lossy(input);
    let attempt = Attempt {
        channel: Channel::Terminal,
        secret: "secret".into(),
    };
    let code = Attempt::code_for_terminal(&query).ok().flatten();
    drop(attempt.authorization_code(code.as_deref().unwrap_or(&*query), login));

    let Ok(payload) = serde_json::from_slice::<Payload>(input) else {
        return;
    };
    let job = Principal::new("ci:job".into(), None, claims::of_payload(payload.clone()));
    if let Some(instance) = claims::expand("mr/{user_id}", &job) {
        let segment = instance.strip_prefix("mr/").expect("the prefix is fixed");
        assert!(!segment.is_empty() && !segment.contains(['/', '.', '*']));
    }
    let person = login.person(payload).ok().map(|mut person| {
        let mut tokens = ClientTokens::default();
        let checklist = ACCESS.reduce(&mut person);
        let id = person.matches.as_ref().expect("it is reduced").checklist;
        tokens.checklists.insert(id, checklist.into());
        Identity::Person(Principal::of_person(
            login.name_of(&person),
            "",
            &person,
            &tokens,
        ))
    });
    for identity in person.into_iter().chain([Identity::Token(job)]) {
        drop(identity.with_aliases());
        for instance in ["", "mr/7", "pr/4", "people/ada"] {
            let _ = ACCESS.decide(&identity, 1, instance);
        }
    }
}

#[cfg(test)]
mod tests {
    mod slow {
        #[test]
        #[ignore = "slow"]
        fn kept_inputs_and_changes_of_them_break_nothing() {
            weir_core::testing::fuzzing::check_kept(super::super::TARGETS);
        }
    }
}
