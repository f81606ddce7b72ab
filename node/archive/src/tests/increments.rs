//! Protects: an increment and its bases restore exactly what a full backup would.

use std::io::Write;

use weir_metadata::{NewPin, PinId, testing::commands::set_refs};

use super::*;
use crate::{
    backup_format::Verified,
    backups::{self, Backup, Composer},
};

fn verified(bytes: &[u8]) -> Verified {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    Verified::read(file).unwrap()
}

/// Returns the refs of a backup with their pins, and its records, as sorted text.
fn contents(backup: &Verified) -> Vec<String> {
    let refs = backup.refs().unwrap().map(Result::unwrap).map(|saved| {
        let pins = BTreeSet::from_iter(backup.summary.releases.at(&saved.releases));
        format!("{:?} {pins:?}", saved.row)
    });
    let mut lines: Vec<_> = refs.collect();
    assert_eq!(lines.len() as u64, backup.summary.count);
    lines.extend(
        backup
            .records()
            .unwrap()
            .map(|result| serde_json::to_string(&result.unwrap()).unwrap()),
    );
    lines.sort();
    lines
}

fn push(number: u32, version: u8) -> Command {
    let value = RefValue {
        digest: Digest::of(&[version]),
        manifest: None,
        index_only: true,
        expire_at: None,
        pushed_at: 1,
        pushed_by: "ci".into(),
    };
    let keys = vec![key(&number.to_string())];
    set_refs(keys, value)
}

impl Node {
    async fn with_many_refs(grace_seconds: u32) -> Self {
        let mut node = Node::start(grace_seconds).await;
        for number in 0..300 {
            node.agree(push(number, 0)).await;
        }
        node.sync().await;
        node
    }

    /// Returns the newest backup and its bases, after checking them against a full backup.
    async fn checked_chain(&self) -> Vec<Backup> {
        let listed = backups::list(&self.bucket).await.unwrap();
        let chain = backups::with_bases(&listed, &[&listed[0]].into());
        let mut parts = Vec::new();
        for link in &chain {
            parts.push(verified(&self.object(&link.name).await));
        }
        let restored = parts.remove(0).with_bases(parts).unwrap();
        let mut composer = Composer::begin(self.archive.parts.consensus.clone(), 1, false).unwrap();
        let mut full = Vec::new();
        while let Some((text, _)) = composer.next_part().await.unwrap() {
            full.extend(text);
        }
        full.extend(composer.end("").unwrap().0);
        assert_eq!(contents(&restored), contents(&verified(&full)));
        chain.into_iter().cloned().collect()
    }
}

#[tokio::test]
async fn a_lost_or_altered_base_causes_a_full_backup() {
    let mut node = Node::with_many_refs(3_600).await;
    for deletes in [true, false] {
        node.sync().await;
        let [_, full] = &node.checked_chain().await[..] else {
            panic!("expected one increment")
        };
        if deletes {
            node.bucket.delete(&full.name).await.unwrap()
        } else {
            _ = node
                .bucket
                .put(&full.name, vec!["other".into()])
                .await
                .unwrap()
        }
        assert_ne!(node.findings().await, []);
        node.archive.save_changes().await.unwrap();
        assert_eq!(node.checked_chain().await.len(), 1);
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    #[expect(clippy::print_stdout, reason = "the seed is shown if the test fails")]
    async fn random_changes_survive_merged_increments_and_pruning() {
        const SEED: u64 = 1;
        println!("seed {SEED}");
        let mut rng = StdRng::seed_from_u64(SEED);
        let mut node = Node::with_many_refs(0).await;
        for step in 1..=70 {
            for _ in 0..3 {
                let number = rng.random_range(0..12);
                let key = key(&number.to_string());
                let found = node.archive.parts.consensus.applied_ref(&key).unwrap();
                let refs = Vec::from_iter(found.map(|value| (key, value.revision)));
                let id = PinId {
                    name: rng.random_range(0..3).to_string(),
                    owner: String::new(),
                };
                let pin = Pin {
                    until: None,
                    note: rng.random_range(0..2).to_string(),
                };
                let state = node.archive.state();
                let command = match rng.random_range(0..5) {
                    0 => Command::removal(refs, "test", None),
                    1 => Command::AddPin {
                        refs,
                        new: NewPin {
                            id,
                            pin,
                            force: true,
                        },
                        now: 1,
                    },
                    2 => Command::RemovePin { refs, id },
                    _ => push(number, rng.random_range(0..3)),
                };
                // A command for a removed or pinned ref may be rejected.
                let _ = propose(
                    &node.archive,
                    state.attributed(command, Default::default(), step),
                )
                .await;
            }
            node.sync().await;
            if step % 5 == 0 {
                assert!(
                    (2..=32).contains(&node.checked_chain().await.len()),
                    "step {step}"
                );
            }
        }
        assert!(
            backups::list(&node.bucket).await.unwrap().len() < 40,
            "merged increments stay"
        );
    }
}
