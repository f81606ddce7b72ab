//! Certificates from an ACME CA, which the nodes obtain and renew together
//! (docs/design/security.md#acme and #acme-recovery).
//!
//! One node places the order. It sends the challenges to all members, since the CA may reach any of
//! them, and later sends them the certificate. Private keys travel only between members, over TLS,
//! and are stored only in the data directories. They are not part of the Raft state, because that
//! is copied into backups.

mod certificate;
mod config;
mod exchange;
mod failure;
mod order;
mod record;
mod renewal_info;
mod retire;
mod served;
#[cfg(test)]
mod tests;
mod transport;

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
use weir_metadata::consensus::{Consensus, cluster_now};
use weir_proto::cluster::AcmeChallenge;

pub(super) use self::served::{Served, Source};
pub use self::{config::AcmeConfig, served::CHALLENGE_PROTOCOL};
use self::{
    exchange::Survey,
    order::Attempt,
    record::{Record, Scope},
    renewal_info::QuerySchedule,
    retire::RetireSchedule,
};
use super::{NodeTls, Tls, authority, server_names::Chain};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// The timeout for requests to the CA that are not part of an order. Orders are delayed while such
/// a request runs.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The base pause between two rounds of the renewal loop. Each cluster member adds
/// `ROUND_PAUSE_PER_MEMBER` to it. Most rounds make no calls.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
const ROUND_PAUSE_PER_MEMBER: Duration = Duration::from_millis(50);

/// The interval between exchanges with other members while a certificate is due but may not be
/// ordered yet.
const IDLE_SURVEY_INTERVAL: Duration = Duration::from_secs(60);

/// The time that a node waits before ordering, for each node that is ahead of it in line. It waits
/// this long once more if any member is unreachable, because that member may be starting and
/// already have a certificate.
const ORDER_DELAY: Duration = Duration::from_secs(5);

pub struct AcmeParts {
    pub config: AcmeConfig,
    pub cluster: ClusterId,
    pub me: NodeId,
    /// The file that stores the account, the certificate and the time of the next attempt.
    pub file: PathBuf,
    pub client_tls: Option<Arc<Tls>>,
    pub peer_tls: Arc<NodeTls>,
    pub consensus: Arc<dyn Consensus>,
}

/// The ACME client of one node. A node without domains of its own only responds to challenges on
/// behalf of other members.
pub struct Acme {
    parts: AcmeParts,
    served: Arc<Served>,
    record: Mutex<Record>,
    /// The record as it was last written to the file.
    saved: Mutex<Record>,
    is_ordering: AtomicBool,
}

/// What the background task remembers from one round to the next.
#[derive(Default)]
struct Schedule {
    surveyed_at: Option<Instant>,
    /// The time at which this node started waiting for other nodes to order first.
    waiting_since: Option<Instant>,
    queries: QuerySchedule,
    retirement: RetireSchedule,
}

impl Acme {
    /// Loads and serves the saved certificate, and starts renewing it in the background.
    pub fn start(parts: AcmeParts) -> Arc<Self> {
        let acme = Self::open(parts);
        if acme.parts.config.is_enabled() {
            background::spawn("acme", |task| Arc::clone(&acme).renew(task));
        }
        acme
    }

    fn open(parts: AcmeParts) -> Arc<Self> {
        let served = parts.client_tls.as_ref().map(|tls| Arc::clone(&tls.acme));
        let acme = Arc::new(Self {
            served: served.unwrap_or_default(),
            record: Mutex::default(),
            saved: Mutex::default(),
            is_ordering: AtomicBool::new(false),
            parts,
        });
        if acme.parts.config.is_enabled() {
            let domains = || acme.parts.config.domains.clone();
            acme.served.domains.get_or_init(domains);
            let saved = load(&acme.parts.file);
            acme.update(|record| record.clone_from(&saved));
            *acme.saved.lock() = saved;
            acme.enter_scope();
        }
        acme
    }

    /// Returns the reason why the certificate is missing or has not been renewed. The string is
    /// empty if there is no problem. Returns `None` if ACME is not configured.
    pub fn trouble(&self) -> Option<String> {
        let mut trouble = self.record.lock().trouble(self.now());
        if !trouble.is_empty()
            && self
                .sources()
                .any(|(_, source)| matches!(source, Source::File))
        {
            trouble += "; tls.certificate is served meanwhile";
        }
        self.parts.config.is_enabled().then_some(trouble)
    }

    /// Returns the names in `acme.domains`, sorted.
    pub fn domains(&self) -> Vec<String> {
        let mut domains = self.parts.config.domains.clone();
        domains.sort();
        domains
    }

    /// Returns the domains that have no valid certificate, either from the CA or from
    /// `tls.certificate`.
    pub fn untrusted_domains(&self) -> Vec<String> {
        let untrusted = self
            .sources()
            .filter(|(_, source)| matches!(source, Source::None));
        untrusted.map(|(name, _)| name.into()).collect()
    }

    fn sources(&self) -> impl Iterator<Item = (&str, Source)> {
        self.parts
            .client_tls
            .iter()
            .flat_map(|tls| tls.sources(self.now()))
    }

