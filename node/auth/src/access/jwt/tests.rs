//! Protects: a caller is authenticated as a CI job only with a currently valid token that the CI
//! service signed for this cluster.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use jsonwebtoken::{Algorithm, EncodingKey, crypto::sign, jwk::Jwk};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PKCS_RSA_SHA256};
use serde_json::{Value, json};
use weir_core::clock::unix_now;

use super::TokenError;
use crate::access::{Access, Identity};

pub(super) const ISSUER: &str = "https://gitlab.example";
const HEADER: &str = r#"{"alg":"ES256","kid":"one"}"#;

/// Access rules that trust one issuer, and that issuer's signing key.
struct Scene {
    access: Access,
    key: EncodingKey,
    /// The public key, as a JSON Web Key.
    public: Value,
}

pub(in crate::access) fn ecdsa_key() -> (EncodingKey, Value) {
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let key = EncodingKey::from_ec_der(&pair.serialize_der());
    let public = public(&key, Algorithm::ES256);
    (key, public)
}

fn rsa_key() -> (EncodingKey, Value) {
    let pair = KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap();
    let key = EncodingKey::from_rsa_pem(pair.serialize_pem().as_bytes()).unwrap();
    let public = public(&key, Algorithm::RS256);
    (key, public)
}

fn ed25519_key() -> (EncodingKey, Value) {
    let pair = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    let x = BASE64.encode(pair.public_key_raw());
    let public = json!({"kty": "OKP", "crv": "Ed25519", "x": x});
    (EncodingKey::from_ed_der(&pair.serialize_der()), public)
}

fn public(key: &EncodingKey, algorithm: Algorithm) -> Value {
    serde_json::to_value(Jwk::from_encoding_key(key, algorithm).unwrap()).unwrap()
}

impl Scene {
    fn new((key, mut public): (EncodingKey, Value)) -> Self {
        public["kid"] = "one".into();
        let keys = json!({"keys": [public, {"kty": "new", "kid": "two"}]});
        let access = Access::parse(&rules(&keys)).unwrap();
        Self {
            access,
            key,
            public,
        }
    }

    fn identify(&self, token: &str) -> Result<String, TokenError> {
        self.access.token_name(token)
    }
}

fn rules(keys: &Value) -> String {
    format!(
        "[[jwt]]\nname = 'gitlab'\nissuer = '{ISSUER}'\naudience = 'weir'\nkeys = '''{keys}'''\n"
    )
}

/// Returns the claims of a valid token with `changes` applied. A null value removes a claim.
pub(in crate::access) fn claims(changes: Value) -> String {
    let now = unix_now();
    let mut claims = json!({"iss": ISSUER, "aud": "weir", "sub": "infra/os:main", "exp": now + 60});
    for (name, value) in changes.as_object().unwrap() {
        claims[name] = value.clone();
    }
    claims
        .as_object_mut()
        .unwrap()
        .retain(|_, value| !value.is_null());
    claims.to_string()
}

fn message(header: &str, claims: &str) -> String {
    format!("{}.{}", BASE64.encode(header), BASE64.encode(claims))
}

pub(in crate::access) fn token(
    header: &str,
    claims: &str,
    key: &EncodingKey,
    algorithm: Algorithm,
) -> String {
    let message = message(header, claims);
    let signature = sign(message.as_bytes(), key, algorithm).unwrap();
    format!("{message}.{signature}")
}

#[test]
fn a_job_is_known_by_the_subject_of_its_token() {
    for (key, algorithm) in [
        (ecdsa_key(), Algorithm::ES256),
        (ed25519_key(), Algorithm::EdDSA),
        (rsa_key(), Algorithm::RS256),
    ] {
        let scene = Scene::new(key);
        let now = unix_now();
        for (header, changes) in [
            (json!({"kid": "one"}), json!({})),
            (json!({}), json!({"aud": ["other", "weir"]})),
            // Clocks can be skewed, and a token can expire in transit.
            (
                json!({"typ": "JWT"}),
                json!({"exp": now - 30, "nbf": now + 30}),
            ),
        ] {
            let mut header = header;
            header["alg"] = serde_json::to_value(algorithm).unwrap();
            let token = token(&header.to_string(), &claims(changes), &scene.key, algorithm);
            let name = scene.identify(&token);
            assert_eq!(name.unwrap(), "gitlab:infra/os:main", "{header}");
        }
    }
}

