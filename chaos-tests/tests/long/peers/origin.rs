//! Two web servers that imitate the quirks of real origins, and downloads that exercise them. The
//! servers use TLS, because Bazel requires it for a file without a checksum.

use std::{
    collections::HashSet,
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::Result;
use base64::{Engine, prelude::BASE64_STANDARD};
use flate2::{Compression, write::GzEncoder};
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256, Sha512};
use tokio_rustls::rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

const OCTETS: &str = "application/octet-stream";

/// Delay of a slow response, which exceeds the lookup timeout of an upstream.
const SLOW: Duration = Duration::from_secs(4);

/// Downloads that Weir does not pass to an upstream, since their headers are not forwarded.
pub(super) const WITH_HEADERS: [&str; 3] = ["accept", "accept_after_redirect", "range"];

/// Downloads that fail on every route.
pub(super) const FAILING: [&str; 3] = ["gone", "private", "wrong"];

/// The two servers, which run until the process exits.
pub(super) struct Origins {
    pub(super) urls: [String; 2],
}

struct State {
    other: String,
    requested: Mutex<HashSet<String>>,
}

impl Origins {
    /// `identity` is a file with a certificate for 127.0.0.1, and its key.
    pub(super) fn start(identity: &Path) -> Result<Self> {
        let chain = CertificateDer::pem_file_iter(identity)?.collect::<Result<_, _>>()?;
        let tls = ServerConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::from_pem_file(identity)?)?;
        let listeners = [
            TcpListener::bind("127.0.0.1:0")?,
            TcpListener::bind("127.0.0.1:0")?,
        ];
        let url = |listener: &TcpListener| {
            listener
                .local_addr()
                .map(|address| format!("https://{address}"))
        };
        let urls = [url(&listeners[0])?, url(&listeners[1])?];
        let other = urls[1].clone();
        let requested = Mutex::default();
        let tls = Arc::new(tls);
        let state = Arc::new(State { other, requested });
        for listener in listeners {
            let tls = Arc::clone(&tls);
            let state = Arc::clone(&state);
            thread::spawn(move || {
                for socket in listener.incoming().flatten() {
                    let tls = Arc::clone(&tls);
                    let state = Arc::clone(&state);
                    thread::spawn(move || state.serve(tls, socket));
                }
            });
        }
        Ok(Self { urls })
    }

    /// Returns the arguments of each download. Every run has its own URLs.
    pub(super) fn downloads(&self, run: &str) -> Value {
        let url = |name: &str| format!("{}/{run}/{name}", self.urls[0]);
        let sha256 =
            |file: &[u8]| format!("sha256-{}", BASE64_STANDARD.encode(Sha256::digest(file)));
        let sha512 =
            |file: &[u8]| format!("sha512-{}", BASE64_STANDARD.encode(Sha512::digest(file)));
        let accept = json!({"Accept": [OCTETS]});
        json!({
            "plain": {"url": url("plain")},
            "sha256": {"url": url("sha256"), "integrity": sha256(&file("sha256"))},
            "sha512": {"url": url("sha512"), "integrity": sha512(&file("sha512"))},
            "mirrors": {"url": [url("gone"), url("second")], "integrity": sha256(&file("second"))},
            "slow": {"url": url("slow"), "integrity": sha256(&file("slow"))},
            "flaky": {"url": url("flaky")},
            "gone": {"url": url("gone")},
            "private": {"url": url("private")},
            "wrong": {"url": url("maintenance"), "integrity": sha512(&file("wanted"))},
            "coded": {"url": url("coded")},
            "coded_with_checksum": {"url": url("coded"), "integrity": sha256(&file("coded"))},
            "archive": {"url": url("coded.tar.gz"), "integrity": sha256(&gzip(&file("coded.tar.gz")))},
            "accept": {"url": url("asset"), "headers": accept},
            "accept_after_redirect": {"url": url("moved"), "headers": accept},
            "without_accept": {"url": url("asset")},
            "range": {"url": url("plain"), "headers": {"Range": ["bytes=0-9"]}},
        })
    }
}

impl State {
    fn serve(&self, tls: Arc<ServerConfig>, socket: TcpStream) -> Result<()> {
        let mut stream = BufReader::new(StreamOwned::new(ServerConnection::new(tls)?, socket));
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request)? > 0 {}
        let (head, body) = self.respond(&request.to_ascii_lowercase());
        let head = format!(
            "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        let stream = stream.get_mut();
        stream.write_all(&[head.as_bytes(), &body].concat())?;
        stream.conn.send_close_notify();
        Ok(stream.flush()?)
    }

    /// Returns the status line with any extra headers, and the body.
    fn respond(&self, request: &str) -> (String, Vec<u8>) {
        let path = request.split(' ').nth(1).unwrap_or_default();
        let name = path.rsplit('/').next().unwrap_or_default();
        let is_first = self.requested.lock().insert(path.into());
        let ok = "200 OK";
        let file = file(name);
        let (head, body) = match name {
            "gone" => ("404 Not Found", Vec::new()),
            "private" => ("401 Unauthorized", Vec::new()),
            "flaky" if is_first => ("503 Service Unavailable", Vec::new()),
            "moved" => (
                &*format!("302 Found\r\nlocation: {}/asset", self.other),
                Vec::new(),
            ),
            "asset" if !request.contains(OCTETS) => (ok, b"{}".to_vec()),
            "coded" | "coded.tar.gz" => ("200 OK\r\ncontent-encoding: gzip", gzip(&file)),
            "slow" => {
                thread::sleep(SLOW);
                (ok, file)
            }
            _ if request.contains("range: bytes=0-9") => {
                let head = "206 Partial Content\r\ncontent-range: bytes 0-9/*";
                (head, file[..10].to_vec())
            }
            _ => (ok, file),
        };
        (head.into(), body)
    }
}

fn file(name: &str) -> Vec<u8> {
    format!("the file {name}\n").repeat(500).into()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder
        .write_all(bytes)
        .expect("writing to a Vec cannot fail");
    encoder.finish().expect("writing to a Vec cannot fail")
}
