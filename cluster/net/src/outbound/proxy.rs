//! HTTP proxies: which connections use one, and the CONNECT request that opens a tunnel.

use std::{fmt, io, net::IpAddr, path::Path};

use anyhow::{anyhow, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use http::StatusCode;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use weir_core::text_file;

use super::USER_AGENT;
use crate::{
    address, dial,
    outbound::config::{ProxyChoice, ProxyException, ProxyUrl},
};

/// The conventional proxy environment variables, each list in order of precedence.
const TLS_VARIABLES: [&str; 4] = ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"];
const PLAIN_VARIABLES: [&str; 4] = ["http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"];
const EXCEPTION_VARIABLES: [&str; 2] = ["no_proxy", "NO_PROXY"];

/// Maximum size of the status line and headers in a proxy's response.
const MAX_HEAD_BYTES: usize = 16 << 10;

/// Maximum combined length of the proxy user name and password.
const MAX_CREDENTIAL_BYTES: usize = 4 << 10;

/// An HTTP proxy that supports CONNECT.
#[derive(Clone)]
pub struct Proxy(ProxyUrl);

/// The proxies for servers with and without TLS, and the servers that need none.
#[derive(Default)]
pub(super) struct ProxyRules {
    tls: Option<Proxy>,
    plain: Option<Proxy>,
    exceptions: Vec<ProxyException>,
}

impl ProxyRules {
    /// Builds the rules from a proxy setting and its exceptions. `variable` looks up environment
    /// variables, and is called only if `choice` is `environment`.
    pub(super) fn new(
        choice: &str,
        exceptions: &[String],
        variable: impl Fn(&str) -> Option<String>,
    ) -> anyhow::Result<Self> {
        let exceptions = ProxyException::parse_all(exceptions).collect::<Result<Vec<_>, _>>();
        let mut exceptions = exceptions.map_err(anyhow::Error::msg)?;
        let first_set =
            |names: &[&'static str]| names.iter().find_map(|name| Some((*name, variable(name)?)));
        let (tls, plain) = match ProxyChoice::parse(choice).map_err(anyhow::Error::msg)? {
            ProxyChoice::Direct => (None, None),
            ProxyChoice::Url(url) => (Some(url.clone()), Some(url)),
            ProxyChoice::Environment => {
                // Other programs read this variable too, so ignore entries in formats that Weir
                // does not support.
                let listed = Vec::from_iter(first_set(&EXCEPTION_VARIABLES).map(|(_, list)| list));
                exceptions.extend(ProxyException::parse_all(&listed).flatten());
                let parse = |(name, url): (&str, String)| {
                    ProxyUrl::parse(&url).map_err(|cause| anyhow!("{name}: {cause}"))
                };
                let url = |names| first_set(names).map(parse).transpose();
                (url(&TLS_VARIABLES)?, url(&PLAIN_VARIABLES)?)
            }
        };
        Ok(Self {
            tls: tls.map(Proxy),
            plain: plain.map(Proxy),
            exceptions,
        })
    }

    /// Reads the proxy credentials from a file that contains `USER:PASSWORD`.
    pub(super) fn read_credentials(&mut self, file: &Path) -> anyhow::Result<()> {
        let text = text_file::read(file)?;
        let line = text.trim();
        ensure!(
            line.contains(':') && !line.contains('\n') && line.len() <= MAX_CREDENTIAL_BYTES,
            "expected one line with USER:PASSWORD, of at most {MAX_CREDENTIAL_BYTES} bytes"
        );
        for Proxy(url) in self.tls.iter_mut().chain(&mut self.plain) {
            url.credentials = Some(line.into());
        }
        Ok(())
    }

    pub(super) fn select(&self, host: &str, port: u16, is_tls: bool) -> Option<&Proxy> {
        let proxy = if is_tls { &self.tls } else { &self.plain }.as_ref()?;
        let host = host.trim_matches(['[', ']', '.']).to_ascii_lowercase();
        let is_excepted = self
            .exceptions
            .iter()
            .any(|exception| exception.covers(&host, port));
        (!is_excepted && !is_local(&host)).then_some(proxy)
    }
}

/// Returns `true` for hosts that would mean a different machine to the proxy: loopback addresses,
/// and link-local addresses, where cloud providers run their credential services.
fn is_local(host: &str) -> bool {
    match host.parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(IpAddr::V4(address)) => {
            address.is_loopback() || address.is_link_local() || address.is_unspecified()
        }
        Ok(IpAddr::V6(address)) => {
            address.is_loopback() || address.is_unicast_link_local() || address.is_unspecified()
        }
        Err(_) => host == "localhost" || host.ends_with(".localhost"),
    }
}

impl Proxy {
    /// Opens a tunnel to a host name, or to an IP address without brackets. The caller must apply a
    /// timeout.
    pub async fn tunnel(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let target = address::authority(host, port);
        let explain = |error| {
            io::Error::other(format!(
                "the proxy {self} did not open a tunnel to {target}: {error}"
            ))
        };
        self.request_tunnel(&target).await.map_err(explain)
    }

    async fn request_tunnel(&self, target: &str) -> io::Result<TcpStream> {
        let mut request =
            format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: {USER_AGENT}\r\n");
        if let Some(credentials) = &self.0.credentials {
            let encoded = BASE64_STANDARD.encode(credentials);
            request += &format!("Proxy-Authorization: Basic {encoded}\r\n");
        }
        let mut stream = dial::tcp(&dial::resolve(&self.0.address).await?).await?;
        stream.write_all((request + "\r\n").as_bytes()).await?;
        let status = read_status(&mut stream).await?;
        let advice = match status {
            _ if status.is_success() => return Ok(stream),
            StatusCode::PROXY_AUTHENTICATION_REQUIRED => "; check its user name and password",
            StatusCode::FORBIDDEN => "; it has to allow CONNECT to this host and port",
            _ => "",
        };
        Err(io::Error::other(format!(
            "it responded with {status}{advice}"
        )))
    }
}

/// Reads the response's status line and headers without reading past them, because an HTTP/2 server
/// sends its first bytes immediately.
async fn read_status(stream: &mut TcpStream) -> io::Result<StatusCode> {
    let not_http = || io::Error::other("its response is not HTTP");
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        head.push(stream.read_u8().await?);
        if head[0] != b'H' || head.len() > MAX_HEAD_BYTES {
            return Err(not_http());
        }
    }
    let code = head.split(u8::is_ascii_whitespace).nth(1);
    StatusCode::from_bytes(code.unwrap_or_default()).map_err(|_| not_http())
}

/// Formats the proxy's address without its credentials.
impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.address)
    }
}
