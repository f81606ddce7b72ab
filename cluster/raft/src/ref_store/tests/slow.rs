//! A test of the size of the ref store below a running Raft.

use std::time::Duration;

use weir_core::{
    ClusterId, NodeId,
    disk::{Disk, RealDisk},
};
use weir_metadata::{
    Settings,
    consensus::Consensus,
    testing::{commands::set_refs, states::joining_member},
};
use weir_replication::peer::dial::plain;

use super::*;
use crate::{
    LogStore, RaftConsensus, Setup, Standing, StateCache, ref_store::database::CHANGES_BYTES,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_database_that_outgrows_its_table_is_replaced_before_a_snapshot_is_due() {
    const REF_BYTES: u64 = 4_000;
    const KEYS: u64 = 100;
    let dir = tempfile::tempdir().unwrap();
    let raft_dir = dir.path().join("raft");
    let state_dir = dir.path().join("state");
    fs::create_dir(&raft_dir).unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new(&raft_dir));
    let log = LogStore::open(Arc::clone(&disk), Default::default()).unwrap();
    let setup = Setup {
        cluster: ClusterId(1),
        me: NodeId(7),
        config: Default::default(),
        location: Default::default(),
        standing: Standing::new(None),
        clock: Arc::new(|| 0),
        state_cache: StateCache::load(&*disk).unwrap(),
        removed_refs: Arc::new(|_| {}),
        disk,
        state_dir: state_dir.clone(),
        dial: plain(),
        removal_notice: Default::default(),
    };
    let node = RaftConsensus::start(setup, log).await.unwrap();
    let founder = joining_member("one", "a");
    let founding = node.init_cluster(Settings::default(), String::new(), founder);
    founding.await.unwrap();
    let first = state_dir.join(database_dirs(&state_dir).remove(0));

    let mut pushed = Vec::new();
    while first.exists() && pushed.len() as u64 * REF_BYTES <= CHANGES_BYTES {
        let numbers = pushed.len() as u64..pushed.len() as u64 + KEYS;
        let keys = Vec::from_iter(numbers.map(key));
        pushed.extend(keys.clone());
        let value = RefValue {
            pushed_by: "x".repeat(REF_BYTES as usize),
            ..value(1)
        };
        let command = set_refs(keys, value);
        node.propose(command).await.unwrap();
    }
    let replaced = async {
        while first.exists() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let replaced = tokio::time::timeout(Duration::from_secs(300), replaced).await;
    replaced.expect("the first database was not replaced");
    for key in &pushed {
        assert!(node.machine.get_ref(key).unwrap().is_some(), "{key:?}");
    }
    node.shutdown_and_join().await;
}
