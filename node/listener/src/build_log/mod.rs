//! The log of recent builds: what each looked up, pushed and transferred on this node.
//!
//! Calls belong to the same build if they have the same instance, identity and invocation id.
//! Without an invocation id, the client's address is used instead, and a build ends after a long
//! pause or at the probe that BuildStream sends when it starts. A node announces these probes to
//! the other nodes. [`merge()`] joins the parts that different nodes have recorded.
//!
//! Nothing depends on the log. Its size is bounded: it drops the builds of the clients that have
//! been idle longest. It is saved periodically, so a crash loses the latest entries.

pub mod merge;
mod recorded;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, io, path::Path};

use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::Notify;
use weir_core::{
    disk::{Disk, read_exact_at, replace_file},
    memory,
};
use weir_proto::cluster::{
    Build, BuildClient, BuildQuery, BuildRecords, Rebuild, RejectedCalls, build_entry::Outcome,
    build_starts::Start,
};

use self::recorded::Recorded;
pub use self::{
    merge::merge,
    recorded::{Class, NAMES_PER_CLASS},
};
use crate::listen::notes::Noted;

const FILE: &str = "builds.pb";

/// Maximum number of builds in one node's log. The next two constants limit its memory and its
/// rebuild records.
const MAX_BUILDS: usize = 1_000;
const MAX_BYTES: usize = 15 << 20;
const MAX_REBUILDS: usize = 500;
/// Maximum number of builds per client, so that one busy client does not push out all the others.
const MAX_BUILDS_PER_CLIENT: usize = 100;

/// Maximum number of probes waiting to be announced to other nodes. Further probes are known only
/// to this node.
const MAX_STARTS: usize = 1_000;

/// Maximum number of builds whose entries are included in one response. A build that moved between
/// nodes has several parts on each.
const MAX_DETAILED_BUILDS: usize = 4;

/// The idle time in milliseconds after which a build without an invocation id ends. It also ends
/// when it reaches `MAX_BUILD_MS`.
const PAUSE_MS: u64 = 15 * 60_000;
const MAX_BUILD_MS: u64 = 12 * 3_600_000;

/// A completed call, as it is passed to the build log.
pub struct Call<'a> {
    pub client: BuildClient,
    pub at_ms: u64,
    pub noted: Noted,
    pub sent_bytes: u64,
    pub rejected: Option<RejectedCalls>,
    /// Returns the client's address and tool. It is a closure because only the first call of a
    /// build needs them.
    pub origin: &'a dyn Fn() -> (String, String),
}

/// One node's log of recent builds. See the [module](self).
#[derive(Debug)]
pub struct BuildLog(Mutex<State>, Notify);

#[derive(Debug)]
struct State {
    clients: LruCache<BuildClient, ClientBuilds>,
    rebuilds: VecDeque<Rebuild>,
    builds: usize,
    bytes: usize,
    is_saved: bool,
    /// The probes that have not been announced to the other nodes yet.
    starts: Vec<Start>,
    /// The number of hits in all builds since the node started. `lookups` counts hits and misses.
    hits: u64,
    lookups: u64,
}

#[derive(Default, Debug)]
struct ClientBuilds {
    /// The client's builds, oldest first.
    builds: VecDeque<Recorded>,
    /// The time of the client's last probe, in Unix milliseconds.
    probed_ms: u64,
}

impl Default for BuildLog {
    fn default() -> Self {
        Self(
            Mutex::new(State {
                clients: LruCache::unbounded(),
                rebuilds: VecDeque::new(),
                builds: 0,
                bytes: 0,
                is_saved: true,
                starts: Vec::new(),
                hits: 0,
                lookups: 0,
            }),
            Notify::new(),
        )
    }
}

impl BuildLog {
    /// Loads the saved log. Returns an empty log if the file is missing or unreadable.
    pub fn load(directory: &dyn Disk) -> Self {
        let file = directory.open(Path::new(FILE));
        let bytes = file.and_then(|file| read_exact_at(&*file, file.len()? as usize, 0));
        let saved = BuildRecords::decode(&*bytes.unwrap_or_default()).unwrap_or_default();
        let log = Self::default();
        let mut state = log.0.lock();
        state.rebuilds = saved.rebuilds.into();
        for build in saved.builds {
            let client = build.client.clone();
            let build = Recorded::new(build);
            state.builds += 1;
            state.bytes += build.bytes();
            let builds = &mut state.of(client.unwrap_or_default()).builds;
            builds.push_back(build);
        }
        state.trim();
        drop(state);
        log
    }

