//! Simulates a year of a full cluster, with the stores and the retention code of real nodes.
//!
//! Protects: a ref that a rule or a pin retains is never missing a blob, whatever else is pushed,
//! evicted, changed or lost; and the number of refs depends on what is retained, not on the
//! history.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::sync::watch;
use weir_core::{
    Digest, Error, Keyspace, NodeId, Slot,
    blob::{BlobStore, ChunkList, ClusterBlobs, Held, Inventory, Verified, put_bytes},
    testing::{SimDisk, sample},
};
use weir_metadata::{
    Command, Member, MemberStatus, Pin, Ref, RefKey, RefKind, RefValue, Settings,
    consensus::Consensus,
    placement::view::{self, View},
    refs::manifest::{self, ArtifactParts},
    testing::{
        MemoryConsensus,
        commands::{pin_refs, set_refs},
    },
};
use weir_replication::{
    chunking::{Chunked, ChunkingConfig, MAX_CHUNK_BYTES},
    gateway::Replicated,
    retention::{RetentionAdmin, RetentionParts, RulesSource, rules::Rules, sweep_now},
    testing::{Faults, FaultyPeers},
};

use super::compressible;
use crate::{Capacity, LocalStore, StoreConfig};

const NODES: u64 = 4;
const DAYS: u64 = 365;
const DAY: u64 = 86_400;
/// The Unix time in seconds of day 0.
const BEGIN: u64 = 20_000 * DAY;

/// The number of artifacts pushed per day. Each of their blobs has `BLOB_BYTES`, or twice that if
/// it is compressible.
const ARTIFACTS: u64 = 6;
const BLOB_BYTES: usize = 12_000;

/// The retention rules that operators switch between. None retains more than the disks hold.
const RULES: [&str; 4] = [
    "",
    "[[rule]]\nname = 'week'\nkeep = '7d'\nbuild_trees = '2d'",
    "[[rule]]\nname = 'newest'\nkeep_last = 3\n\
     [[rule]]\nname = 'one'\nelement = 'e1.bst'\nkeep = '14d'",
    "[[rule]]\nname = 'in use'\nkeep = '10d'\nsince = 'use'\nsources = '1d'",
];

struct Year {
    stores: BTreeMap<NodeId, Arc<LocalStore>>,
    peers: FaultyPeers,
    consensus: Arc<MemoryConsensus>,
    rules: RulesSource,
    view: watch::Receiver<Arc<View>>,
    now: Arc<AtomicU64>,
    rng: StdRng,
    down: Option<NodeId>,
    rejected: u64,
    /// The revisions of the refs that are retained and complete.
    whole: BTreeSet<u64>,
    /// The chunk lists of the chunked blobs.
    images: HashMap<Digest, Arc<ChunkList>>,
}

/// Returns an image of 1.25 MiB that compresses well and shares most of its chunks with the
/// previous one.
fn image(day: u64) -> Vec<u8> {
    let version = |block| if block < 64 { day / 60 } else { 1_000 + day };
    let blocks = (0..80).map(|block| sample(version(block) << 48 | block, 512).repeat(32));
    blocks.flatten().collect()
}

fn member(id: u64) -> Member {
    Member {
        name: format!("n{id}"),
        zone: format!("z{id}"),
        host: format!("h{id}"),
        weight: 1,
        peer_address: format!("127.0.0.1:{id}"),
        client_address: String::new(),
        admin_address: String::new(),
        status: MemberStatus::Joining,
        boot: 0,
    }
}

impl Year {
    fn new(seed: u64) -> Self {
        let members = (1..=NODES).map(|id| (NodeId(id), member(id)));
        let consensus = MemoryConsensus::founded(Settings::default(), members.collect()).unwrap();
        let consensus = Arc::new(consensus);
        let view = view::watch(NodeId(1), consensus.state());
        let config = StoreConfig {
            capacity: Capacity::Bytes(12 << 20),
            segment_bytes: 256 << 10,
            ..StoreConfig::default()
        };
        let open = || LocalStore::open(config.clone(), Arc::new(SimDisk::new())).unwrap();
        let stores: BTreeMap<_, _> = (1..=NODES).map(|id| (NodeId(id), open())).collect();
        let shared = stores.iter();
        let shared = shared.map(|(id, store)| (*id, Arc::clone(store) as Arc<dyn Inventory>));
        Self {
            peers: FaultyPeers::over(shared.collect(), &view),
            stores,
            rules: RulesSource::new(consensus.state()),
            consensus,
            view,
            now: Arc::new(AtomicU64::new(BEGIN)),
            rng: StdRng::seed_from_u64(seed),
            down: None,
            rejected: 0,
            whole: BTreeSet::new(),
            images: HashMap::new(),
        }
    }