#[test]
fn any_subject_is_accepted_and_long_ones_are_kept_shortened() {
    let scene = Scene::new(ecdsa_key());
    let shown = |subject: &str| {
        let token = token(
            HEADER,
            &claims(json!({"sub": subject})),
            &scene.key,
            Algorithm::ES256,
        );
        let name = scene.identify(&token).unwrap();
        assert_eq!(name, format!("gitlab:{subject}"));
        Identity::Token(name.as_str().into()).to_string()
    };
    for subject in [
        "environment:Release builds",
        "ref:fix-größe",
        &"s".repeat(256),
    ] {
        assert_eq!(shown(subject), format!("token:gitlab:{subject}"));
    }
    let long = ["a", "b"].map(|end| shown(&format!("x{}{end}", "ö".repeat(2_000))));
    assert_ne!(long[0], long[1]);
    assert!(
        long[0].starts_with("token:gitlab:xöö") && long[0].len() <= 326,
        "{long:?}"
    );
}

#[test]
fn forged_and_odd_tokens_are_refused() {
    let scene = Scene::new(ecdsa_key());
    let mut tokens = unsigned();
    tokens.extend(signed_by_others(&scene));
    tokens.extend(changed_on_the_way(&scene));
    tokens.extend(with_odd_claims(&scene));
    for token in &tokens {
        assert!(scene.identify(token).is_err(), "{token}");
    }
    assert!(tokens.len() >= 60, "{}", tokens.len());
}

/// Returns tokens that declare that they need no signature, or that have none.
fn unsigned() -> Vec<String> {
    let mut tokens = Vec::new();
    for algorithm in ["none", "None", "NONE", "nOnE", "", "HS256", "ES256", "XX"] {
        let message = message(&json!({"alg": algorithm}).to_string(), &claims(json!({})));
        tokens.extend([format!("{message}."), message]);
    }
    // Some verifiers accepted an all-zero signature for any message (CVE-2022-21449).
    let zeros = BASE64.encode([0; 64]);
    tokens.push(format!("{}.{zeros}", message(HEADER, &claims(json!({})))));
    tokens
}

/// Returns tokens that are signed with a key other than the issuer's.
fn signed_by_others(scene: &Scene) -> Vec<String> {
    let mut tokens = Vec::new();
    let claims = claims(json!({}));
    // Signed with the issuer's public key used as an HMAC secret.
    let point = ["x", "y"].map(|part| BASE64.decode(scene.public[part].as_str().unwrap()).unwrap());
    let raw = [&[4][..], &point[0], &point[1]].concat();
    for secret in [scene.public.to_string().into_bytes(), point.concat(), raw] {
        let secret = EncodingKey::from_secret(&secret).unwrap();
        for algorithm in [Algorithm::HS256, Algorithm::HS384, Algorithm::HS512] {
            let header = json!({"alg": algorithm, "kid": "one"}).to_string();
            tokens.push(token(&header, &claims, &secret, algorithm));
        }
    }
    // Signed with the forger's own key, which the token refers to in every possible way.
    let (own, public) = ecdsa_key();
    for more in [
        json!({}),
        json!({"kid": "one"}),
        json!({"kid": "two"}),
        json!({"kid": "../../../../dev/null"}),
        json!({"kid": "' OR 1=1 --"}),
        json!({"jwk": public}),
        json!({"jku": "https://evil.example/keys"}),
        json!({"x5u": "https://evil.example/keys"}),
        json!({"x5c": ["MIIB"]}),
    ] {
        let mut header = more;
        header["alg"] = "ES256".into();
        tokens.push(token(&header.to_string(), &claims, &own, Algorithm::ES256));
    }
    tokens
}

