//! A node's link to the index or the storage of an upstream: a connection behind a circuit breaker.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use http::HeaderValue;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, transport::Channel};
use weir_core::{Digest, Keyspace, task::spawn_blocking};
use weir_reapi::client::Client;
use weir_state::upstreams::Upstream;

use super::{
    breaker::{Admission, Breaker, Outcome},
    credentials::Credentials,
    failure::{Failure, Kind},
    instance::RemoteInstance,
    transport::{self, Transport},
};

/// Age at which the token and the certificate are read again.
const CREDENTIALS_AGE: Duration = Duration::from_secs(1);

/// Idle time after which a connection is replaced: a NAT gateway may have dropped it silently.
const IDLE_TIME: Duration = Duration::from_secs(120);

/// The stall timeout, in lookup timeouts. A failed lookup is only a miss, whereas a failed read can
/// fail a build.
const STALL_FACTOR: u32 = 5;

pub(super) struct Link {
    upstream: String,
    pub(super) url: String,
    config: Arc<Upstream>,
    // A blocking mutex: never held across an await.
    breaker: Mutex<Breaker>,
    // Held while the credentials are read, so that one call reads them for all.
    session: tokio::sync::Mutex<Option<Session>>,
    /// `true` after a timeout, since the connection may be dead without being closed.
    must_reconnect: AtomicBool,
}

struct Session {
    channel: Channel,
    credentials: Arc<Credentials>,
    read_at: Instant,
    /// `true` while the files are unusable, as in the middle of their replacement.
    is_outdated: bool,
}

impl Link {
    pub(super) fn new(upstream: &str, url: &str, config: &Upstream) -> Self {
        Self {
            upstream: upstream.into(),
            url: url.into(),
            config: Arc::new(config.clone()),
            breaker: Mutex::default(),
            session: tokio::sync::Mutex::default(),
            must_reconnect: AtomicBool::new(false),
        }
    }

    pub(super) fn lookup_timeout(&self) -> Duration {
        Duration::from_millis(self.config.timeout_ms.into())
    }

    /// The failure that keeps the breaker open; none if it is closed.
    pub(super) fn outage(&self) -> Option<String> {
        self.breaker.lock().cause().map(str::to_owned)
    }

    /// The same, but none if a probe is due.
    pub(super) fn rejection(&self) -> Option<String> {
        let breaker = self.breaker.lock();
        breaker.rejection(Instant::now()).map(str::to_owned)
    }

    /// Runs `work` unless the breaker is open, and records its outcome there.
    pub(super) async fn guard<T>(
        &self,
        limit: Option<Duration>,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let start = Instant::now();
        let admission = self.breaker.lock().admit(start);
        let mut attempt = Attempt {
            link: self,
            admission: admission.map_err(|cause| Failure::new(Kind::Unusable, cause))?,
            overdue_at: limit.map(|limit| start + limit / 2),
            result: None,
        };
        let result = match limit {
            Some(limit) => timeout(limit, work).await.unwrap_or_else(|_| {
                let cause = format!("no response within {limit:?}");
                Err(Failure::new(Kind::Timeout, cause))
            }),
            None => work.await,
        };
        attempt.result = Some(result.as_ref().map(drop).map_err(Failure::clone));
        result
    }

    /// Makes a call to an instance. Retries leave half of the lookup timeout for the attempts.
    pub(super) async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        remote: &RemoteInstance,
        space: Keyspace,
        send: impl FnOnce(Client) -> F,
    ) -> Result<T, Failure> {
        let transport = self.transport(&remote.via).await;
        let transport =
            transport.map_err(|error| Failure::new(Kind::Unusable, format!("{error:#}")))?;
        let credentials = Arc::clone(&transport.credentials);
        let mut client = Client::new(transport, &remote.instance);
        client.function = Some(space.function);
        client.retries = client.retries.within(self.lookup_timeout() / 2);
        let sent = send(client).await;
        sent.map_err(|status| self.failure(&status, &credentials))
    }

    pub(super) fn record_bad_blob(&self, blob: Digest, cause: &str) {
        self.update(|breaker| breaker.record_bad_blob(blob, cause, Instant::now()));
    }

    fn failure(&self, status: &Status, credentials: &Credentials) -> Failure {
        let message = credentials.redact(status.message());
        match status.code() {
            // Unlike a missing permission, a rejected token concerns all instances.
            Code::Unauthenticated if self.config.token_file.is_some() => {
                Failure::new(Kind::Unusable, format!("the token is rejected: {message}"))
            }
            code => Status::new(code, message).into(),
        }
    }

    /// Changes the breaker, and logs if that opens or closes it.
    fn update(&self, change: impl FnOnce(&mut Breaker)) {
        let (upstream, url) = (&self.upstream, &self.url);
        let mut breaker = self.breaker.lock();
        let was_open = breaker.cause().is_some();
        change(&mut breaker);
        match (was_open, breaker.cause()) {
            (false, Some(cause)) => tracing::warn!(upstream, url, cause, "an upstream is failing"),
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
                let (upstream, error) = (&self.upstream, format!("{error:#}"));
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
        let (address, ca) = (self.url.parse()?, self.config.ca.clone());
        Ok(Session {
            channel: transport::channel(address, ca, Arc::clone(&credentials))?,
            credentials,
            read_at: Instant::now(),
            is_outdated: false,
        })
    }
}

/// An admitted request. It reports to the breaker when dropped, so a cancelled probe does too.
struct Attempt<'a> {
    link: &'a Link,
    admission: Admission,
    /// The time from which a cancellation counts as a timeout. A cluster that mirrors this one
    /// gives up just before this one would, and the breaker has to open all the same.
    overdue_at: Option<Instant>,
    result: Option<Result<(), Failure>>,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        if self.result.is_none() && self.overdue_at.is_some_and(|overdue| now >= overdue) {
            let failure = Failure::new(Kind::Timeout, "no response before the client gave up");
            self.result = Some(Err(failure));
        }
        let outcome = match &self.result {
            None => Outcome::Cancelled,
            Some(Err(failure)) if failure.is_outage() => {
                let is_timeout = failure.kind == Kind::Timeout;
                self.link.must_reconnect.fetch_or(is_timeout, Relaxed);
                Outcome::Failure(&failure.cause)
            }
            Some(_) => Outcome::Success,
        };
        let record = |breaker: &mut Breaker| breaker.record(self.admission, outcome, now);
        self.link.update(record);
    }
}
