//! Clients pull through a mirror while its nodes and its upstream are killed and frozen.
//!
//! Protects: a client gets the right bytes or a miss, and any other error only while a node of the
//! mirror is down; a ref is published only when it is complete; an interrupted copy can be repeated;
//! published refs outlive the upstream.
//!
//! `WEIR_SEED` repeats the artifacts and faults of a run, but not their timing.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use weir_chaos_tests::{
    Trial,
    checkers::history::Outcome,
    faults::nemesis,
    harness::{
        fleet::{Fleet, Options},
        random,
        support::{one_node, run_weir},
        wait::eventually,
    },
    workloads::{
        client::BlockingClient,
        load::{call_error::CallError, content::Digest},
        synthetic_artifact::{Element, SyntheticArtifact},
    },
};

/// Timeout of anything that the test waits for.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Number of times that each fault is injected. At least one must hit copies in progress.
const ROUNDS: usize = 4;

/// Copies that are started before each fault. At [`RATE`] they take about two seconds.
const COPIES_PER_FAULT: u64 = 4;
const RATE: &str = "1MiB";

const CLIENTS: u64 = 2;

/// Pause of a client between pulls, which leaves CPU time to the nodes.
const CLIENT_PAUSE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Mirror,
    Upstream,
}

const FAULTS: &[(Victim, &str)] = &[
    (Victim::Mirror, "kill"),
    (Victim::Mirror, "kill-leader"),
    (Victim::Mirror, "pause"),
    (Victim::Upstream, "kill"),
    (Victim::Upstream, "pause"),
];

#[test]
fn a_mirror_publishes_only_complete_refs_under_faults() {
    Trial::run("mirror-faults", 15 * TIMEOUT, |trial| {
        let seed = random::seed(trial);
        let clients = Clients::default();
        let mut scenario = Scenario::start(trial, seed, &clients)?;
        let urls = scenario.mirror.urls();
        thread::scope(|scope| {
            let clients = &clients;
            let urls = &urls;
            let spawn = |client| scope.spawn(move || clients.run(seed, client, urls));
            let threads = Vec::from_iter((0..CLIENTS).map(spawn));
            let injected = scenario.inject_faults();
            clients.should_stop.store(true, SeqCst);
            let mut threads = threads.into_iter();
            threads.try_for_each(|thread| thread.join().expect("a client does not panic"))?;
            injected
        })?;
        let pulls = clients.pulls.load(SeqCst);
        let misses = clients.misses.load(SeqCst);
        trial.step(format!("clients had {pulls} pulls and {misses} misses"));
        ensure!(pulls > 0, "no pull succeeded");
        scenario.finish_copies()?;
        scenario.destroy_upstream()
    });
}

struct Scenario<'a> {
    trial: &'a Trial,
    seed: u64,
    rng: SmallRng,
    clients: &'a Clients,
    mirror: Fleet,
    upstream: Fleet,
    /// Artifacts that were found complete when they were published.
    published: BTreeSet<u64>,
}

impl<'a> Scenario<'a> {
    fn start(trial: &'a Trial, seed: u64, clients: &'a Clients) -> Result<Self> {
        let fleet = |directory, options| {
            Fleet::on_loopback(
                trial,
                Options {
                    directory,
                    ..options
                },
            )
        };
        let upstream = fleet("upstream", one_node(false))?;
        let mirror = fleet("mirror", Options::plain())?;
        let url = &upstream.node(0).client;
        run_weir(&mirror, 0, &["upstream", "add", "up", url, "--rate", RATE])?;
        Ok(Self {
            trial,
            seed,
            rng: SmallRng::seed_from_u64(seed),
            clients,
            mirror,
            upstream,
            published: BTreeSet::new(),
        })
    }