    fn owners(&self, blob: Digest) -> Vec<NodeId> {
        let view = self.view.borrow();
        let live = view.owners(blob).filter(|owner| Some(*owner) != self.down);
        live.collect()
    }

    /// Stores a blob on its owners. Returns `false` if fewer than two accept it.
    async fn put(&self, bytes: &[u8]) -> bool {
        let blob = Verified::of(bytes.to_vec().into());
        let mut taken = 0;
        for owner in self.owners(blob.digest()) {
            let stored = self.stores[&owner].put_batch(vec![blob.clone()]).await;
            taken += u64::from(stored[0].is_ok());
        }
        taken >= 2
    }

    /// Pushes a new version of an element, which shares a blob with the previous version.
    async fn push(&mut self, day: u64, element: u64) {
        let mut closure = Vec::new();
        let mut blobs = Vec::new();
        let unique = (day << 8 | element) << 8;
        let shared = (day / 10) << 32 | element << 40;
        for (seed, part) in [
            (shared, ArtifactParts::FILES),
            (unique, ArtifactParts::FILES),
            (unique + 1, ArtifactParts::BUILD_TREE),
            (unique + 2, ArtifactParts::BUILD_TREE),
            (unique + 3, ArtifactParts::SOURCES),
        ] {
            let bytes = match seed % 2 {
                0 => sample(seed, BLOB_BYTES),
                _ => compressible(seed, 2 * BLOB_BYTES),
            };
            closure.push((Digest::of(&bytes), part));
            blobs.push(bytes.to_vec());
        }
        if element == 1 && day.is_multiple_of(5) {
            let blobs = self.blobs();
            let Ok(image) = put_bytes(&*blobs, image(day).into()).await else {
                self.rejected += 1;
                return;
            };
            self.images.extend(blobs.stored_as(&[image]).await.unwrap());
            closure.push((image, ArtifactParts::FILES));
        }
        let manifest = manifest::encode(Keyspace::SHARED, closure.clone());
        let digest = Digest::of(&manifest);
        blobs.push(manifest);
        for bytes in &blobs {
            if !self.put(bytes).await {
                // As with a real push, this is acknowledged but not stored.
                self.rejected += 1;
                return;
            }
        }
        let uri = format!("urn:fdc:buildstream.build:2020:artifact:p/e{element}/{day:064x}");
        let key = RefKey::new(RefKind::Blob, "", uri, vec![]);
        let lease = self.rules.lease(&key, None);
        let needed = closure.iter().map(|(blob, _)| *blob).chain([digest]);
        for blob in needed.flat_map(|blob| self.parts(blob)) {
            for owner in self.owners(blob) {
                let store = &self.stores[&owner];
                store.find_missing(&[blob], lease).await.unwrap();
            }
        }
        let value = RefValue {
            digest: closure[1].0,
            manifest: Some(digest),
            index_only: false,
            expire_at: None,
            pushed_at: self.now.load(Relaxed),
            pushed_by: String::new(),
        };
        let set = set_refs(vec![key], value);
        self.consensus.propose(set).await.unwrap();
    }

    async fn refs(&self) -> Vec<(RefKey, Ref)> {
        self.consensus.applied_refs(None, usize::MAX).await.unwrap()
    }

    /// Returns the digests under which the stores hold a blob.
    fn parts(&self, blob: Digest) -> Vec<Digest> {
        if blob.size > MAX_CHUNK_BYTES {
            self.images[&blob].parts().collect()
        } else {
            vec![blob]
        }
    }

    fn blobs(&self) -> Arc<Chunked> {
        let me = NodeId(1);
        let peers = Arc::new(self.peers.clone());
        let local = Arc::clone(&self.stores[&me]) as _;
        let replicated = Arc::new(Replicated::new(me, local, peers, self.view.clone()));
        let config = ChunkingConfig {
            above_bytes: Some(MAX_CHUNK_BYTES),
            ..ChunkingConfig::default()
        };
        Arc::new(Chunked::new(replicated, self.consensus.state(), config))
    }

