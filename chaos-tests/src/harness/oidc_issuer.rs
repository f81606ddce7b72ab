//! A mock OIDC issuer on loopback. It publishes its key, and issues tokens as a GitHub Actions
//! runner does. It also signs in any user, with claims that a real provider would not send. It
//! signs tokens with `openssl`.

use std::{
    collections::HashMap,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::PathBuf,
    process::Command,
    sync::{Arc, Weak},
    thread,
    time::SystemTime,
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::Trial;

/// The credential with which a job requests tokens.
const RUNNER_SECRET: &str = "secret-of-the-runner";

pub struct Issuer {
    url: String,
    pub state: Arc<Mutex<State>>,
}

pub struct State {
    dir: PathBuf,
    /// ID of the current key. A key is generated on first use.
    pub key: u32,
    /// `iss` and `sub` of tokens.
    name: String,
    pub subject: String,
    /// Lifetimes of the next tokens, in seconds. The last entry applies to all further tokens.
    pub lifetimes: Vec<i64>,
    pub is_down: bool,
    /// Claims that are added to the standard ones, or replace them.
    pub claims: Value,
    /// The nonce of the last sign-in.
    nonce: String,
}

impl Issuer {
    pub fn start(trial: &Trial, name: &str, subject: &str) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let url = format!("http://{}", listener.local_addr()?);
        let state = Arc::new(Mutex::new(State {
            dir: trial.dir().to_owned(),
            key: 1,
            name: name.into(),
            subject: subject.into(),
            lifetimes: vec![300],
            is_down: false,
            claims: json!({}),
            nonce: String::new(),
        }));
        state.lock().key_set()?;
        let weak = Arc::downgrade(&state);
        thread::spawn(move || serve(&listener, &weak));
        Ok(Self { url, state })
    }

    /// Starts an issuer whose name is its own URL, as signing in requires.
    pub fn start_provider(trial: &Trial) -> Result<Self> {
        let issuer = Self::start(trial, "", "1001")?;
        issuer.state.lock().name.clone_from(&issuer.url);
        Ok(issuer)
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns a token for the audience `weir` with these claims.
    pub fn job_token(&self, claims: Value) -> Result<String> {
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.claims, claims);
        let token = state.token("weir");
        state.claims = before;
        token
    }

    pub fn keys_url(&self) -> String {
        format!("{}/keys", self.url)
    }

    /// Returns the environment of a job with `id-token: write` that follows the documented recipe.
    pub fn job_variables(&self) -> [(&'static str, String); 3] {
        [
            (
                "ACTIONS_ID_TOKEN_REQUEST_URL",
                format!("{}/token?api-version=2.0", self.url),
            ),
            ("ACTIONS_ID_TOKEN_REQUEST_TOKEN", RUNNER_SECRET.into()),
            ("WEIR_GITHUB_AUDIENCE", "weir".into()),
        ]
    }
}

/// Stops the server thread.
impl Drop for Issuer {
    fn drop(&mut self) {
        self.state.lock().dir = PathBuf::new();
        drop(TcpStream::connect(self.url.trim_start_matches("http://")));
    }
}

fn serve(listener: &TcpListener, state: &Weak<Mutex<State>>) {
    for mut stream in listener.incoming().flatten() {
        let mut reader = BufReader::new(&stream);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let length = head
            .iter()
            .find_map(|text| text.strip_prefix("content-length: ")?.parse().ok());
        drop(reader.read_exact(&mut vec![0; length.unwrap_or(0)]));
        let Some(state) = state.upgrade().filter(|state| state.lock().dir.is_dir()) else {
            return;
        };
        let (status, body) = match state.lock().respond(&head) {
            Ok(body) => ("200 OK", body),
            Err(error) => ("503 Service Unavailable", error.to_string()),
        };
        let length = body.len();
        drop(write!(
            stream,
            "HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}"
        ));
    }
}

impl State {
    fn respond(&mut self, head: &[String]) -> Result<String> {
        ensure!(!self.is_down, "down");
        let target = head.first().and_then(|line| line.split(' ').nth(1));
        let target = target.context("no request")?;
        let url = &self.name;
        match target.split('?').next().unwrap_or_default() {
            "/keys" | "/oauth/discovery/keys" => return self.key_set(),
            "/authorize" => return self.authorize(target),
            "/redeem" => {
                let token = self.token("weir-login")?;
                let tokens =
                    json!({"access_token": "a", "token_type": "bearer", "id_token": token});
                return Ok(tokens.to_string());
            }
            "/.well-known/openid-configuration" => {
                let metadata = json!({
                    "issuer": url,
                    "authorization_endpoint": format!("{url}/authorize"),
                    "token_endpoint": format!("{url}/redeem"),
                    "jwks_uri": format!("{url}/keys"),
                });
                return Ok(metadata.to_string());
            }
            _ => {}
        }
        let audience = target.strip_prefix("/token?api-version=2.0&audience=");
        let authorization = format!("authorization: Bearer {RUNNER_SECRET}");
        ensure!(head.contains(&authorization), "not authorized");
        Ok(json!({"count": 1, "value": self.token(audience.context("no audience")?)?}).to_string())
    }

    /// Returns the address to which a provider would redirect the browser that opens `url`.
    pub fn authorize(&mut self, url: &str) -> Result<String> {
        let query = url.split_once('?').context("no query")?.1;
        let fields: HashMap<_, _> = url::form_urlencoded::parse(query.as_bytes()).collect();
        self.nonce = fields["nonce"].to_string();
        Ok(format!(
            "{}?code=1&state={}",
            fields["redirect_uri"], fields["state"]
        ))
    }

    fn key_set(&self) -> Result<String> {
        let modulus = "openssl rsa -in $KEY -noout -modulus | cut -d= -f2 | basenc -d --base16";
        let n = self.encoded(modulus, "")?;
        let id = self.key.to_string();
        let key =
            json!({"kty": "RSA", "alg": "RS256", "use": "sig", "kid": id, "e": "AQAB", "n": n});
        Ok(json!({"keys": [key]}).to_string())
    }

    pub fn token(&mut self, audience: &str) -> Result<String> {
        let lifetime = match self.lifetimes[..] {
            [last] => last,
            _ => self.lifetimes.remove(0),
        };
        let now = i64::try_from(SystemTime::UNIX_EPOCH.elapsed()?.as_secs())?;
        let header = json!({"alg": "RS256", "typ": "JWT", "kid": self.key.to_string()});
        let mut claims = json!({
            "iss": self.name, "aud": audience, "sub": self.subject, "iat": now, "exp": now + lifetime,
        });
        claims["nonce"] = self.nonce.clone().into();
        for (name, value) in self
            .claims
            .as_object()
            .context("the claims are not an object")?
        {
            claims[name] = value.clone();
        }
        let print = "printf %s \"$1\"";
        let header = self.encoded(print, &header.to_string())?;
        let message = format!("{header}.{}", self.encoded(print, &claims.to_string())?);
        let signature = self.encoded(
            &format!("{print} | openssl dgst -sha256 -sign $KEY"),
            &message,
        )?;
        Ok(format!("{message}.{signature}"))
    }

    /// Returns the output of a script in base64url. `$KEY` is the file of the current key.
    fn encoded(&self, script: &str, argument: &str) -> Result<String> {
        let script = format!(
            "[ -e $KEY ] || openssl genrsa -out $KEY 2048; {script} | basenc -w0 --base64url | tr -d ="
        );
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", &script, "sh", argument])
            .current_dir(&self.dir);
        let output = shell
            .env("KEY", format!("issuer-{}.key", self.key))
            .output()?;
        ensure!(!output.stdout.is_empty(), "{script}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}
