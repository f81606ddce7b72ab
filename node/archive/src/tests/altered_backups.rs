//! Protects: a cluster detects every way of altering its backups, and that changes are backed up
//! without a round.

use serde_json::Value;
use weir_metadata::{NewPin, PinId, archive::BackupId, testing::commands::set_refs};

use super::*;
use crate::{
    audit::Depth,
    backup_format::{Head, Writer, generate_key},
    backups::Backup,
    keys::Inherit,
};

impl Node {
    async fn backups(&self) -> Vec<Backup> {
        backups::list(&self.bucket).await.unwrap()
    }

    async fn text(&self, backup: &Backup) -> String {
        let text = zstd::decode_all(&*self.object(&backup.name).await);
        String::from_utf8(text.unwrap()).unwrap()
    }

    async fn overwrite(&self, backup: &Backup, text: impl Into<Bytes>) {
        self.bucket
            .put(&backup.name, vec![text.into()])
            .await
            .unwrap();
    }

    fn head(&self) -> Head {
        let state = self.archive.state();
        Head::of(state.cluster.unwrap(), &state, 1)
    }

    /// Runs a background audit, and returns the backups that the status then reports as altered.
    async fn altered(&self) -> Vec<String> {
        self.archive.audit(Depth::Background).await.unwrap();
        let signing = self.archive.state().archive.clone().unwrap().signing;
        signing.unwrap().unacknowledged().cloned().collect()
    }

    /// Makes a change as an operator, and returns the number of backups that follow without a round.
    async fn backups_after(&self, command: Command) -> usize {
        let before = self.backups().await.len();
        self.agree(
            self.archive
                .state()
                .attributed(command, Default::default(), 1),
        )
        .await;
        for _ in 0..2 {
            self.archive.save_changes().await.unwrap();
        }
        self.backups().await.len() - before
    }
}

/// Replaces a word of a backup, and corrects its checksum.
fn edited(text: &str, [old, new]: [&str; 2], keeps_signature: bool) -> String {
    let (body, end) = text.trim_end().rsplit_once('\n').unwrap();
    assert!(body.contains(old), "{body}");
    let body = body.replace(old, new) + "\n";
    let mut end: Value = serde_json::from_str(end).unwrap();
    end["sha256"] = ContentHash(Digest::of(body.as_bytes()).hash)
        .to_string()
        .into();
    if !keeps_signature {
        end["signature"].take();
    }
    format!("{body}{end}\n")
}

#[tokio::test]
async fn every_kind_of_alteration_is_noticed_in_old_and_new_backups() {
    let mut node = Node::start(3_600).await;
    node.release("release", &files([1])).await;
    node.sync().await;
    node.sync().await;
    let listed = node.backups().await;
    for (backup, other) in [(&listed[0], &listed[1]), (&listed[1], &listed[0])] {
        let text = node.text(backup).await;
        let (stranger, _) = generate_key().unwrap();
        let forged = Writer::begin(Vec::new(), &node.head()).unwrap();
        let forged = forged.finish(Some(&stranger), &backup.name).unwrap();
        for altered in [
            edited(&text, ["release", "other"], true),
            edited(&text, ["release", "other"], false),
            edited(&text, ["backup\":2", "backup\":1"], false),
            String::from_utf8(forged).unwrap(),
            node.text(other).await,
            text[..text.len() / 2].to_owned(),
        ] {
            assert_eq!(node.altered().await, [""; 0]);
            let original = node.object(&backup.name).await;
            node.overwrite(backup, altered.clone()).await;
            assert_eq!(node.altered().await, [&*backup.name], "{altered}");
            assert_eq!(node.findings().await.len(), 1);
            node.overwrite(backup, original).await;
        }
    }
}

#[tokio::test]
async fn an_altered_or_deleted_newest_backup_is_superseded() {
    let mut node = Node::start(3_600).await;
    assert_eq!(node.findings().await.len(), 1, "there is no backup yet");
    node.sync().await;
    for deletes in [true, false] {
        let newest = node.backups().await.remove(0);
        if deletes {
            node.bucket.delete(&newest.name).await.unwrap()
        } else {
            node.overwrite(&newest, "other").await
        }
        node.altered().await;
        node.archive.save_changes().await.unwrap();
        assert!(node.backups().await[0] > newest);
    }
    assert_eq!(node.altered().await.len(), 1);
    node.archive.acknowledge_rejected_backups().await.unwrap();
    assert_eq!(node.findings().await, []);
}