    fn admin(&self) -> RetentionAdmin {
        RetentionAdmin::new(self.blobs(), self.consensus.state())
    }

    /// Pins a few refs, or removes some pins.
    async fn change_pins(&mut self) {
        let refs = self.refs().await;
        let Some((key, found)) = refs.get(self.rng.random_range(0..refs.len().max(1))) else {
            return;
        };
        let pins = refs.iter().filter(|(_, found)| found.has_pins()).count();
        let pin = (!found.has_pins() && pins < 20).then(|| Pin {
            until: None,
            note: String::new(),
        });
        let pass = self.consensus.state().borrow().retention.next_pass();
        // A ref that is missing a blob, or may be, is not pinned.
        if pin.is_some() && !matches!(self.admin().keep(found, pass).await, Ok(None)) {
            return;
        }
        let refs = vec![(key.clone(), found.revision)];
        let done = self.consensus.propose(pin_refs(refs, pin));
        done.await.unwrap();
    }

    async fn change_rules(&mut self) {
        let text = RULES[self.rng.random_range(0..RULES.len())].into();
        let replaces = self.consensus.state().borrow().retention.rules.revision;
        let set = Command::SetRetention { text, replaces };
        self.consensus.propose(set).await.unwrap();
    }

    /// Takes down one node at a time. Some nodes come back with an empty store.
    fn lose_a_node(&mut self) -> Option<NodeId> {
        self.peers.heal();
        if let Some(back) = self.down.take() {
            return self.rng.random_bool(0.3).then_some(back);
        }
        // Node 1 leads.
        let node = NodeId(self.rng.random_range(2..=NODES));
        let down = true;
        let faults = Faults {
            down,
            ..Faults::default()
        };
        self.peers.set(node, faults);
        self.down = Some(node);
        None
    }

    /// Copies missing blobs to their owners, as repair does.
    async fn repair(&self, erased: Option<NodeId>) {
        let all: Vec<_> = Slot::all().collect();
        if let Some(node) = erased {
            let store = &self.stores[&node];
            let listed = store.list(&all).await.unwrap().into_iter();
            let listed: Vec<_> = listed
                .map(|held| Held {
                    lease_seconds: u32::MAX,
                    pass: u32::MAX,
                    ..held
                })
                .collect();
            store.drop_copies(&listed).await.unwrap();
        }
        let mut held: BTreeMap<Digest, (NodeId, Held)> = BTreeMap::new();
        let mut holders: BTreeSet<(Digest, NodeId)> = BTreeSet::new();
        for (node, store) in &self.stores {
            if Some(*node) == self.down {
                continue;
            }
            for blob in store.list(&all).await.unwrap() {
                holders.insert((blob.digest, *node));
                let known = held.entry(blob.digest).or_insert((*node, blob));
                known.1.pass = known.1.pass.max(blob.pass);
                known.1.lease_seconds = known.1.lease_seconds.max(blob.lease_seconds);
                known.1.idle_seconds = known.1.idle_seconds.min(blob.idle_seconds);
            }
        }
        for (digest, (node, blob)) in held {
            for owner in self.owners(digest) {
                let store = &self.stores[&owner];
                if holders.contains(&(digest, owner)) || store.declines(&blob) {
                    continue;
                }
                let bytes = self.stores[&node].read_batch(&[digest]).await.remove(0);
                // The blob may have been evicted to make space for another copy.
                let Ok(bytes) = bytes else { continue };
                // The record of a chunked blob is not named by its hash.
                let copy = Verified::check(digest, bytes).unwrap();
                // A full store may reject a blob that nothing retains.
                let adopted = store.adopt_batch(vec![(copy, blob)]).await.remove(0);
                assert!(
                    matches!(adopted, Ok(_) | Err(Error::Exhausted(_))),
                    "{digest}: {adopted:?}"
                );
            }
        }
    }

    /// Runs the leader's retention pass over all refs, and reports its completion to the stores.
    async fn sweep(&self) {
        let clock = Arc::clone(&self.now);
        sweep_now(RetentionParts {
            me: NodeId(1),
            blobs: self.blobs(),
            peers: Arc::new(self.peers.clone()),
            consensus: Arc::clone(&self.consensus) as _,
            clock: Arc::new(move || clock.load(Relaxed)),
            interval: std::time::Duration::ZERO,
        })
        .await;
        let retention = self.consensus.state().borrow().retention.clone();
        for (node, pass) in retention.reached {
            self.stores[&node].set_retention_pass(pass);
        }
    }

