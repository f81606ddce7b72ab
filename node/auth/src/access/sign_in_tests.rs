//! Protects: a sign-in succeeds only with the provider's own response to this attempt, and only for
//! a person whom a rule names.

use std::{collections::HashMap, sync::Arc};

use jsonwebtoken::{Algorithm, EncodingKey};
use oauth2::url::Url;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};
use weir_metadata::client_tokens::Person;

use super::{
    Access, Attempt, Channel,
    jwt::tests::{claims, ecdsa_key, token},
    login::Login,
    sign_in::issue,
};

const ISSUER: &str = "https://id.example";
const METADATA: &str = "/.well-known/openid-configuration";

fn rules(issuer: &str, login_keys: &str, entries: &str) -> Access {
    let text = format!(
        "rule = [{entries}]\n[login]\nname = 'staff'\nissuer = '{issuer}'\nclient_id = 'weir'\n\
         url = 'https://cache.example/ui/'\n{login_keys}"
    );
    Access::parse(&text).unwrap()
}

fn login(access: &Access) -> &Login {
    access.login.as_ref().unwrap()
}

fn attempt(channel: Channel, secret: &str) -> Attempt {
    let secret = secret.into();
    Attempt { channel, secret }
}

/// An OpenID provider on loopback.
#[derive(Clone)]
struct Provider {
    url: String,
    key: EncodingKey,
    /// The response for each path.
    responses: Arc<Mutex<HashMap<&'static str, Value>>>,
    /// The head and the body of each request so far.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Provider {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (key, public) = ecdsa_key();
        let metadata = json!({
            "issuer": url, "authorization_endpoint": format!("{url}/authorize"),
            "token_endpoint": format!("{url}/token"), "jwks_uri": format!("{url}/keys"),
        });
        let responses = [(METADATA, metadata), ("/keys", json!({"keys": [public]}))];
        let provider = Self {
            url,
            key,
            responses: Arc::new(Mutex::new(responses.into())),
            requests: Arc::default(),
        };
        let server = provider.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                server.respond(BufReader::new(stream)).await;
            }
        });
        provider
    }

    /// Serves one request. Returns `None` if the client has given up.
    async fn respond(&self, mut stream: BufReader<TcpStream>) -> Option<()> {
        let mut request = String::new();
        while stream.read_line(&mut request).await.ok()? > 2 {}
        let length = |line: &str| line.strip_prefix("content-length: ")?.parse().ok();
        let mut body = (&mut stream).take(request.lines().find_map(length).unwrap_or(0));
        body.read_to_string(&mut request).await.ok()?;
        let body = self.responses.lock()[request.split(' ').nth(1)?].to_string();
        self.requests.lock().push(request);
        let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close";
        let response = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes()).await.ok()
    }

    /// Redeems a code, for which the provider sends a valid ID token with `changes` applied.
    async fn redeem(&self, access: &Access, changes: Value) -> anyhow::Result<Person> {
        let attempt = attempt(Channel::Browser, "secret");
        let mut payload = json!({"iss": self.url, "sub": "7", "nonce": attempt.derive("nonce")});
        let changes = changes.as_object().unwrap().clone();
        payload.as_object_mut().unwrap().extend(changes);
        let header = r#"{"alg":"ES256"}"#;
        let id_token = token(header, &claims(payload), &self.key, Algorithm::ES256);
        let response = json!({"access_token": "a", "token_type": "bearer", "id_token": id_token});
        self.responses.lock().insert("/token", response);
        login(access).redeem(&attempt, "code").await
    }

    fn requests_for(&self, path: &str) -> Vec<String> {
        let mut requests = self.requests.lock().clone();
        requests.retain(|request| request.split(' ').nth(1) == Some(path));
        requests
    }
}

#[test]
fn a_response_is_accepted_only_for_its_own_attempt_and_issuer() {
    let access = rules(ISSUER, "", "");
    let own = attempt(Channel::Browser, "own");
    let state = own.state();
    let other = attempt(Channel::Browser, "other").state();
    let code = |query: &str| match own.authorization_code(query, login(&access)) {
        Ok(code) => code,
        Err(error) => error.to_string(),
    };
    let valid = format!("state={state}&code=42&x=");
    let padded = |len: usize| valid.clone() + &"x".repeat(len - valid.len());
    for (query, expected) in [
        (format!("{valid}&iss={ISSUER}"), "42"),
        (padded(16 << 10), "42"),
        (padded((16 << 10) + 1), "the response exceeds 16 KiB"),
        (
            format!("{valid}&iss=https://other.example"),
            "the response is from another issuer",
        ),
        (
            format!("{valid}&error=access_denied+<B>"),
            "the provider reports access_denied",
        ),
        (format!("state={state}"), "the provider has sent no code"),
    ] {
        assert_eq!(code(&query), expected);
    }
    assert!(code(&format!("state={other}&code=42")).contains("another attempt"));
    assert!(code("code=42").contains("another attempt"));
}

