//! A node's link to a server of an upstream: a connection behind a circuit breaker.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use http::HeaderValue;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Code, Status, transport::Channel};
use weir_cache::sources::Miss;
use weir_core::{
    Keyspace,
    task::{spawn, spawn_blocking},
};
use weir_metadata::upstreams::Upstream;
use weir_net::retry::Backoff;
use weir_reapi::client::Client;

use super::{
    breaker::Breaker,
    credentials::Credentials,
    failure::{Failure, Kind},
    instance::RemoteInstance,
    rejections::UnknownInstances,
    transport::{self, Transport},
};

/// The age at which the token and the certificate are read from their files again.
const CREDENTIALS_AGE: Duration = Duration::from_secs(1);

/// The idle time after which a connection is replaced, because a NAT gateway may have dropped it
/// silently.
const IDLE_TIME: Duration = Duration::from_secs(120);

/// The stall timeout as a multiple of the lookup timeout. A failed lookup is only a miss, whereas a
/// failed read can fail a build.
const STALL_FACTOR: u32 = 5;

/// Maximum delay between two attempts of a request.
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// The interval between the probes of a server that does not respond.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout and retry policy of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryPolicy {
    /// The request is limited by the lookup timeout. Retries stop after two thirds of it, so that
    /// the last attempt has time, and a cluster that mirrors this one gets its miss before it gives
    /// up.
    Lookup,
    /// The request may run as long as it makes progress, and is retried like a lookup.
    Download,
    /// The request may run as long as it makes progress, and is retried for the length of the stall
    /// timeout.
    Blob,
}

pub(super) struct Link {
    this: Weak<Self>,
    upstream: String,
    pub(super) url: String,
    config: Arc<Upstream>,
    // A blocking mutex, never held across an await.
    breaker: Mutex<Breaker>,
    // An async mutex, held while the credentials are read, so that one call reads them for all.
    session: tokio::sync::Mutex<Option<Session>>,
    /// `true` after a timeout, since the connection may be dead without being closed.
    must_reconnect: AtomicBool,
    /// The reason why the last call could not use the credentials. The blocking mutex is held only
    /// to copy the value.
    credential_fault: Mutex<Option<String>>,
    /// Whether the server is a Weir cluster, and when that was queried. The blocking mutex is held
    /// only to copy the value.
    pub(super) is_weir: Mutex<Option<(bool, Instant)>>,
    unknown_instances: UnknownInstances,
}

struct Session {
    channel: Channel,
    credentials: Arc<Credentials>,
    read_at: Instant,
    /// `true` while the credential files are unusable, for example while they are being replaced.
    is_outdated: bool,
}