    fn inject_faults(&mut self) -> Result<()> {
        let mut without_hit = FAULTS.to_vec();
        for &(victim, name) in FAULTS.iter().cycle().take(ROUNDS * FAULTS.len()) {
            ensure!(!self.clients.should_stop.load(SeqCst), "a client failed");
            let started = self.start_copies()?;
            thread::sleep(Duration::from_millis(self.rng.random_range(0..1_000)));

            let outage = u64::from(victim == Victim::Mirror);
            self.clients.outage_edges.fetch_add(outage, SeqCst);
            let mut fault = (nemesis::find(name)?.make)(self.rng.random());
            fault.inject(self.fleet_of(victim))?;
            let copying = started.difference(&self.listed()?).count();
            self.trial
                .step(format!("{victim:?}: {name} during {copying} copies"));
            without_hit.retain(|pair| copying == 0 || *pair != (victim, name));
            // Some faults end before an election or a timeout, and some after.
            thread::sleep(Duration::from_millis(self.rng.random_range(500..5_000)));
            let fleet = self.fleet_of(victim);
            fault.heal(fleet)?;
            fault.check_recovery(fleet)?;
            fleet.wait_all_serving()?;
            fleet.wait_members()?;
            self.clients.outage_edges.fetch_add(outage, SeqCst);
            self.check_published()?;
        }
        ensure!(without_hit.is_empty(), "{without_hit:?} hit no copy");
        Ok(())
    }

    fn fleet_of(&mut self, victim: Victim) -> &mut Fleet {
        match victim {
            Victim::Mirror => &mut self.mirror,
            Victim::Upstream => &mut self.upstream,
        }
    }

    /// Pushes new artifacts to the upstream, and fetches their refs from the mirror.
    fn start_copies(&mut self) -> Result<BTreeSet<u64>> {
        let first = self.clients.artifacts.load(SeqCst);
        let numbers = first..first + COPIES_PER_FAULT;
        let artifacts = Vec::from_iter(numbers.clone().map(|number| self.artifact(number)));
        for artifact in &artifacts {
            artifact.push(&connect(&self.upstream.node(0).client)?)?;
        }
        let urls = self.mirror.urls();
        let first_url = self.rng.random_range(0..urls.len());
        for (artifact, url) in artifacts.iter().zip(urls.iter().cycle().skip(first_url)) {
            // After a fault, a node avoids the upstream for a while.
            eventually("a hit from the upstream", TIMEOUT, || {
                artifact.fetch(&connect(url)?)
            })?;
        }
        self.clients.artifacts.store(numbers.end, SeqCst);
        Ok(numbers.collect())
    }

    /// Fails if a newly published ref is incomplete. It reads no blobs, because a read would repair
    /// the ref.
    fn check_published(&mut self) -> Result<()> {
        let listed = self.listed()?;
        for number in listed.difference(&self.published) {
            let blobs = Vec::from_iter(self.artifact(*number).blobs().map(|blob| Digest::of(blob)));
            let missing = connect(&self.mirror.node(0).client)?.find_missing(&blobs)?;
            ensure!(
                missing.is_empty(),
                "artifact {number} was published without {missing:?}"
            );
        }
        self.published.extend(listed);
        Ok(())
    }

    /// Fetches the refs whose copies were interrupted, until all are published.
    fn finish_copies(&mut self) -> Result<()> {
        let all = BTreeSet::from_iter(0..self.clients.artifacts.load(SeqCst));
        let published = self.published.len();
        let count = all.len();
        self.trial
            .step(format!("{published} of {count} refs are published"));
        ensure!(published > 0, "no copy ended between the faults");
        for number in all.difference(&self.published) {
            let artifact = self.artifact(*number);
            eventually(format!("the copy of artifact {number}"), TIMEOUT, || {
                if !self.listed()?.contains(number) {
                    artifact.fetch(&connect(&self.mirror.node(0).client)?)?;
                    bail!("the ref is not published");
                }
                Ok(())
            })?;
        }
        self.check_published()
    }

    /// Destroys the upstream during copies, and pulls every ref that the mirror lists.
    fn destroy_upstream(&mut self) -> Result<()> {
        self.start_copies()?;
        self.upstream.kill(0);
        self.upstream.erase(0)?;
        let listed = self.listed()?;
        let lost = Vec::from_iter(self.published.difference(&listed));
        ensure!(lost.is_empty(), "the refs of artifacts {lost:?} are gone");
        for (number, url) in listed.iter().zip(self.mirror.urls().iter().cycle()) {
            let pulled = self.artifact(*number).pull(&connect(url)?);
            pulled.with_context(|| format!("artifact {number} without the upstream"))?;
        }
        self.trial.step(format!("pulled {} refs", listed.len()));
        // No node may have crashed.
        self.mirror.wait_members()
    }

