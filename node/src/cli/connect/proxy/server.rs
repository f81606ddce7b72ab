//! The cache behind a proxy, reached as all commands reach a node.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use http::HeaderValue;
use parking_lot::Mutex;
use weir_proxy::{Opened, Server};

use crate::cli::{
    CredentialArgs,
    shared::connection::{ClientArgs, Target, address::Address},
};

/// The age at which the token is read from its file again.
const TOKEN_AGE: Duration = Duration::from_millis(50);

pub(super) struct Cache {
    url: Address,
    client: ClientArgs,
    /// The options that apply to this cache.
    credentials: CredentialArgs,
    /// The last target whose files were usable. They may not be while they are being replaced. The
    /// blocking mutexes are held to read a small file at most.
    target: Mutex<Target>,
    token: Mutex<(Option<HeaderValue>, Instant)>,
}

impl Cache {
    /// Checks the address and the credentials, without contacting the cache.
    pub(super) fn new(url: Address, client: ClientArgs) -> anyhow::Result<Self> {
        let target = client.target(&url)?;
        Ok(Self {
            token: Mutex::new((target.token.as_deref().and_then(bearer), Instant::now())),
            credentials: target.credentials.clone(),
            target: Mutex::new(target),
            url,
            client,
        })
    }

    /// Returns the cache's port, if the cache is on this machine's loopback address.
    pub(super) fn local_port(&self) -> Option<u16> {
        let endpoint = self.target().endpoint;
        endpoint.is_loopback().then_some(endpoint.port)
    }

    fn target(&self) -> Target {
        self.target.lock().clone()
    }
}

#[async_trait]
impl Server for Cache {
    async fn resolve(&self) -> anyhow::Result<Vec<SocketAddr>> {
        // Each new choice of a node uses the current certificates.
        if let Ok(current) = self.client.target(&self.url) {
            *self.target.lock() = current;
        }
        Ok(self.target().resolve().await?)
    }

    async fn connect(&self, node: Option<SocketAddr>) -> anyhow::Result<Opened> {
        let target = self.target();
        let target = node.map_or_else(|| target.clone(), |node| target.at(node));
        let (socket, origin) = target.stream().await?;
        let socket = Box::new(socket);
        Ok(Opened { socket, origin })
    }

    fn token(&self) -> Option<HeaderValue> {
        let (token, read_at) = &mut *self.token.lock();
        if read_at.elapsed() >= TOKEN_AGE {
            if let Ok(Some(current)) = self.credentials.token() {
                *token = bearer(&current);
            }
            *read_at = Instant::now();
        }
        token.clone()
    }
}

fn bearer(token: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::try_from(format!("Bearer {token}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}