/// Returns valid tokens that were tampered with after signing.
fn changed_on_the_way(scene: &Scene) -> Vec<String> {
    let good = token(HEADER, &claims(json!({})), &scene.key, Algorithm::ES256);
    assert!(scene.identify(&good).is_ok());
    let parts: Vec<&str> = good.split('.').collect();
    let [header, body, signature] = parts[..] else {
        panic!("{good}");
    };
    let other = BASE64.encode(claims(json!({"sub": "infra/secret:main"})));
    let mut tokens = vec![
        format!("{header}.{other}.{signature}"),
        format!("{header}.{body}.{}", &signature[2..]),
        format!("{header}.{body}.{signature}AA"),
        format!("{header}.{body}.{signature}=="),
        format!("{header}.{body}.{signature}."),
        format!("{header}..{signature}"),
        format!(".{body}.{signature}"),
        format!("{header}.{header}.{body}.{body}.{signature}"),
        format!("{header} .{body}.{signature}"),
        "..".into(),
        String::new(),
    ];
    // Signed by the issuer, but with a header that must be rejected.
    for header in [
        r#"{"alg":"ES384"}"#,
        r#"{"alg":"RS256"}"#,
        r#"{"alg":"PS256"}"#,
        r#"{"alg":"EdDSA"}"#,
        r#"{"alg":"ES256","crit":["x"],"x":1}"#,
        r#"{"alg":"ES256","kid":1}"#,
        r#"{"kid":"one"}"#,
        "ES256",
    ] {
        let claims = claims(json!({}));
        tokens.push(token(header, &claims, &scene.key, Algorithm::ES256));
    }
    tokens
}

/// Returns correctly signed tokens with the wrong audience, validity period or subject.
fn with_odd_claims(scene: &Scene) -> Vec<String> {
    let now = unix_now();
    let odd = [
        json!({"iss": null}),
        json!({"iss": 1}),
        json!({"iss": "https://gitlab.example/"}),
        json!({"iss": "https://GITLAB.example"}),
        json!({"iss": "https://gitlab.example.evil.example"}),
        json!({"aud": null}),
        json!({"aud": "other"}),
        json!({"aud": "weir "}),
        json!({"aud": []}),
        json!({"aud": {"weir": true}}),
        json!({"exp": null}),
        json!({"exp": now - 90}),
        json!({"exp": 0}),
        json!({"exp": -1}),
        json!({"exp": "soon"}),
        json!({"exp": [now + 60]}),
        json!({"nbf": now + 90}),
        json!({"nbf": "now"}),
        json!({"sub": null}),
        json!({"sub": ""}),
        json!({"sub": 7}),
        json!({"sub": ["infra/os:main"]}),
        json!({"sub": "infra/os:main\n"}),
        json!({"sub": "infra/os\u{9b}"}),
        json!({"sub": "s".repeat(4097)}),
    ];
    let odd = odd.map(|changes| token(HEADER, &claims(changes), &scene.key, Algorithm::ES256));
    let mut tokens = odd.to_vec();
    for body in ["", "[]", "null", "{"] {
        tokens.push(token(HEADER, body, &scene.key, Algorithm::ES256));
    }
    tokens
}

#[test]
fn a_refusal_says_what_is_wrong_with_a_token() {
    let scene = Scene::new(ecdsa_key());
    for (changes, reason) in [
        (json!({"exp": 1}), "Expired"),
        (json!({"nbf": unix_now() + 600}), "not valid yet"),
        (json!({"aud": "other"}), "another audience"),
        (json!({"iss": "other"}), "another issuer"),
        (json!({"sub": null}), "is missing one of the claims"),
    ] {
        let token = token(HEADER, &claims(changes), &scene.key, Algorithm::ES256);
        let rejection = format!("{:?}", scene.identify(&token).unwrap_err());
        assert!(rejection.contains(reason), "{rejection}");
    }
}

#[test]
fn clocks_may_differ_by_as_much_as_the_rules_say() {
    let scene = Scene::new(ecdsa_key());
    let ended = claims(json!({"exp": unix_now() - 30}));
    let ended = token(HEADER, &ended, &scene.key, Algorithm::ES256);
    assert!(scene.identify(&ended).is_ok());
    let rules = rules(&json!({"keys": [scene.public]}));
    let strict = Access::parse(&format!("{rules}leeway_seconds = 0\n")).unwrap();
    assert!(strict.token_name(&ended).is_err());
}

#[test]
fn keys_that_cannot_verify_anything_are_refused() {
    let secret = json!({"kty": "oct", "k": "c2VjcmV0"});
    for keys in [json!({"keys": []}), json!({"keys": [secret]}), json!([])] {
        let error = Access::parse(&rules(&keys)).unwrap_err().to_string();
        assert!(error.starts_with("jwt \"gitlab\": keys "), "{error}");
    }
}
