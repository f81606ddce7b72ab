//! Checks that a withdrawal is in force on every node when its command ends (guarantee P8).

use std::{sync::Arc, time::Duration};

use rand::RngExt;
use tokio::time::{Instant, sleep};
use weir_core::entropy;
use weir_metadata::{
    Command, ContentHash,
    client_tokens::{ClientToken, TokenEdit},
    consensus::Consensus,
    freshness::{Freshness, LIFETIME},
};

use super::{
    Outcome,
    cluster::{Cluster, pause},
    faults,
    leadership::known_leader,
    raft::set_ref,
    simulate,
};

const NAME: &str = "leaked";
const BLOB: ContentHash = ContentHash([7; 32]);

/// The time that a command may take beyond a node's minute, for an election and its own calls.
const SLACK: Duration = Duration::from_secs(10);

/// A follower, the leader, or any node under a random fault misses the withdrawal of a token, a ref
/// and a blob. Some time later, the fault is healed.
pub(super) fn in_a_partition(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        cluster.begin(3).await;
        let add = [(NAME.into(), Arc::new(ClientToken::default()))].into();
        edit_tokens(
            &cluster,
            TokenEdit {
                add,
                ..TokenEdit::default()
            },
        )
        .await;
        cluster.agree(set_ref(NAME, 1).1).await;
        enforce(&cluster).await;
        assert_eq!(served(&cluster).len(), 9, "each node serves all three");

        let leader = known_leader(&cluster, 0).expect("there is a leader");
        let lone = [Some((leader + 1) % 3), Some(leader), None][seed as usize % 3];
        let failing = async {
            let Some(lone) = lone else {
                faults::one(&cluster).await;
                pause(0..90_000).await;
                return cluster.heal().await;
            };
            for other in (0..3).filter(|other| *other != lone) {
                cluster.network.cut(lone, other);
                cluster.network.cut(other, lone);
            }
        };
        let withdrawing = async {
            let began = Instant::now();
            pause(0..30_000).await;
            withdraw(&cluster).await;
            // The leader knows when it last heard from the follower, and does not wait a whole minute.
            if lone.is_some_and(|node| node != leader) {
                assert!(began.elapsed() < LIFETIME + SLACK, "{:?}", began.elapsed());
            }
            watch(&cluster).await;
        };
        tokio::join!(biased; failing, withdrawing);

        // A restart must not give the node another minute.
        if let Some(lone) = lone {
            cluster.end(lone, entropy::rng().random());
            cluster.start(lone).await;
            watch(&cluster).await;
        }
        cluster.heal().await;
        watch(&cluster).await;
        cluster.converge().await;
    })
}

async fn edit_tokens(cluster: &Cluster, edit: TokenEdit) {
    let replaces = cluster.state().access.revision;
    cluster
        .agree(Command::EditTokens {
            edit,
            rules: None,
            replaces,
        })
        .await;
}

async fn withdraw(cluster: &Cluster) {
    let hashes = [BLOB].into();
    let at = 1;
    cluster.agree(Command::PurgeBlob { hashes, at }).await;
    let key = set_ref(NAME, 1).0;
    let revision = loop {
        let found = cluster
            .any()
            .and_then(|(_, process)| process.consensus.applied_ref(&key).ok()?);
        match found {
            Some(found) => break found.revision,
            None => pause(10..100).await,
        }
    };
    cluster
        .agree(Command::removal(vec![(key, revision)], "", None))
        .await;
    let remove = vec![NAME.into()];
    edit_tokens(
        cluster,
        TokenEdit {
            remove,
            ..TokenEdit::default()
        },
    )
    .await;
    enforce(cluster).await;
}

/// Waits as a command does, through random nodes until one succeeds.
async fn enforce(cluster: &Cluster) {
    loop {
        if let Some((_, process)) = cluster.any() {
            tokio::select! {
                biased;
                () = process.life.cancelled() => {}
                outcome = process.consensus.enforced() => if outcome.is_ok() { return },
            }
        }
        pause(10..100).await;
    }
}

/// Reports a violation if a node serves anything that is withdrawn in the next seconds.
async fn watch(cluster: &Cluster) {
    for _ in 0..100 {
        if let Some(what) = served(cluster).pop() {
            return cluster
                .recorder()
                .violation(format!("{what} after its withdrawal"));
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Describes what the nodes would give to clients now.
fn served(cluster: &Cluster) -> Vec<String> {
    let mut served = Vec::new();
    for number in cluster.running() {
        let node = cluster.process(number).expect("it runs").consensus;
        let state = node.state().borrow().clone();
        let found = node.applied_ref(&set_ref(NAME, 1).0);
        for (what, is_there) in [
            ("token", state.client_tokens.by_name.contains_key(NAME)),
            ("ref", found.is_ok_and(|value| value.is_some())),
            (
                "blob",
                state.cluster.is_some() && !state.blob_purges.contains(&BLOB.0),
            ),
        ] {
            if is_there && node.freshness() != Freshness::Expired {
                served.push(format!("node {number} serves the {what}"));
            }
        }
    }
    served
}