impl Link {
    pub(super) fn new(upstream: &str, url: &str, config: &Upstream) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            upstream: upstream.into(),
            url: url.into(),
            config: Arc::new(config.clone()),
            breaker: Mutex::default(),
            session: tokio::sync::Mutex::default(),
            must_reconnect: AtomicBool::new(false),
            is_weir: Mutex::default(),
            unknown_instances: UnknownInstances::default(),
            credential_fault: Mutex::default(),
        })
    }

    pub(super) fn lookup_timeout(&self) -> Duration {
        Duration::from_millis(self.config.timeout_ms.into())
    }

    /// Returns the problem that an operator has to fix: the cause of an open breaker, or unusable
    /// credentials.
    pub(super) fn fault(&self) -> Option<String> {
        self.rejection()
            .or_else(|| self.credential_fault.lock().clone())
    }

    /// Returns the cause of an open breaker, or `None` if the breaker is closed.
    pub(super) fn rejection(&self) -> Option<String> {
        self.breaker.lock().cause().map(str::to_owned)
    }

    /// Makes a request unless the breaker is open, and records the outcome in the breaker.
    /// Interrupted attempts are retried while the outage is short.
    pub(super) async fn guard<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        policy: RetryPolicy,
        attempt: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let start = Instant::now();
        let limit = self.lookup_timeout();
        if let Some(cause) = self.rejection() {
            return Err(Failure::new(Kind::Unsent, cause));
        }
        let is_limited = policy == RetryPolicy::Lookup;
        let mut request = Admitted {
            link: self,
            overdue_at: is_limited.then(|| start + limit / 2),
            result: None,
        };
        let retry_for = match policy {
            RetryPolicy::Blob => limit * STALL_FACTOR,
            _ => limit * 2 / 3,
        };
        let attempts = self.retry(retry_for, attempt);
        let result = if is_limited {
            within(start, limit, attempts).await
        } else {
            attempts.await
        };
        request.result = Some(result.as_ref().map(drop).map_err(Failure::clone));
        result
    }

    /// Retries interrupted attempts until `retry_for` after the outage began. All requests share
    /// that period, so a long outage delays only the first ones.
    async fn retry<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        retry_for: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let mut backoff = Backoff::up_to(MAX_PAUSE);
        let mut since = None;
        loop {
            let failure = match attempt().await {
                Err(failure) if failure.kind == Kind::Interrupted => failure,
                result => return result,
            };
            let now = Instant::now();
            let outage_began = self.breaker.lock().note_interruption(now);
            let next = now + backoff.next_pause();
            if next >= *since.get_or_insert(outage_began) + retry_for {
                return Err(failure);
            }
            sleep_until(next).await;
        }
    }

    /// Makes one attempt of a call to an instance, or to the default instance if the server rejects
    /// that name.
    pub(super) async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        remote: &RemoteInstance,
        space: Keyspace,
        send: impl Fn(Client) -> F,
    ) -> Result<T, Failure> {
        let name = &remote.instance;
        let Some(default) = &remote.default_instance else {
            return self.call_in(name, remote, space, &send).await;
        };
        if !self.unknown_instances.contains(name) {
            match self.call_in(name, remote, space, &send).await {
                Err(failure) if failure.kind == Kind::UnknownInstance => {}
                result => return result,
            }
            self.unknown_instances.insert(name.clone());
        }
        let result = self.call_in(default, remote, space, &send).await;
        // A copy may stem from the named instance, about which this response proves nothing.
        result.map_err(|failure| Failure {
            miss: Some(Miss::Unconfirmed),
            ..failure
        })
    }

    async fn call_in<T, F: Future<Output = Result<T, Status>>>(
        &self,
        instance: &str,
        remote: &RemoteInstance,
        space: Keyspace,
        send: impl FnOnce(Client) -> F,
    ) -> Result<T, Failure> {
        let mut transport = self.transport(&remote.via).await.map_err(|error| {
            let failure = Failure::new(Kind::Unsent, format!("{error:#}"));
            self.set_credential_fault(Some(&failure));
            failure
        })?;
        transport.response_timeout = remote.response_timeout;
        let credentials = Arc::clone(&transport.credentials);
        let mut client = Client::new(transport, instance).without_retries();
        client.function = Some(space.function);
        let sent = send(client).await;
        let code = sent.as_ref().err().map(Status::code);
        let is_token_rejected =
            code == Some(Code::Unauthenticated) && self.config.token_file.is_some();
        let result = sent.map_err(|status| {
            let message = credentials.redact(status.message());
            if is_token_rejected {
                Failure::new(Kind::Denied, format!("the token is rejected: {message}"))
            } else {
                Status::with_metadata(status.code(), message, status.metadata().clone()).into()
            }
        });
        if !result.as_ref().is_err_and(Failure::is_outage) {
            self.set_credential_fault(result.as_ref().err().filter(|_| is_token_rejected));
        }
        result
    }

    /// Records the outcome of a request in the breaker.
    pub(super) fn record(&self, result: Result<(), &Failure>) {
        match result {
            Err(failure) if failure.is_outage() => {
                self.must_reconnect
                    .fetch_or(failure.kind == Kind::Timeout, Relaxed);
                self.update(|breaker| breaker.note_failure(&failure.cause));
            }
            Err(failure) if failure.kind == Kind::Unsent => {}
            _ => self.update(Breaker::note_response),
        }
    }

    /// Asks for the server's capabilities, and closes the breaker unless the outage continues.
    async fn probe(&self) {
        let instance = self
            .config
            .upstream_instance
            .as_ref()
            .unwrap_or(&self.config.instance);
        let call = async {
            // The call is never forwarded, so it needs no route.
            let transport = self.transport(&HeaderValue::from_static("")).await;
            let transport =
                transport.map_err(|error| Failure::new(Kind::Unsent, error.to_string()))?;
            Ok(Client::new(transport, instance)
                .without_retries()
                .capabilities()
                .await?)
        };
        match within(Instant::now(), self.lookup_timeout(), call).await {
            Err(failure) if failure.is_no_response() => self.must_reconnect.store(true, Relaxed),
            _ => self.update(Breaker::note_probe_response),
        }
    }

    fn set_credential_fault(&self, failure: Option<&Failure>) {
        let cause = failure.map(|failure| failure.cause.clone());
        let previous = std::mem::replace(&mut *self.credential_fault.lock(), cause);
        if let (None, Some(Failure { cause, .. })) = (previous, failure) {
            let upstream = &self.upstream;
            let url = &self.url;
            tracing::warn!(upstream, url, cause, "an upstream is failing");
        }
    }

    /// Applies `change` to the breaker, and logs if that opens or closes it.
    fn update(&self, change: impl FnOnce(&mut Breaker)) {
        let upstream = &self.upstream;
        let url = &self.url;
        let mut breaker = self.breaker.lock();
        let was_open = breaker.cause().is_some();
        change(&mut breaker);
        match (was_open, breaker.cause()) {
            (false, Some(cause)) => {
                tracing::warn!(upstream, url, cause, "an upstream is failing");
                // A request also ends here when the runtime shuts down.
                if tokio::runtime::Handle::try_current().is_ok() {
                    spawn(probe_while_open(self.this.clone(), breaker.pause()));
                }
            }
            (true, None) => tracing::info!(upstream, url, "an upstream has recovered"),
            _ => {}
        }
    }

    async fn transport(&self, via: &HeaderValue) -> anyhow::Result<Transport> {
        let mut slot = self.session.lock().await;
        let must_reconnect = self.must_reconnect.swap(false, Relaxed);
        slot.take_if(|session| must_reconnect || session.read_at.elapsed() >= IDLE_TIME);
        let session = match &mut *slot {
            Some(session) => session,
            none => none.insert(self.open(self.read_credentials().await?)?),
        };
        if session.read_at.elapsed() >= CREDENTIALS_AGE {
            self.refresh(session).await?;
        }
        Ok(Transport {
            channel: session.channel.clone(),
            credentials: Arc::clone(&session.credentials),
            via: via.clone(),
            stall_timeout: self.lookup_timeout() * STALL_FACTOR,
            response_timeout: None,
        })
    }

    /// Reads the credentials again. A new certificate needs a new connection; running calls finish
    /// on the old one.
    async fn refresh(&self, session: &mut Session) -> anyhow::Result<()> {
        match self.read_credentials().await {
            Ok(new) if new.chain() != session.credentials.chain() => *session = self.open(new)?,
            Ok(new) => (session.credentials, session.is_outdated) = (new, false),
            Err(_) if session.is_outdated => {}
            Err(error) => {
                let upstream = &self.upstream;
                let error = format!("{error:#}");
                tracing::warn!(upstream, error, "keeping the previous credentials");
                session.is_outdated = true;
            }
        }
        session.read_at = Instant::now();
        Ok(())
    }

    async fn read_credentials(&self) -> anyhow::Result<Arc<Credentials>> {
        let config = Arc::clone(&self.config);
        let credentials = spawn_blocking(move || Credentials::read(&config)).await??;
        Ok(Arc::new(credentials))
    }

    fn open(&self, credentials: Arc<Credentials>) -> anyhow::Result<Session> {
        let address = self.url.parse()?;
        let ca = self.config.ca.clone();
        Ok(Session {
            channel: transport::channel(address, ca, Arc::clone(&credentials))?,
            credentials,
            read_at: Instant::now(),
            is_outdated: false,
        })
    }
}

