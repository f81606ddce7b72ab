//! Tests that a minority of wrong clocks cannot expire anything.

use weir_metadata::testing::commands::pin_refs;

use super::*;

const TODAY: u64 = 100 * DAY;
const FAR_AHEAD: u64 = 5_000 * DAY;

impl Cluster {
    /// Starts five voters, with one ref that expires tomorrow and one that is pinned until then.
    /// Also returns the pinned ref's blob.
    async fn with_timed_refs() -> (Self, Digest) {
        let cluster = Self::start(5);
        cluster.consensus.promote_all();
        cluster.set_clocks([Some(TODAY); 5]);
        let value = RefValue {
            digest: cluster.blob(1).await,
            manifest: None,
            index_only: false,
            expire_at: Some(TODAY + DAY),
            pushed_at: TODAY,
            pushed_by: String::new(),
        };
        cluster.set("expires", value).await;
        let blob = cluster.blob(2).await;
        let refs = vec![(key("pinned"), cluster.push("pinned", blob, None).await)];
        let pin = Some(Pin {
            until: Some(TODAY + DAY),
            note: String::new(),
        });
        let pinned = cluster.consensus.propose(pin_refs(refs, pin));
        pinned.await.unwrap();
        (cluster, blob)
    }

    /// Sets the clock of each node, starting with the leader. `None` takes a node down.
    fn set_clocks(&self, clocks: [Option<u64>; 5]) {
        self.now.store(clocks[0].unwrap(), Ordering::Relaxed);
        for (node, clock) in self.stores.keys().zip(clocks) {
            let up = |clock| Faults {
                clock,
                ..Faults::default()
            };
            self.peers.set(*node, clock.map_or_else(down, up));
        }
    }

    /// Returns `true` if the last retention pass has marked a copy of the blob.
    fn keeps(&self, blob: Digest) -> bool {
        self.passes(blob).contains(&self.state().retention.pass)
    }
}

#[tokio::test(start_paused = true)]
async fn a_minority_of_clocks_that_are_ahead_ends_no_pin_and_no_ref() {
    let right = Some(TODAY);
    let wrong = Some(FAR_AHEAD);
    for clocks in [
        [wrong, right, right, right, right],
        [wrong, wrong, right, right, right],
        [wrong, None, None, wrong, right],
        [right, wrong, wrong, right, right],
    ] {
        let (cluster, pinned) = Cluster::with_timed_refs().await;
        cluster.set_clocks(clocks);
        cluster.sweep().await;
        assert_eq!(cluster.state().retention.pass, 1, "{clocks:?}");
        assert_eq!(cluster.refs().await, ["expires", "pinned"], "{clocks:?}");
        assert!(cluster.keeps(pinned), "{clocks:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn time_is_over_only_when_a_majority_says_so() {
    let (cluster, pinned) = Cluster::with_timed_refs().await;
    let later = Some(TODAY + 2 * DAY);
    cluster.set_clocks([later, later, None, None, None]);
    cluster.sweep().await;
    assert_eq!(cluster.state().retention.pass, 0);
    assert_eq!(cluster.refs().await, ["expires", "pinned"]);

    cluster.set_clocks([later, None, later, None, later]);
    cluster.sweep().await;
    assert_eq!(cluster.state().retention.pass, 1);
    assert_eq!(cluster.refs().await, ["pinned"]);
    assert!(!cluster.keeps(pinned));
}