    /// Saves the log if it has changed. Blocks. The lock is released between clients, so concurrent
    /// calls wait at most for one client's builds to be encoded.
    pub fn save(&self, directory: &dyn Disk) -> io::Result<()> {
        let (clients, rebuilds) = {
            let mut state = self.0.lock();
            if std::mem::replace(&mut state.is_saved, true) {
                return Ok(());
            }
            let clients = state.clients.iter().rev().map(|(client, _)| client.clone());
            (Vec::from_iter(clients), state.rebuilds.clone().into())
        };
        let builds = Vec::new();
        let mut bytes = BuildRecords { builds, rebuilds }.encode_to_vec();
        for client in clients {
            let state = self.0.lock();
            for build in state
                .clients
                .peek(&client)
                .iter()
                .flat_map(|builds| &builds.builds)
            {
                // Append the build as field 1 (`builds`) of `BuildRecords`.
                prost::encoding::message::encode(1, &build.build, &mut bytes);
            }
            // After a plain unlock, this loop would take the lock again before a waiting call.
            MutexGuard::unlock_fair(state);
        }
        let saved = replace_file(directory, Path::new(FILE), &bytes);
        saved.inspect_err(|_| self.0.lock().is_saved = false)
    }

    pub fn record(&self, mut call: Call<'_>) {
        let mut state = self.0.lock();
        if let Some(rebuild) = call.noted.rebuild.take() {
            // Keep only the latest record per ref: two machines with different builds replace each
            // other's ref in every run.
            let is_other =
                |other: &Rebuild| other.name != rebuild.name || other.instance != rebuild.instance;
            state.rebuilds.retain(is_other);
            state.rebuilds.push_back(*rebuild);
        }
        if call.noted.is_probe && state.starts.len() < MAX_STARTS {
            let client = Some(call.client.clone());
            let at_ms = call.at_ms;
            state.starts.push(Start { client, at_ms });
            self.1.notify_one();
        }
        state.is_saved = false;
        state.add(call);
        state.trim();
    }

    /// Returns the number of hits and lookups since the node started. As in each build's counts,
    /// sources, repeated lookups and checks before a push are excluded.
    pub(crate) fn hits_and_lookups(&self) -> (u64, u64) {
        let state = self.0.lock();
        (state.hits, state.lookups)
    }

    /// Waits for new probes, and returns those that have to be announced to the other nodes.
    pub async fn next_starts(&self) -> Vec<Start> {
        self.1.notified().await;
        std::mem::take(&mut self.0.lock().starts)
    }

    /// Records the probes that another node has received.
    pub fn note_starts(&self, starts: Vec<Start>, now_ms: u64) {
        let mut state = self.0.lock();
        for Start { client, at_ms } in starts {
            let probed_ms = &mut state.of(client.unwrap_or_default()).probed_ms;
            *probed_ms = at_ms.min(now_ms).max(*probed_ms);
        }
        state.trim();
    }

    pub fn read(&self, query: &BuildQuery) -> BuildRecords {
        let mut state = self.0.lock();
        let mut records = BuildRecords::default();
        let is_in = |instance: &String| query.instance.as_ref().is_none_or(|text| text == instance);
        let is_requested = |build: &&mut Recorded| is_in(&build.build.instance);
        if query.rebuilds {
            let rebuilds = state
                .rebuilds
                .iter()
                .filter(|rebuild| is_in(&rebuild.instance));
            records.rebuilds = rebuilds.cloned().collect();
        } else if let Some(client) = &query.client {
            let builds = state.clients.peek_mut(client).into_iter();
            let builds = builds
                .flat_map(|builds| &mut builds.builds)
                .filter(is_requested);
            let builds = builds.filter(|recorded| recorded.build.last_ms >= query.since_ms);
            let builds = builds.take(MAX_DETAILED_BUILDS);
            records.builds = builds.map(|recorded| recorded.build.clone()).collect();
        } else {
            let builds = state
                .clients
                .iter_mut()
                .flat_map(|(_, builds)| &mut builds.builds);
            records.builds = builds.filter(is_requested).map(Recorded::summary).collect();
        }
        records
    }
}

