//! Certificates from an ACME CA, which the nodes obtain and renew together
//! (docs/adr/0040-acme-without-raft.md).
//!
//! One node orders. It gives the challenges to all members, since the CA may reach any, and then the
//! certificate. Keys pass only between members, over TLS, and rest only in the data directories:
//! they are not part of the agreed state, of which backups are made.

mod config;
mod exchange;
mod order;
mod record;
mod served;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use weir_core::{
    ClusterId, NodeId,
    background::{self, Task},
    task::spawn_blocking,
};
use weir_proto::cluster::AcmeChallenge;
use weir_state::consensus::{Consensus, cluster_now};

pub(super) use self::served::Served;
pub use self::{config::AcmeConfig, served::CHALLENGE_PROTOCOL};
use self::{
    exchange::Survey,
    order::Order,
    record::{Record, Scope},
};
use super::{NodeTls, Tls, authority};

/// The pause between two rounds, and what each member adds to it. A round calls nobody unless a
/// certificate is due.
const ROUND: Duration = Duration::from_millis(500);
const ROUND_PER_MEMBER: Duration = Duration::from_millis(50);

/// The interval of calls while a certificate is due and may not be ordered yet.
const IDLE_SURVEYS: Duration = Duration::from_secs(60);

/// The wait for each node whose turn comes earlier, and for silent members, which may be starting
/// and have a certificate.
const TURN: Duration = Duration::from_secs(5);

pub struct AcmeParts {
    pub config: AcmeConfig,
    pub cluster: ClusterId,
    pub me: NodeId,
    /// Keeps the account, the certificate and the time of the next attempt.
    pub file: PathBuf,
    pub client_tls: Option<Arc<Tls>>,
    pub peer_tls: Arc<NodeTls>,
    pub consensus: Arc<dyn Consensus>,
}

/// A node's part in ACME. Without domains of its own, it only responds to challenges for other members.
pub struct Acme {
    parts: AcmeParts,
    served: Arc<Served>,
    record: Mutex<Record>,
    is_ordering: AtomicBool,
}

impl Acme {
    /// Serves the saved certificate from now on, and renews it in the background.
    pub fn start(parts: AcmeParts) -> Arc<Self> {
        let served = parts.client_tls.as_ref().map(|tls| Arc::clone(&tls.acme));
        let acme = Arc::new(Self {
            served: served.unwrap_or_default(),
            record: Mutex::default(),
            is_ordering: AtomicBool::new(false),
            parts,
        });
        if acme.parts.config.is_enabled() {
            let domains = || acme.parts.config.domains.clone();
            acme.served.domains.get_or_init(domains);
            let saved = load(&acme.parts.file);
            acme.update(|record| record.clone_from(&saved));
            acme.enter_scope();
            background::spawn("acme", |task| Arc::clone(&acme).renew(saved, task));
        }
        acme
    }

    /// Why the certificate is missing or not renewed; empty if all is well, and none without domains.
    pub fn trouble(&self) -> Option<String> {
        let trouble = || self.record.lock().trouble(self.now());
        self.parts.config.is_enabled().then(trouble)
    }

    async fn renew(self: Arc<Self>, mut saved: Record, task: Task) {
        let mut surveyed: Option<Instant> = None;
        let mut waiting_since: Option<Instant> = None;
        loop {
            self.enter_scope();
            self.save(&mut saved).await;
            let state = self.parts.consensus.state().borrow().clone();
            let needs_survey = surveyed.is_none_or(|at| {
                let is_due = self.record.lock().is_due(self.now());
                self.may_order() || (is_due && at.elapsed() > IDLE_SURVEYS)
            });
            let mut delay = None;
            // A new node learns of the members that have a certificate before it learns of itself.
            if needs_survey && state.members.contains_key(&self.parts.me) {
                let survey = self.exchange(Vec::new()).await;
                surveyed = Some(Instant::now());
                delay = (self.may_order() && !survey.is_taken).then(|| self.delay(&survey));
            }
            waiting_since = delay.map(|_| waiting_since.unwrap_or_else(Instant::now));
            if (waiting_since.zip(delay)).is_some_and(|(since, delay)| since.elapsed() >= delay) {
                waiting_since = None;
                self.take_turn(&mut saved, &task).await;
            }
            sleep(ROUND + ROUND_PER_MEMBER * state.members.len() as u32).await;
        }
    }