#[test]
fn only_an_attempt_from_a_terminal_gets_a_code_to_paste() {
    let query = |attempt: &Attempt| format!("state={}&code=42", attempt.state());
    let browser = attempt(Channel::Browser, "secret");
    assert_eq!(Attempt::code_for_terminal(&query(&browser)).unwrap(), None);
    let terminal = attempt(Channel::Terminal, "secret");
    let access = rules(ISSUER, "", "");
    let pasted = Attempt::code_for_terminal(&query(&terminal)).unwrap();
    let code = terminal.authorization_code(&pasted.unwrap(), login(&access));
    assert_eq!(code.unwrap(), "42");
}

#[tokio::test]
async fn the_link_to_the_provider_binds_the_attempt_and_reveals_no_secret() {
    let provider = Provider::start().await;
    let access = rules(&provider.url, "scopes = ['groups', 'openid']", "");
    assert_eq!(access.login(), Some(("staff", "https://cache.example")));
    let attempt = attempt(Channel::Browser, "secret");
    let link = login(&access).authorization_url(&attempt).await.unwrap();
    let fields: HashMap<_, _> = Url::parse(&link)
        .unwrap()
        .query_pairs()
        .into_owned()
        .collect();
    assert_eq!(fields["state"], attempt.state());
    assert_eq!(fields["nonce"], attempt.derive("nonce"));
    assert_eq!(fields["scope"], "openid groups");
    assert_eq!(fields["redirect_uri"], "https://cache.example/ui/callback");
    assert!(!link.contains(&attempt.derive("verifier")), "{link}");
}

#[tokio::test]
async fn an_id_token_must_be_for_this_cluster_and_this_attempt() {
    let provider = Provider::start().await;
    let access = rules(&provider.url, "", "");
    for changes in [json!({}), json!({"aud": ["weir", "x"], "azp": "weir"})] {
        let person = provider.redeem(&access, changes).await.unwrap();
        assert_eq!((&*person.issuer, &*person.subject), (&*provider.url, "7"));
    }
    for (changes, cause) in [
        (json!({"nonce": "other"}), "wrong nonce"),
        (json!({"nonce": null}), "wrong nonce"),
        (json!({"azp": "x"}), "another client"),
        (json!({"aud": ["weir", "x"]}), "another client"),
        (json!({"aud": "x"}), "another audience"),
        (json!({"iss": ISSUER}), "another issuer"),
        (json!({"exp": 1}), "has expired"),
    ] {
        let error = provider.redeem(&access, changes).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{cause}: {error}");
    }
    assert_eq!(provider.requests_for(METADATA).len(), 1);
}

#[tokio::test]
async fn the_client_secret_is_sent_in_a_way_that_the_provider_supports() {
    let provider = Provider::start().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secret");
    let keys = format!("client_secret_file = {path:?}");
    let [plain, access] = ["", &keys].map(|keys| rules(&provider.url, keys, ""));
    let warning = access.try_new_login(&plain).await.unwrap();
    assert!(
        warning.contains("cannot use client_secret_file"),
        "{warning}"
    );
    assert_eq!(access.try_new_login(&access).await, None);

    std::fs::write(path, "word\n").unwrap();
    assert_eq!(access.try_new_login(&plain).await, None);
    for (method, sent) in [
        ("client_secret_basic", "authorization: Basic d2Vpcjp3b3Jk"),
        ("client_secret_post", "client_secret=word"),
    ] {
        provider.responses.lock().get_mut(METADATA).unwrap()["token_endpoint_auth_methods_supported"] =
            json!([method]);
        let access = rules(&provider.url, &keys, "");
        provider.redeem(&access, json!({})).await.unwrap();
        let request = provider.requests_for("/token").pop().unwrap();
        assert!(request.contains(sent), "{request}");
    }
}

#[test]
fn a_person_signs_in_only_if_a_rule_for_people_grants_them_something() {
    let sign_in = |entries: &str| {
        let access = rules(ISSUER, "lifetime = '1h'", entries);
        let payload = json!({"sub": "7", "groups": ["a"], "team": "t"});
        let person = login(&access).person(payload.as_object().unwrap().clone());
        issue(&access, login(&access), person.unwrap(), 100)
            .map(|(signed_in, ..)| signed_in.expires_at)
            .map_err(|error| error.to_string())
    };
    let denied = "no access rule lets person:staff:7 sign in";
    assert_eq!(
        sign_in("{ who = 'person:staff:*', may = 'pull' }"),
        Ok(3_700)
    );
    for entries in [
        "{ who = 'anyone', may = 'push' }",
        "{ who = ['anyone', 'person:staff:8'], may = 'push' }",
        "{ who = 'person:staff:*', may = 'nothing' }",
    ] {
        assert_eq!(sign_in(entries), Err(denied.into()), "{entries}");
    }
    assert_eq!(
        sign_in("{ who = 'person:staff:*', claims = { groups = 'b', team = 't' }, may = 'pull' }"),
        Err(format!(r#"{denied}, who has groups = ["a"], team = ["t"]"#))
    );
}