#[tokio::test]
async fn a_backup_from_before_signatures_is_protected_by_its_checksum() {
    let mut node = Node::start(3_600).await;
    let head = Head {
        weir_backup: 1,
        ..node.head()
    };
    let text = Writer::begin(Vec::new(), &head).unwrap().finish(None, "");
    let text = String::from_utf8(text.unwrap()).unwrap();
    let backup =
        |token| Backup::new(BackupId { sequence: 1, token }, node.archive.now(), false).unwrap();
    let old = backup(1);
    let planted = backup(2);
    node.overwrite(&old, text.clone()).await;
    node.sync().await;
    assert_eq!(node.altered().await, [""; 0]);

    node.overwrite(
        &old,
        edited(&text, ["stale\":false", "stale\":true"], false),
    )
    .await;
    node.overwrite(&planted, text).await;
    assert_eq!(node.altered().await, [old.name, planted.name]);
}

#[tokio::test]
async fn a_replaced_key_stays_valid_only_for_the_backups_of_its_time() {
    let mut node = Node::start(3_600).await;
    node.sync().await;
    let before = node.archive.state().archive.clone().unwrap();
    let renewed = node
        .archive
        .establish_key(&node.bucket, Inherit::Nothing, true);
    renewed.await.unwrap();
    node.archive.save_changes().await.unwrap();
    assert_eq!(node.altered().await, [""; 0]);

    let newest = node.backups().await.remove(0);
    let forged = Writer::begin(Vec::new(), &node.head()).unwrap();
    node.overwrite(
        &newest,
        forged.finish(before.signing_key(), &newest.name).unwrap(),
    )
    .await;
    assert_eq!(node.altered().await, [newest.name]);
    assert!(format!("{before:?}").contains("SigningKey(..)"));
}

#[tokio::test]
async fn rules_pins_and_unpins_are_backed_up_in_the_middle_of_a_round() {
    let mut node = Node::start(3_600).await;
    node.release("a", &files([1])).await;
    node.sync().await;
    let round = Round::begin(&node.archive, &node.config, &mut 0)
        .await
        .unwrap();
    let refs = vec![(key("a"), node.get("a").revision)];
    let id = PinId {
        name: "1.0".into(),
        owner: "token:ci".into(),
    };
    let new = NewPin {
        id: id.clone(),
        pin: node.get("a").longest_pin().unwrap().clone(),
        force: false,
    };
    let block = Some(weir_metadata::push::Block {
        writer: "token:bad".into(),
        at: 1,
    });
    for command in [
        Command::SetAccess {
            text: "# closed".into(),
            replaces: 0,
        },
        Command::AddPin {
            refs: refs.clone(),
            new,
            now: 1,
        },
        Command::RemovePin { refs, id },
        Command::BlockPushes {
            pushes: vec![(key("a"), Digest::of(b"bad"))],
            block,
        },
    ] {
        assert_eq!(node.backups_after(command.clone()).await, 1, "{command:?}");
    }
    let keys = vec![key("pushed")];
    let value = node.get("a").value;
    assert_eq!(node.backups_after(set_refs(keys, value)).await, 0);
    round.check_current().unwrap();
    let listed = node.backups().await;
    assert!(
        backups::last_of_refs(&listed, 0).eq([&listed[2]]),
        "{listed:?}"
    );
}

#[tokio::test]
async fn the_old_value_of_a_replaced_ref_stays_restorable_for_the_grace_period() {
    let mut node = Node::start(3_600).await;
    let old = files(1..=3);
    node.release("a", &old).await;
    node.sync().await;
    let last = node.backups().await.remove(0);
    node.pin("a", false).await;
    node.release("a", &files([4])).await;
    for _ in 0..5 {
        node.sync().await;
    }
    node.store.clear();
    assert!(node.has(&old).await && node.backups().await.contains(&last));
}