    /// The time that this node leaves to others. The turn moves on with each failure, since one node
    /// may be unable to reach the CA.
    fn delay(&self, survey: &Survey) -> Duration {
        let nodes = survey.partners.len() + 1;
        let position = survey.partners.iter().filter(|id| **id < self.parts.me);
        let first = self.record.lock().attempts.failures as usize % nodes;
        let ahead = (position.count() + nodes - first) % nodes;
        TURN * (ahead as u32 + u32::from(survey.has_silent_members))
    }

    /// Of two nodes that raise the flag and then look at each other, at most one orders.
    async fn take_turn(&self, saved: &mut Record, task: &Task) {
        self.is_ordering.store(true, SeqCst);
        if !self.exchange(Vec::new()).await.is_taken && self.may_order() {
            self.update(|record| record.begin(self.now()));
            self.save(saved).await;
            let domains = self.parts.config.domains.join(", ");
            match task.run(self.order()).await {
                Ok(()) => tracing::info!(domains, "obtained a certificate"),
                Err(error) => tracing::warn!(domains, "cannot obtain a certificate: {error}"),
            }
            self.save(saved).await;
            self.exchange(Vec::new()).await;
        }
        self.is_ordering.store(false, SeqCst);
    }

    async fn order(&self) -> Result<(), String> {
        let account = self.record.lock().attempts.account.clone();
        let mut order = Order::new(&self.parts.config, account);
        let outcome = order.place(|challenges| self.publish(challenges)).await;
        self.update(|record| {
            record.attempts.account = order.account.take();
            match outcome.clone() {
                Ok(certificate) => record.succeed(self.now(), certificate),
                Err(error) => record.fail(self.now(), error, order.retry_after()),
            }
        });
        outcome.map(drop)
    }

    async fn publish(&self, challenges: Vec<AcmeChallenge>) {
        for challenge in &challenges {
            if let Err(error) = self.served.accept(challenge) {
                tracing::warn!("cannot respond to a challenge of the CA: {error:#}");
            }
        }
        self.exchange(challenges).await;
    }

    fn enter_scope(&self) {
        let mut domains = self.parts.config.domains.clone();
        domains.sort();
        let cluster_ca = self.parts.peer_tls.ca().oldest_id();
        let scope = Scope {
            directory: self.parts.config.directory.clone(),
            domains,
            cluster_ca: cluster_ca.map(|id| id.to_string()).unwrap_or_default(),
        };
        self.update(|record| record.enter(scope));
    }

    /// Changes the record. New handshakes get its certificate; open connections are not touched.
    fn update<T>(&self, change: impl FnOnce(&mut Record) -> T) -> T {
        let mut record = self.record.lock();
        let before = record.certificate.clone();
        let result = change(&mut record);
        if let Some(new) = record.certificate.as_ref()
            && before.as_ref() != Some(new)
        {
            match new.certified_key() {
                Ok(key) => self.served.certificate.store(Some(key)),
                Err(error) => {
                    tracing::warn!("ignoring a certificate: {error:#}");
                    record.certificate = before;
                }
            }
        }
        result
    }

    /// Writes the record if it has changed. After a failure it still serves, and the next round
    /// tries again.
    async fn save(&self, saved: &mut Record) {
        let (record, file) = (self.record.lock().clone(), self.parts.file.clone());
        if record == *saved {
            return;
        }
        let text = serde_json::to_string_pretty(&record).unwrap_or_default();
        match spawn_blocking(move || authority::write(&file, &text, authority::PRIVATE)).await {
            Ok(Ok(())) => *saved = record,
            Ok(Err(error)) => tracing::warn!("cannot save the certificate: {error:#}"),
            // The runtime is shutting down.
            Err(_) => {}
        }
    }

    fn may_order(&self) -> bool {
        self.record.lock().may_order(self.now())
    }

    fn now(&self) -> u64 {
        cluster_now(&*self.parts.consensus)
    }
}

/// A file that cannot be read is replaced, from another member or by a new order.
fn load(file: &Path) -> Record {
    let parse = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(io::Error::other);
    fs::read(file).and_then(parse).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, "cannot read {}; replacing it", file.display());
        }
        Record::default()
    })
}
