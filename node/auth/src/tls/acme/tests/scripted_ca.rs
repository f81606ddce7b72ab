//! An ACME CA that fails on demand. It verifies no signatures and connects to no node.

use std::{collections::HashMap, ops::Range, sync::Arc};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use parking_lot::Mutex;
use rcgen::{CertificateSigningRequestParams, Issuer, KeyPair};
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};
use weir_core::{clock::unix_now, types::units::display::time_text};

use crate::tls::{acme::DAY, authority};

#[derive(Default)]
pub(super) struct ScriptedCa {
    pub(super) url: String,
    pub(super) now: u64,
    /// A resource whose response is replaced by this status and body. A request that gets a
    /// status of 500 or more still takes effect.
    pub(super) fault: Option<(&'static str, u16, Value)>,
    pub(super) retry_after: u64,
    /// A name whose challenge fails.
    pub(super) unreachable: &'static str,
    /// A name that must not be in an order.
    pub(super) forbidden: &'static str,
    /// The suggested renewal window. Without one, the CA does not offer ARI.
    pub(super) window: Option<Range<u64>>,
    pub(super) rejects_replacements: bool,
    pub(super) orders: Vec<Value>,
    /// The issued certificates, keyed by the index of their order.
    pub(super) issued: HashMap<usize, String>,
    requests: Vec<String>,
}

pub(super) fn problem(kind: &str, detail: &str) -> Value {
    json!({"type": format!("urn:ietf:params:acme:error:{kind}"), "detail": detail})
}

impl ScriptedCa {
    pub(super) async fn start() -> Arc<Mutex<Self>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ca = Arc::new(Mutex::new(Self {
            url: format!("http://{}", listener.local_addr().unwrap()),
            now: unix_now(),
            ..Self::default()
        }));
        let shared = Arc::clone(&ca);
        weir_core::task::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                // A test may cancel a request at any point.
                let _ = serve(&shared, socket).await;
            }
        });
        ca
    }

    /// Returns the number of requests for a resource so far.
    pub(super) fn count(&self, resource: &str) -> usize {
        self.requests
            .iter()
            .filter(|request| *request == resource)
            .count()
    }

    fn respond(&mut self, path: &str, payload: Value) -> String {
        let (resource, id) = path.split_once('/').unwrap_or((path, ""));
        self.requests.push(resource.into());
        let (status, body) = match self.fault.clone().filter(|fault| fault.0 == resource) {
            Some((_, status, body)) => {
                if status >= 500 {
                    self.execute(resource, id, payload);
                }
                (status, body)
            }
            None => self.execute(resource, id, payload),
        };
        let body = body.as_str().map_or_else(|| body.to_string(), Into::into);
        let location = match resource {
            "newOrder" => format!("order/{}", self.orders.len().saturating_sub(1)),
            _ => "account".into(),
        };
        format!(
            "HTTP/1.1 {status} -\r\nReplay-Nonce: 1\r\nConnection: close\r\nRetry-After: {}\r\n\
             Location: {}/{location}\r\nContent-Length: {}\r\n\r\n{body}",
            self.retry_after,
            self.url,
            body.len()
        )
    }

    fn execute(&mut self, resource: &str, id: &str, payload: Value) -> (u16, Value) {
        let index = id.parse().unwrap_or_default();
        let body = match resource {
            "" => {
                let names = ["newNonce", "newAccount", "newOrder", "revokeCert"].into_iter();
                let names = names.chain(self.window.as_ref().map(|_| "renewalInfo"));
                names
                    .map(|name| (name, format!("{}/{name}", self.url)))
                    .collect()
            }
            "newOrder" if names(&payload).contains(&self.forbidden) => {
                let detail = format!("cannot issue for {:?}", self.forbidden);
                return (400, problem("rejectedIdentifier", &detail));
            }
            "newOrder" if self.rejects_replacements && payload["replaces"].is_string() => {
                return (409, problem("alreadyReplaced", ""));
            }
            "newOrder" => {
                self.orders.push(payload);
                self.order(self.orders.len() - 1)
            }
            "order" => self.order(index),
            "authorization" => json!({
                "identifier": {"type": "dns", "value": self.unreachable},
                "status": "invalid",
                "challenges": [{
                    "type": "tls-alpn-01", "url": "", "status": "invalid",
                    "error": problem("unauthorized", "wrong server"),
                }],
            }),
            "finalize" => {
                self.issued
                    .insert(index, self.sign(decode(&payload["csr"])));
                self.order(index)
            }
            "certificate" => json!(self.issued[&index]),
            "renewalInfo" => {
                let Range { start, end } = self.window.clone().unwrap();
                json!({"suggestedWindow": {"start": time_text(start), "end": time_text(end)}})
            }
            _ => json!(""),
        };
        (200, body)
    }

    fn order(&self, index: usize) -> Value {
        let url = |resource| format!("{}/{resource}/{index}", self.url);
        let status = if self.issued.contains_key(&index) {
            "valid"
        } else if names(&self.orders[index]).contains(&self.unreachable) {
            "invalid"
        } else {
            "ready"
        };
        json!({
            "status": status,
            "replaces": self.orders[index]["replaces"],
            "authorizations": [url("authorization")],
            "finalize": url("finalize"),
            "certificate": url("certificate"),
        })
    }

    fn sign(&self, request: Vec<u8>) -> String {
        let mut request = CertificateSigningRequestParams::from_der(&request.into()).unwrap();
        let time = |second: u64| OffsetDateTime::from_unix_timestamp(second.cast_signed()).unwrap();
        request.params.not_before = time(self.now);
        request.params.not_after = time(self.now + 90 * DAY);
        request.params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(authority::ca("test"), KeyPair::generate().unwrap());
        request.signed_by(&issuer).unwrap().pem()
    }
}

fn names(order: &Value) -> Vec<&str> {
    let identifiers = order["identifiers"].as_array().unwrap().iter();
    identifiers
        .filter_map(|value| value["value"].as_str())
        .collect()
}

fn decode(text: &Value) -> Vec<u8> {
    BASE64_URL_SAFE_NO_PAD
        .decode(text.as_str().unwrap_or_default())
        .unwrap()
}

async fn serve(ca: &Mutex<ScriptedCa>, socket: TcpStream) -> anyhow::Result<()> {
    let mut socket = BufReader::new(socket);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        anyhow::ensure!(socket.read_line(&mut head).await? > 0);
    }
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap_or("0").parse()?];
    socket.read_exact(&mut body).await?;
    let parse = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap_or_default();
    let payload = parse(&decode(&parse(&body)["payload"]));
    let response = ca
        .lock()
        .respond(&head.split(' ').nth(1).unwrap()[1..], payload);
    Ok(socket.write_all(response.as_bytes()).await?)
}
