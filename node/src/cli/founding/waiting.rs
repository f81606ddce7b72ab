//! Waiting of `weir serve` for what its node needs to start: its addresses, its volume, or a cluster
//! that admits it.
//!
//! The process does not exit, because `docker exec` needs a running container. It opens no client
//! port, so clients move on to the next address of the name. Its log and its admin port say what it
//! waits for.

use std::{io, net::TcpListener, sync::Arc, time::Duration};

use anyhow::bail;
use axum::{Router, response::IntoResponse};
use http::{HeaderMap, StatusCode, header::CONTENT_TYPE};
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tonic::Status;
use weir_auth::access::{Access, AccessSource};
use weir_core::types::printable::printable;
use weir_daemon::config::Config;
use weir_listener::listen::{Listener, PortSettings};

use crate::cli::shared::{runner, terminal::note};

/// Interval between two checks of this machine's addresses or data directory.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The reason why the node has not started yet. Clones share it.
#[derive(Clone)]
pub(crate) struct Waiting(Arc<Mutex<String>>);

impl Waiting {
    /// Runs `work` while the admin port responds with the reason that it last reported. Fails on
    /// SIGINT or SIGTERM, which the first process of a container ignores unless it handles them.
    pub(crate) fn during(
        config: &Config,
        work: impl AsyncFnOnce(&Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        runner::run(Box::pin(async {
            let mut interrupt = signal(SignalKind::interrupt())?;
            let mut terminate = signal(SignalKind::terminate())?;
            // A reload of the service must not end the process.
            let _hangup = signal(SignalKind::hangup())?;
            let waiting = Self(Arc::new(Mutex::new("this node is starting".into())));
            // If the port cannot be bound, the node reports that when it starts.
            let port = Listener::bind(PortSettings::admin(config.listen.admin)).await;
            let no_rules = AccessSource::fixed(Access::default());
            let server = port.map(|port| port.serve(waiting.routes(), no_rules));
            let outcome = tokio::select! {
                outcome = work(&waiting) => outcome,
                _ = interrupt.recv() => bail!("stopped before the node had started"),
                _ = terminate.recv() => bail!("stopped before the node had started"),
            };
            if let Ok(server) = server {
                server.stop().await;
            }
            outcome
        }))
    }

    /// Sets the reason, and logs it if it has changed. It must contain no secret, because readiness
    /// checks need no credentials.
    pub(crate) fn report(&self, reason: &str) {
        let reason = printable(reason);
        let mut current = self.0.lock();
        if *current != reason {
            note(&reason);
            *current = reason.into_owned();
        }
    }

    /// Returns a service that responds to every command and readiness check with the reason.
    fn routes(&self) -> Router {
        let waiting = self.clone();
        Router::new().fallback(async move |headers: HeaderMap| {
            let reason = waiting.0.lock().clone();
            match headers.get(CONTENT_TYPE) {
                Some(kind) if kind.as_bytes().starts_with(b"application/grpc") => {
                    Status::unavailable(reason).into_http()
                }
                _ => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n").into_response(),
            }
        })
    }
}

/// Waits until this machine has every address on which the node listens.
pub(crate) fn for_addresses(config: &Config) -> anyhow::Result<()> {
    if missing_address(config).is_none() {
        return Ok(());
    }
    Waiting::during(config, async |waiting| {
        while let Some(reason) = missing_address(config) {
            waiting.report(&reason);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    })
}

fn missing_address(config: &Config) -> Option<String> {
    config.listen.all().into_iter().find_map(|(key, address)| {
        let mut any_port = address;
        any_port.set_port(0);
        let error = TcpListener::bind(any_port).err()?;
        (error.kind() == io::ErrorKind::AddrNotAvailable).then(|| {
            let address = address.ip();
            format!("waiting for the address {address} of {key}, which this machine does not have")
        })
    })
}
