//! Protects: a node picks up an issuer's new keys, the last valid key set survives outages and
//! restarts, and callers cannot make a node flood the issuer with requests.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use jsonwebtoken::Algorithm;
use parking_lot::Mutex;
use rustls::{ServerConfig, crypto::aws_lc_rs, pki_types::PrivateKeyDer};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional},
    net::{TcpListener, TcpStream},
    time::{advance, pause, resume, sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use weir_net::outbound::{Outbound, OutboundConfig};

use super::{
    fetched::{MIN_ON_DEMAND_INTERVAL, REFRESH_INTERVAL},
    missing_key,
    tests::{ISSUER, claims, ecdsa_key, token},
};
use crate::access::Access;

/// The timeout after which a test is considered to hang.
const LIMIT: Duration = Duration::from_secs(60);

/// An HTTPS server on loopback.
struct MockIssuer {
    /// Access rules that refer to this issuer.
    rules: String,
    address: SocketAddr,
    ca: String,
    /// The server's response (`None` to never respond), and the number of requests so far.
    state: Arc<Mutex<(Option<String>, usize)>>,
}

impl MockIssuer {
    async fn start() -> Self {
        let own =
            rcgen::generate_simple_self_signed(["127.0.0.1", "issuer.test"].map(String::from))
                .unwrap();
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key);
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let rules = format!(
            "[[jwt]]\nname = 'ci'\nissuer = '{ISSUER}'\naudience = 'weir'\n\
             keys_url = 'https://{}/keys'\nkeys_ca = '''{}'''\n",
            listener.local_addr().unwrap(),
            own.cert.pem()
        );
        let address = listener.local_addr().unwrap();
        let ca = own.cert.pem();
        let state = Arc::new(Mutex::new((None::<String>, 0)));
        let served = Arc::clone(&state);
        tokio::spawn(async move {
            let mut silent = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(stream) = acceptor.accept(stream).await else {
                    continue;
                };
                let mut stream = BufReader::new(stream);
                let mut head = String::new();
                while stream
                    .read_line(&mut head)
                    .await
                    .is_ok_and(|bytes| bytes > 2)
                {}
                served.lock().1 += 1;
                let response = served.lock().0.clone();
                match response {
                    Some(response) => {
                        drop(stream.write_all(response.as_bytes()).await);
                        drop(stream.shutdown().await);
                    }
                    None => silent.push(stream),
                }
            }
        });
        Self {
            rules,
            address,
            ca,
            state,
        }
    }

    fn respond(&self, status: &str, body: &str) {
        let length = body.len();
        let response = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}");
        self.state.lock().0 = Some(response);
    }

    /// Replaces the issuer's keys with one new key, and returns a token signed with it.
    fn rotate(&self, id: &str) -> String {
        let (key, mut public) = ecdsa_key();
        public["kid"] = id.into();
        self.respond("200 OK", &format!("\u{feff}{}", json!({"keys": [public]})));
        let header = json!({"alg": "ES256", "kid": id}).to_string();
        let claims = claims(json!({"exp": u32::MAX}));
        token(&header, &claims, &key, Algorithm::ES256)
    }

    fn access(&self) -> Access {
        Access::parse(&self.rules).unwrap()
    }

    fn requests(&self) -> usize {
        self.state.lock().1
    }
}

/// Verifies a token the way a request does, including the wait for a missing key.
async fn accepts(access: &Access, token: &str) -> bool {
    if let Some(key) = missing_key(&access.issuers, token) {
        key.await;
    }
    access.token_name(token).is_ok()
}

async fn skip(time: Duration) {
    pause();
    advance(time).await;
    resume();
}

async fn until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(LIMIT, wait).await.unwrap();
}

#[tokio::test]
async fn an_unknown_key_is_fetched_at_once_but_not_again_and_again() {
    let issuer = MockIssuer::start().await;
    let access = issuer.access();
    let first = issuer.rotate("first");
    let together = futures::future::join_all((0..20).map(|_| accepts(&access, &first)));
    assert_eq!((together.await, issuer.requests()), (vec![true; 20], 1));

    let second = issuer.rotate("second");
    for _ in 0..20 {
        assert!(!accepts(&access, &second).await);
    }
    assert_eq!(issuer.requests(), 1);
    skip(MIN_ON_DEMAND_INTERVAL).await;
    assert!(accepts(&access, &second).await);
    assert!(!accepts(&access, &first).await);

    let foreign = claims(json!({"iss": "https://other.example"}));
    let foreign = token(
        r#"{"alg":"ES256","kid":"x"}"#,
        &foreign,
        &ecdsa_key().0,
        Algorithm::ES256,
    );
    assert!(missing_key(&access.issuers, &foreign).is_none());
}

#[tokio::test]
async fn a_withdrawn_key_is_dropped_by_the_periodic_refresh() {
    let issuer = MockIssuer::start().await;
    let first = issuer.rotate("first");
    let mut access = issuer.access();
    access.follow_keys(None, None);
    until(|| access.token_name(&first).is_ok()).await;
    // The keys stay available when other parts of the rules change.
    let mut changed = issuer.access();
    changed.follow_keys(Some(&access), None);
    drop(access);
    assert!(changed.token_name(&first).is_ok());

    let second = issuer.rotate("second");
    skip(REFRESH_INTERVAL).await;
    until(|| changed.token_name(&second).is_ok()).await;
    assert!(changed.token_name(&first).is_err());
}