/// Probes a server until it responds, or its upstream is removed or changed.
async fn probe_while_open(link: Weak<Link>, first_pause: Duration) {
    tokio::time::sleep(first_pause).await;
    while let Some(link) = link.upgrade().filter(|link| link.rejection().is_some()) {
        link.probe().await;
        if link.rejection().is_none() {
            return;
        }
        drop(link);
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Runs `work`, and fails with a timeout if it has not finished within `limit` after `start`.
pub(super) async fn within<T>(
    start: Instant,
    limit: Duration,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let silence = |_| Failure::new(Kind::Timeout, format!("no response within {limit:?}"));
    timeout_at(start + limit, work).await.map_err(silence)?
}

/// A request that the breaker has admitted. It reports its outcome on drop, so that a cancellation
/// is reported too.
struct Admitted<'a> {
    link: &'a Link,
    /// The time after which a cancellation counts as a timeout. A cluster that mirrors this one
    /// gives up just before this one would, and the breaker must still open.
    overdue_at: Option<Instant>,
    result: Option<Result<(), Failure>>,
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        let result = self.result.take().unwrap_or_else(|| {
            let is_overdue = self.overdue_at.is_some_and(|at| Instant::now() >= at);
            let kind = if is_overdue {
                Kind::Timeout
            } else {
                Kind::Unsent
            };
            Err(Failure::new(kind, "no response before the client gave up"))
        });
        self.link.record(result.as_ref().copied());
    }
}