    /// Returns the artifacts that any running node of the mirror lists.
    fn listed(&self) -> Result<BTreeSet<u64>> {
        let mut listed = BTreeSet::new();
        for node in self.mirror.healthy() {
            for row in self.mirror.applied_refs(node)? {
                ensure!(row.pushed_by == "upstream:up", "{row:?}");
                let element = row
                    .uri
                    .split('/')
                    .nth(1)
                    .context("the URI has no element")?;
                listed.insert(element.parse()?);
            }
        }
        Ok(listed)
    }

    fn artifact(&self, number: u64) -> SyntheticArtifact {
        artifact(self.seed, number)
    }
}

/// Returns an artifact of about 1.5 MiB, whose element is named after its number. It shares one
/// file with the previous artifact, one with the next, and four with all.
fn artifact(seed: u64, number: u64) -> SyntheticArtifact {
    let file = |name: u64, max_kib: usize| {
        let mut rng = SmallRng::seed_from_u64(seed.rotate_left(32) ^ name);
        let seed = rng.random();
        let size = rng.random_range(1..max_kib << 10);
        Bytes::from(if rng.random() {
            random::compressible(seed, size)
        } else {
            random::bytes(seed, size)
        })
    };
    let first = 16 * (number + 1);
    let small = (0..4)
        .chain(first + 2..first + 14)
        .map(|name| file(name, 40));
    let large = [
        file(first, 400),
        file(first + 16, 400),
        file(first + 1, 1_500),
    ];
    Element::named(&number.to_string()).success(small.chain(large))
}

/// Opens a new connection, which no earlier fault can have broken.
fn connect(url: &str) -> Result<BlockingClient> {
    BlockingClient::with_timeout(url, TIMEOUT)
}

/// State that the clients share with the scenario.
#[derive(Default)]
struct Clients {
    /// Number of artifacts that the upstream has.
    artifacts: AtomicU64,
    /// Counts the starts and ends of faults of the mirror's nodes, so it is odd during one.
    outage_edges: AtomicU64,
    should_stop: AtomicBool,
    pulls: AtomicU64,
    misses: AtomicU64,
}

impl Clients {
    fn run(&self, seed: u64, client: u64, urls: &[String]) -> Result<()> {
        let mut rng = SmallRng::seed_from_u64(!seed ^ client);
        while !self.should_stop.load(SeqCst) {
            thread::sleep(CLIENT_PAUSE);
            let count = self.artifacts.load(SeqCst);
            if count == 0 {
                continue;
            }
            let oldest = if rng.random() {
                count - COPIES_PER_FAULT
            } else {
                0
            };
            let number = rng.random_range(oldest..count);
            let url = urls.choose(&mut rng).context("the mirror has no node")?;
            self.request(seed, number, url)
                .inspect_err(|_| self.should_stop.store(true, SeqCst))?;
        }
        Ok(())
    }

    fn request(&self, seed: u64, number: u64, url: &str) -> Result<()> {
        let artifact = artifact(seed, number);
        let client = connect(url)?;
        let edges = self.outage_edges.load(SeqCst);
        // A read stores its blob, which would hide a copy that skipped it. So clients read the
        // blobs of only half of the artifacts.
        let result = match number % 2 {
            0 => artifact
                .pull(&client)
                .map(|()| self.pulls.fetch_add(1, SeqCst)),
            _ => artifact.fetch(&client).map(|()| 0),
        };
        let Err(error) = result else { return Ok(()) };
        let error: CallError = error.downcast()?;
        if error.is_absence() || error.is_unconfirmed_miss() {
            self.misses.fetch_add(1, SeqCst);
            return Ok(());
        }
        let met_outage = edges % 2 == 1 || self.outage_edges.load(SeqCst) != edges;
        ensure!(
            met_outage && error.outcome == Outcome::Unknown,
            "artifact {number} at {url} (node down: {met_outage}): {error}"
        );
        Ok(())
    }
}