#[tokio::test]
async fn the_last_good_set_outlives_every_failure_and_a_restart() {
    let issuer = MockIssuer::start().await;
    let cache = tempfile::tempdir().unwrap();
    let start = || {
        let mut access = issuer.access();
        access.follow_keys(None, Some(&cache.path().join("keys")));
        access
    };
    let unknown = issuer.rotate("unknown");
    let good = issuer.rotate("good");
    let access = start();
    assert!(accepts(&access, &good).await);

    let many = json!({"keys": vec![ecdsa_key().1; 101]}).to_string();
    for (status, body, cause) in [
        ("503 Service Unavailable", "", "503"),
        (
            "302 Found\r\nlocation: /other",
            "",
            "use the URL that it leads to",
        ),
        ("200 OK", "<html>", "not a JSON Web Key Set"),
        ("200 OK", r#"{"keys":[]}"#, "no public key"),
        ("200 OK", r#"{"jwks_uri":"/keys"}"#, "OpenID configuration"),
        ("200 OK", &" ".repeat(300_000), "larger than 256 KiB"),
        ("200 OK", &many, "more than 100 keys"),
    ] {
        issuer.respond(status, body);
        let failures = access.try_new_key_urls(&Access::default()).await;
        assert!(failures.concat().contains(cause), "{failures:?}");
        let before = issuer.requests();
        skip(MIN_ON_DEMAND_INTERVAL).await;
        assert!(!accepts(&access, &unknown).await && issuer.requests() > before);
        assert!(accepts(&access, &good).await, "{cause}");
    }
    drop(access);
    assert!(accepts(&start(), &good).await);
}

#[tokio::test]
async fn an_issuer_that_is_silent_or_not_trusted_gives_no_keys() {
    let issuer = MockIssuer::start().await;
    let other = MockIssuer::start().await;
    let access = issuer.access();
    let none = Access::default();
    let give_up = async {
        until(|| issuer.requests() == 1).await;
        skip(Duration::from_secs(5)).await;
    };
    let (failures, ()) = tokio::join!(access.try_new_key_urls(&none), give_up);
    assert!(
        failures.concat().contains("within 5 seconds"),
        "{failures:?}"
    );

    let token = issuer.rotate("key");
    let (own, _) = issuer.rules.split_once("keys_ca").unwrap();
    let (_, ca) = other.rules.split_once("keys_ca").unwrap();
    let access = Access::parse(&format!("{own}keys_ca{ca}")).unwrap();
    assert!(!accepts(&access, &token).await);
    let failures = access.try_new_key_urls(&none).await;
    assert!(failures.concat().contains("certificate"), "{failures:?}");
}

#[test]
fn keys_come_from_one_source_that_nobody_can_change_on_the_way() {
    for (keys, fault) in [
        ("keys_url = 'https://ci.example/keys?v=1'", None),
        ("jwks_uri = ' HTTPS://ci.example:8443'", None),
        ("jwks_url = 'http://[::1]:1/keys'", None),
        ("keys_url = 'http://ci.example/keys'", Some("https://")),
        ("keys_url = 'ci.example/keys'", Some("https://")),
        ("keys_url = 'https://a:b@ci.example'", Some("password")),
        ("keys_url = 'https://ci.example:99999'", Some("port")),
        ("keys = 'https://ci.example/keys'", Some("write keys_url")),
        (
            "keys = '{}'\nkeys_url = 'https://ci.example'",
            Some("not both"),
        ),
        (
            "keys_url = 'https://ci.example'\nkeys_ca = '/etc/ca.pem'",
            Some("PEM text"),
        ),
        ("", Some("expected keys_url")),
    ] {
        let text = format!("[[jwt]]\nname = 'ci'\nissuer = 'i'\naudience = 'a'\n{keys}");
        match (Access::parse(&text), fault) {
            (Ok(_), None) => {}
            (Err(error), Some(fault)) => assert!(error.to_string().contains(fault), "{error}"),
            (parsed, _) => panic!("{keys}: {parsed:?}"),
        }
    }
}

/// The other tests use loopback and their own CA, so these settings of the process do not affect them.
#[tokio::test]
async fn keys_are_fetched_through_a_proxy_and_verified_with_the_outbound_ca() {
    let issuer = MockIssuer::start().await;
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut ca = tempfile::NamedTempFile::new().unwrap();
    std::io::Write::write_all(&mut ca, issuer.ca.as_bytes()).unwrap();
    let mut config = OutboundConfig::default();
    config.proxy = Some(proxy.local_addr().unwrap().to_string());
    let server = issuer.address;
    tokio::spawn(async move {
        while let Ok((client, _)) = proxy.accept().await {
            let mut client = BufReader::new(client);
            let mut head = String::new();
            while client.read_line(&mut head).await.unwrap() > 2 {}
            assert!(head.starts_with("CONNECT issuer.test:443 "), "{head}");
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            let mut server = TcpStream::connect(server).await.unwrap();
            drop(copy_bidirectional(&mut client, &mut server).await);
        }
    });
    let rules = format!(
        "[[jwt]]\nname = 'ci'\nissuer = '{ISSUER}'\naudience = 'weir'\n\
         keys_url = 'https://issuer.test/keys'\n"
    );
    let token = issuer.rotate("one");
    for file in [None, Some(ca.path().to_owned())] {
        config.ca = file;
        Outbound::of_node(&config).unwrap().install();
        let access = Access::parse(&rules).unwrap();
        assert_eq!(accepts(&access, &token).await, config.ca.is_some());
    }
}
