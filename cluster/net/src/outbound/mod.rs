//! Connections to servers outside the cluster: upstreams, buckets, download origins and OIDC
//! issuers. CLI commands also use this module to reach nodes.
//!
//! ```text
//!   connect ─┬─ direct: resolve, race the addresses ─┬─ TLS
//!            └─ proxy:  CONNECT ─────────────────────┘
//! ```
//!
//! The proxy and the additional CAs are process-wide, like the environment variables that they
//! replace. Nodes call each other through `weir_replication::peer`, which never uses a proxy.

mod config;
pub mod http;
mod proxy;
mod self_signed;
#[cfg(test)]
mod tests;
mod tls;

use std::{
    env, io,
    net::SocketAddr,
    sync::{Arc, LazyLock},
    time::Duration,
};

use anyhow::Context;
use arc_swap::ArcSwap;
use rustls::pki_types::CertificateDer;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};

use self::proxy::ProxyRules;
pub use self::{config::OutboundConfig, proxy::Proxy, tls::TlsClient};
use crate::{dial, pem::read_cas};

pub const USER_AGENT: &str = concat!("weir/", env!("CARGO_PKG_VERSION"));

/// Environment variables that CLI commands use instead of `outbound.proxy` and `outbound.no_proxy`.
/// Commands ignore those keys, because inside a node's container they would route calls to other
/// nodes through the proxy.
pub const PROXY_VARIABLE: &str = "WEIR_PROXY";
pub const NO_PROXY_VARIABLE: &str = "WEIR_NO_PROXY";

/// Combined timeout for name lookup, proxy tunnel, TCP connection and TLS handshake. An
/// unresponsive name server uses up half of it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

static CURRENT: LazyLock<ArcSwap<Outbound>> = LazyLock::new(ArcSwap::default);

/// A connection, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// The server to connect to.
#[derive(Clone, Copy)]
pub struct Destination<'a> {
    /// A host name or IP address. An IPv6 address may be in brackets.
    pub host: &'a str,
    pub port: u16,
    pub tls: Option<&'a TlsClient>,
}

/// The process-wide settings for outbound connections. By default, connections are direct and trust
/// the system's CAs.
#[derive(Default)]
pub struct Outbound {
    proxies: ProxyRules,
    proxy_resolves_downloads: bool,
    /// CAs that are trusted in addition to the system's.
    cas: Vec<CertificateDer<'static>>,
}

impl Outbound {
    /// Builds a node's settings from its configuration. Blocks while reading the files that it
    /// names.
    pub fn of_node(config: &OutboundConfig) -> anyhow::Result<Self> {
        let choice = config.proxy.as_deref().unwrap_or_default();
        let proxies = ProxyRules::new(choice, &config.no_proxy, variable);
        let mut proxies = proxies.context("outbound.proxy")?;
        if let Some(file) = &config.proxy_credentials {
            let read = proxies.read_credentials(file);
            read.with_context(|| format!("outbound.proxy_credentials: {}", file.display()))?;
        }
        let cas = config.ca.as_deref().map(read_cas).transpose();
        Ok(Self {
            proxies,
            proxy_resolves_downloads: config.proxy_resolves_downloads,
            cas: cas.context("outbound.ca")?.unwrap_or_default(),
        })
    }

    /// Builds the settings of a CLI command from environment variables.
    pub fn of_command() -> anyhow::Result<Self> {
        let choice = variable(PROXY_VARIABLE).unwrap_or_default();
        let exceptions = Vec::from_iter(variable(NO_PROXY_VARIABLE));
        let proxies = ProxyRules::new(&choice, &exceptions, variable);
        Ok(Self {
            proxies: proxies.context(PROXY_VARIABLE)?,
            ..Self::default()
        })
    }

    /// Installs these settings for the whole process.
    pub fn install(self) {
        CURRENT.store(Arc::new(self));
    }

    pub fn current() -> Arc<Self> {
        CURRENT.load_full()
    }

    /// Returns the proxy to use for a server, or `None` for a direct connection.
    pub fn proxy_for(&self, host: &str, port: u16, is_tls: bool) -> Option<&Proxy> {
        self.proxies.select(host, port, is_tls)
    }

    /// Returns `true` if downloads from this server leave name resolution to the proxy.
    pub fn proxy_resolves_download(&self, host: &str, port: u16, is_tls: bool) -> bool {
        self.proxy_resolves_downloads && self.proxy_for(host, port, is_tls).is_some()
    }

    /// Connects to any address of a server. A proxy resolves the name itself.
    pub async fn connect(&self, to: Destination<'_>) -> io::Result<Box<dyn Socket>> {
        within_timeout(async {
            match self.proxy_to(to) {
                Some(proxy) => {
                    to.secure(proxy.tunnel(to.bare_host(), to.port).await?)
                        .await
                }
                None => {
                    let addresses = dial::resolve((to.bare_host(), to.port)).await?;
                    self.race(to, &addresses).await
                }
            }
        })
        .await
    }

    /// Connects to a server at one of `addresses`, which must not be empty. No other address is
    /// used, even through a proxy.
    async fn connect_at(
        &self,
        to: Destination<'_>,
        addresses: &[SocketAddr],
    ) -> io::Result<Box<dyn Socket>> {
        within_timeout(self.race(to, addresses)).await
    }

    async fn race(
        &self,
        to: Destination<'_>,
        addresses: &[SocketAddr],
    ) -> io::Result<Box<dyn Socket>> {
        let attempt = |address: SocketAddr| async move {
            let host = &address.ip().to_string();
            let port = address.port();
            // A `no_proxy` entry may match either the server's name or its address.
            let proxy = self
                .proxy_to(to)
                .and(self.proxy_to(Destination { host, ..to }));
            let stream = match proxy {
                Some(proxy) => proxy.tunnel(host, port).await?,
                None => dial::tcp(&[address]).await?,
            };
            to.secure(stream).await
        };
        dial::race(addresses, attempt).await
    }

    fn proxy_to(&self, to: Destination<'_>) -> Option<&Proxy> {
        self.proxy_for(to.host, to.port, to.tls.is_some())
    }
}

impl<'a> Destination<'a> {
    fn bare_host(self) -> &'a str {
        self.host.trim_matches(['[', ']'])
    }

    async fn secure(self, stream: TcpStream) -> io::Result<Box<dyn Socket>> {
        Ok(match self.tls {
            Some(tls) => Box::new(tls.handshake(self.bare_host(), stream).await?),
            None => Box::new(stream),
        })
    }
}

/// Returns the value of an environment variable, or `None` if it is unset or blank.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.trim().is_empty())
}

async fn within_timeout<T>(connecting: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "connecting timed out");
    timeout(CONNECT_TIMEOUT, connecting)
        .await
        .map_err(timed_out)?
}