    /// Checks that every retained ref is complete, if it was complete when its retention began.
    /// Returns the number of such refs.
    async fn check(&mut self, day: u64) -> usize {
        let refs = self.refs().await;
        let text = self.consensus.state().borrow().retention.rules.text.clone();
        let rules = Arc::new(Rules::parse(&text).unwrap());
        let admin = self.admin();
        let now = self.now.load(Relaxed);
        let judged = admin.evaluate(&*self.consensus, &rules, &refs, now).await;
        let kept = refs.iter().zip(judged.unwrap());
        let kept = kept.filter(|(_, verdict)| !verdict.by.is_empty());
        let mut whole = BTreeSet::new();
        for ((key, found), verdict) in kept {
            match self.missing_blob(found).await {
                None => drop(whole.insert(found.revision)),
                Some(blob) => {
                    let was_whole = self.whole.contains(&found.revision);
                    assert!(
                        !was_whole,
                        "day {day}: {} is missing {blob}, {verdict:?}",
                        key.uri
                    );
                }
            }
        }
        self.whole = whole;
        self.whole.len()
    }

    /// Returns a blob that a ref needs and that no reachable node has.
    async fn missing_blob(&self, found: &Ref) -> Option<Digest> {
        let manifest = found.value.manifest.unwrap();
        let Some(holder) = self.holder(manifest) else {
            return Some(manifest);
        };
        let listed = holder.read_batch(&[manifest]).await.remove(0).unwrap();
        let blobs = manifest::decode(&listed, found.parts()).unwrap();
        let mut parts = blobs.into_iter().flat_map(|blob| self.parts(blob));
        parts.find(|part| self.holder(*part).is_none())
    }

    /// Returns the store of a reachable node that has the blob.
    fn holder(&self, blob: Digest) -> Option<&Arc<LocalStore>> {
        let live = self.stores.iter().filter(|(id, _)| Some(**id) != self.down);
        let mut live = live.map(|(_, store)| store);
        live.find(|store| store.index.contains(&blob))
    }
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    #[expect(clippy::print_stdout, reason = "shown when the run fails")]
    async fn what_is_kept_stays_whole_for_a_year_and_the_rest_goes() {
        let seed = rand::random();
        let seed = std::env::var("WEIR_SEED").map_or(seed, |text| text.parse().unwrap());
        println!("WEIR_SEED={seed}");
        let mut year = Year::new(seed);
        let mut counts = Vec::new();
        let mut kept = 0;
        for day in 0..DAYS {
            year.now.fetch_add(DAY, Relaxed);
            for store in year.stores.values() {
                store.clock.advance(DAY as u32);
            }
            if day % 9 == 4 {
                let erased = year.lose_a_node();
                year.repair(erased).await;
            }
            if day % 20 == 10 {
                year.change_rules().await;
            }
            if day % 3 == 0 {
                year.change_pins().await;
            }
            for element in 0..ARTIFACTS {
                year.push(day, element).await;
            }
            year.repair(None).await;
            for store in year.stores.values() {
                store.compress_now().await.unwrap();
            }
            year.sweep().await;
            kept += year.check(day).await;
            counts.push(year.refs().await.len());
        }
        let pushed = DAYS * ARTIFACTS - year.rejected;
        println!(
            "{pushed} pushed, {} rejected, refs: {counts:?}",
            year.rejected
        );
        assert!(kept > 5_000, "{kept} are too few to say anything");
        assert!(year.images.len() > 50, "{} images", year.images.len());
        assert!(year.rejected < pushed / 20, "{} rejected", year.rejected);
        assert!(
            year.stores
                .values()
                .all(|store| store.compression().saved_bytes > 0)
        );
        let max_of = |days: &[usize]| days.iter().copied().max().unwrap_or(0);
        let first = max_of(&counts[60..200]);
        let second = max_of(&counts[225..]);
        assert!(second < first * 3 / 2, "{second} refs after {first}");
        assert!(second < pushed as usize / 3, "{second} of {pushed}");
    }
}