impl State {
    fn of(&mut self, client: BuildClient) -> &mut ClientBuilds {
        (self.clients).get_or_insert_mut(client, ClientBuilds::default)
    }

    fn add(&mut self, call: Call<'_>) {
        let client = (self.clients).get_or_insert_mut_ref(&call.client, ClientBuilds::default);
        if call.noted.is_probe {
            client.probed_ms = call.at_ms;
            return;
        }
        let current = client.current(&call).unwrap_or_else(|| {
            if client.builds.len() == MAX_BUILDS_PER_CLIENT
                && let Some(oldest) = client.builds.pop_front()
            {
                self.builds -= 1;
                self.bytes -= oldest.bytes();
            }
            let new = client.begin(&call);
            self.builds += 1;
            self.bytes += new.bytes();
            client.builds.push_back(new);
            client.builds.len() - 1
        });
        let recorded = &mut client.builds[current];
        let Build { hits, misses, .. } = recorded.build;
        // Callers without permission must not lower the cluster's hit rate.
        let is_denied = call
            .noted
            .entry
            .as_ref()
            .is_some_and(|entry| entry.outcome() == Outcome::Denied);
        self.bytes = (self.bytes).saturating_add_signed(recorded.add(call));
        if !is_denied {
            let build = &recorded.build;
            self.hits += build.hits.saturating_sub(hits);
            self.lookups += (build.hits + build.misses).saturating_sub(hits + misses);
        }
    }

    fn trim(&mut self) {
        let excess = self.rebuilds.len().saturating_sub(MAX_REBUILDS);
        self.rebuilds.drain(..excess);
        while (self.builds.max(self.clients.len()) > memory::scaled(MAX_BUILDS)
            || self.bytes > memory::scaled(MAX_BYTES))
            && let Some((client, mut builds)) = self.clients.pop_lru()
        {
            if let Some(oldest) = builds.builds.pop_front() {
                self.builds -= 1;
                self.bytes -= oldest.bytes();
            }
            if !builds.builds.is_empty() {
                self.clients.put(client.clone(), builds);
                self.clients.demote(&client);
            }
        }
    }
}

impl ClientBuilds {
    /// Returns the index of the build that a call belongs to, or `None` if it starts a new build. A
    /// call that was rejected before it named an instance belongs to the latest build in any
    /// instance.
    fn current(&self, call: &Call<'_>) -> Option<usize> {
        let instance = call.noted.instance.as_ref();
        let is_in =
            |recorded: &Recorded| instance.is_none_or(|name| *name == recorded.build.instance);
        let index = self.builds.iter().rposition(is_in)?;
        let build = &self.builds[index].build;
        let has_ended = self.probed_ms > build.first_ms || has_timed_out(build, call.at_ms);
        (!call.client.invocation.is_empty() || !has_ended).then_some(index)
    }

    fn begin(&self, call: &Call<'_>) -> Recorded {
        let (address, tool) = (call.origin)();
        let previous_ms = self
            .builds
            .back()
            .map_or(0, |recorded| recorded.build.first_ms);
        let is_new_run = self.probed_ms > previous_ms && call.at_ms <= self.probed_ms + PAUSE_MS;
        Recorded::new(Build {
            client: Some(call.client.clone()),
            instance: call.noted.instance.clone().unwrap_or_default(),
            address,
            tool,
            // Use the probe's time, so that all nodes agree on the start regardless of when their
            // first call arrives.
            first_ms: if is_new_run {
                self.probed_ms
            } else {
                call.at_ms
            },
            last_ms: call.at_ms,
            is_new_run,
            ..Build::default()
        })
    }
}

/// Returns `true` if a call at `at_ms` is too late to belong to a build without an invocation id.
fn has_timed_out(build: &Build, at_ms: u64) -> bool {
    at_ms > build.last_ms.saturating_add(PAUSE_MS)
        || at_ms > build.first_ms.saturating_add(MAX_BUILD_MS)
}