    async fn renew(self: Arc<Self>, task: Task) {
        let mut schedule = Schedule::default();
        loop {
            self.round(&mut schedule, &task).await;
            let members = self.parts.consensus.state().borrow().members.len();
            sleep(ROUND_PAUSE + ROUND_PAUSE_PER_MEMBER * members as u32).await;
        }
    }

    async fn round(&self, schedule: &mut Schedule, task: &Task) {
        self.enter_scope();
        self.save().await;
        // Wait until this node appears in the member list. By then it also knows the members that
        // may already have a certificate.
        let state = self.parts.consensus.state().borrow().clone();
        if !state.members.contains_key(&self.parts.me) {
            return;
        }
        let should_order = self.should_order(schedule).await;
        self.retire_keys(&mut schedule.retirement, task).await;
        self.query_renewal_info(&mut schedule.queries).await;
        if should_order {
            self.try_order(task).await;
        }
    }

    /// Calls the other members if necessary, and returns `true` if this node should order now.
    async fn should_order(&self, schedule: &mut Schedule) -> bool {
        let needs_survey = schedule.surveyed_at.is_none_or(|at| {
            let is_due = self.record.lock().is_due(self.now());
            self.may_order() || (is_due && at.elapsed() > IDLE_SURVEY_INTERVAL)
        });
        let waiting_since = schedule.waiting_since.take();
        if !needs_survey {
            return false;
        }
        let survey = self.exchange(Vec::new()).await;
        schedule.surveyed_at = Some(Instant::now());
        if !self.may_order() || survey.is_partner_ordering {
            return false;
        }
        let since = waiting_since.unwrap_or_else(Instant::now);
        let should_order = since.elapsed() >= self.delay(&survey);
        schedule.waiting_since = (!should_order).then_some(since);
        should_order
    }

    /// Returns how long this node waits for other nodes to order first. The order of the nodes
    /// rotates after each failure, since one node may be unable to reach the CA.
    fn delay(&self, survey: &Survey) -> Duration {
        let nodes = survey.partners.len() + 1;
        let position = survey.partners.iter().filter(|id| **id < self.parts.me);
        let first = self.record.lock().attempts.failures as usize % nodes;
        let ahead = (position.count() + nodes - first) % nodes;
        ORDER_DELAY * (ahead as u32 + u32::from(survey.has_unreachable_members))
    }

    /// Orders a certificate unless another node is doing so. Each node sets its flag before it
    /// reads the others' flags, so at most one of two competing nodes orders.
    async fn try_order(&self, task: &Task) {
        self.is_ordering.store(true, SeqCst);
        if !self.exchange(Vec::new()).await.is_partner_ordering && self.may_order() {
            self.update(|record| record.begin(self.now()));
            self.save().await;
            if let Err(error) = task.run(Attempt::new(self).run()).await {
                let domains = self.parts.config.domains.join(", ");
                tracing::warn!(domains, "cannot obtain a certificate: {error}");
            }
            self.share().await;
        }
        self.is_ordering.store(false, SeqCst);
    }

    /// Saves the record, and sends it to the other members.
    async fn share(&self) {
        self.save().await;
        self.exchange(Vec::new()).await;
    }

    /// Makes every node that the CA may reach respond to these challenges.
    async fn publish(&self, challenges: Vec<AcmeChallenge>) {
        for challenge in &challenges {
            if let Err(error) = self.served.accept(challenge) {
                tracing::warn!("cannot respond to a challenge of the CA: {error:#}");
            }
        }
        self.exchange(challenges).await;
    }

    fn enter_scope(&self) {
        let cluster_ca = self.parts.peer_tls.ca().oldest_id();
        let scope = Scope {
            directory: self.parts.config.directory.clone(),
            domains: self.domains(),
            cluster_ca: cluster_ca.map(|id| id.to_string()).unwrap_or_default(),
        };
        self.update(|record| record.enter(scope));
    }

    /// Applies `change` to the record. New handshakes use the updated certificates, and open
    /// connections are not affected.
    fn update<T>(&self, change: impl FnOnce(&mut Record) -> T) -> T {
        let mut record = self.record.lock();
        let before = Vec::from_iter(record.certificates().cloned());
        let result = change(&mut record);
        if !record.certificates().eq(&before) {
            // Each key was checked when its certificate was parsed.
            let keys = record
                .certificates()
                .filter_map(|certificate| certificate.certified_key().ok());
            let chains = keys.map(|key| Chain::new(Arc::new(key)));
            self.served.chains.store(Arc::new(chains.collect()));
        }
        result
    }

    /// Writes the record to disk if it has changed. If that fails, the certificate is still served,
    /// and the next round tries again.
    async fn save(&self) {
        let record = self.record.lock().clone();
        let file = self.parts.file.clone();
        if record == *self.saved.lock() {
            return;
        }
        let text = serde_json::to_string_pretty(&record).unwrap_or_default();
        match spawn_blocking(move || authority::write(&file, &text, authority::PRIVATE)).await {
            Ok(Ok(())) => *self.saved.lock() = record,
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

/// Reads the saved record. If the file cannot be read, returns an empty record, which is later
/// filled from another member or by a new order.
fn load(file: &Path) -> Record {
    let parse = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(io::Error::other);
    fs::read(file).and_then(parse).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(%error, "cannot read {}; replacing it", file.display());
        }
        Record::default()
    })
}
