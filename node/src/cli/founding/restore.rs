//! `weir init --restore`: creates a new cluster whose initial state is a backup.

use std::{cell::RefCell, collections::BTreeMap, io, iter};

use anyhow::{Context, anyhow};
use serde::Serialize;
use weir_archive::backup_format::{Positions, SavedRecord, Verified};
use weir_auth::{
    access::{Access, edit},
    tls::ClusterCa,
};
use weir_core::{
    BlobHash, ClusterId, Digest, NodeId, entropy,
    types::{printable::shell_word, units::display::time_text},
};
use weir_daemon::{
    config::Config,
    data_dir::{DataDir, Founding, Identity, Origin},
};
use weir_metadata::{
    BlobPurges, ClusterState, ClusterVersion, ContentHash, Document, Ref, RefKey, Retention,
    Settings,
    archive::{Archive, CredentialSource, History, signing::Signing},
    client_tokens::ClientTokens,
    records::{self, Row, RowKey},
    refs::{RefCounts, rows::ref_of_row},
    settings::MAX_INITIAL_NODES,
};
use weir_monitor::status::{count_phrase, count_text};
use weir_raft::recovery;

use crate::cli::shared::{
    backups::{
        bases::MissingBackups,
        source::{Opened, Source},
        unknown_history,
    },
    settings::INITIAL_NODES_SETTING,
};

/// The revision that all restored refs and rules get.
const REVISION: u64 = 1;

/// A backup that has been validated completely, so that no part of it can be rejected later.
pub(crate) struct Restorable {
    backup: Verified,
    is_from_bucket: bool,
    is_authentic: bool,
    missing: MissingBackups,
    /// The access rules without anonymous access, if the backup cannot tell whether it had that.
    closed_access: Option<String>,
    counts: RefCounts,
    /// Number of pinned refs whose blobs are not in the archive.
    unarchived_pins: u64,
    purges: BlobPurges,
    /// Refs that are out of order in the file. A snapshot needs them sorted.
    misplaced: BTreeMap<RefKey, Option<Saved>>,
}

/// A ref, and the positions of its releases in the backup.
type Saved = (Ref, Positions);

/// Limitations of a restore into a new cluster, which are reported to the operator.
#[derive(Serialize)]
pub(crate) struct Caveats {
    /// Number of blob purges that stay in force.
    purges: usize,
    unknown_history: String,
    unarchived_pins: u64,
    /// `true` if the backup was checked against a fingerprint.
    authenticated: bool,
    pub(crate) missing_backups: MissingBackups,
    /// `true` if anonymous access was removed from the rules.
    closed: bool,
}

impl Caveats {
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.authenticated {
            lines.push("The backup matches the fingerprint.".into());
        }
        if self.closed {
            lines.push(
                "The backup cannot tell whether WEIR_PRIVATE overrode its rules, so anonymous \
                 clients are denied. To admit them, use --public, or edit the rules."
                    .into(),
            );
        }
        if self.purges > 0 {
            lines.push(format!(
                "Its {} in force.",
                count_phrase(self.purges, "purge of blobs stays", "purges of blobs stay")
            ));
        }
        lines.push(self.unknown_history.clone());
        lines.push(
            "A backup has no blobs, and none were checked: a ref is a miss unless a node or the \
             archive has its blobs."
                .into(),
        );
        if self.unarchived_pins > 0 {
            lines.push(format!(
                "{} the old volumes. Once the nodes run: weir ref verify --pinned",
                count_phrase(
                    self.unarchived_pins,
                    "pinned ref is not archived, and needs",
                    "pinned refs are not archived, and need"
                )
            ));
        }
        lines
    }
}

impl Restorable {
    pub(crate) async fn open(source: &Source<'_>, is_public: bool) -> anyhow::Result<Self> {
        let Opened {
            backup,
            is_authentic,
            missing,
        } = source.open().await?;
        let head = &backup.summary.head;
        let access = Access::read(&head.access).context("the access rules of the backup")?;
        let may_have_been_private =
            access.admits_anonymous() && head.version.is_none() && !is_public;
        let closed_access = may_have_been_private.then(|| edit::close_to_anonymous(&head.access));
        let closed_access = closed_access.transpose()?;
        let mut purges = BlobPurges::default();
        for purge in &backup.summary.head.purges {
            let hashes = purge.hashes.iter();
            let hashes =
                hashes.map(|text| BlobHash::parse(text).map(|hash| ContentHash(hash.hash)));
            let added = purges.add(&hashes.collect::<Result<_, _>>()?, purge.at);
            added.map_err(|reason| anyhow!("a purge of the backup: {reason}"))?;
        }
        if let Some((hash, size)) = backup.summary.head.purged_chunks.split_once('/') {
            let list = Digest::parse(hash, size.parse()?);
            purges.set_purged_chunks(Some(list.context("the purged chunks of the backup")?));
        }
        let mut counts = RefCounts::default();
        let mut misplaced = BTreeMap::new();
        let mut unarchived_pins = 0;
        for found in refs(&backup)? {
            let (key, (row, releases), is_in_order) = found?;
            let is_pinned = row.has_pins() || !releases.is_empty();
            let needs_nodes = row.archive.is_none() && !row.value.index_only;
            unarchived_pins += u64::from(is_pinned && needs_nodes);
            counts.add(row.value.pushed_at, is_pinned);
            if !is_in_order {
                misplaced.insert(key, Some((row, releases)));
            }
        }
        Ok(Self {
            backup,
            is_from_bucket: source.is_bucket(),
            is_authentic,
            missing,
            closed_access,
            counts,
            unarchived_pins,
            purges,
            misplaced,
        })
    }

    /// Returns the settings of the backup. Unless this node has a copy of every blob, the cluster
    /// waits for as many nodes as it had. It would otherwise withdraw refs whose blobs are on the
    /// other nodes.
    ///
    /// A restore from the bucket onto an empty volume assumes that the other nodes are lost too,
    /// and serves immediately.
    pub(crate) fn settings(&self, keeps_blobs: bool) -> anyhow::Result<Settings> {
        let head = &self.backup.summary.head;
        let mut settings = Settings::default();
        for (name, value) in head
            .current_settings()
            .filter(|setting| setting.0 != INITIAL_NODES_SETTING)
        {
            let set = settings.set(name, value);
            set.map_err(|error| anyhow!("the setting {name:?} of the backup: {error}"))?;
        }
        let nodes = u32::try_from(head.nodes.len())?;
        let waits = if keeps_blobs {
            nodes > settings.replicas
        } else {
            !self.is_from_bucket
        };
        if waits {
            settings.initial_nodes = nodes.clamp(1, MAX_INITIAL_NODES);
        }
        Ok(settings)
    }

    /// Returns a sentence for the operator that summarizes what is restored.
    pub(crate) fn summary(&self) -> String {
        let RefCounts { refs, pinned, .. } = self.counts;
        let head = &self.backup.summary.head;
        let rules = match head.access.trim() {
            "" => "no access rules",
            _ => "its access rules",
        };
        let taken = match head.taken_at {
            0 => String::new(),
            at => format!(" of {}", time_text(at)),
        };
        format!(
            "It starts from the backup{taken}: {} ({pinned} pinned), and {rules}.",
            count_text(refs, "ref")
        )
    }

    /// Returns which protections of the old cluster carry over, and what the backup cannot
    /// guarantee.
    pub(crate) fn caveats(&self) -> Caveats {
        let head = &self.backup.summary.head;
        Caveats {
            purges: head.purges.len(),
            unknown_history: unknown_history(head),
            unarchived_pins: self.unarchived_pins,
            authenticated: self.is_authentic,
            missing_backups: self.missing.clone(),
            closed: self.closed_access.is_some(),
        }
    }

    /// Returns advice for the operator about the archive, if the backup has one.
    pub(crate) fn archive_hints(&self) -> Vec<String> {
        let Some(archive) = &self.backup.summary.head.archive else {
            return Vec::new();
        };
        let credentials = match &archive.bucket.credentials {
            CredentialSource::File { path, .. } => path,
            CredentialSource::Environment => "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            CredentialSource::InstanceMetadata => "an instance role",
            CredentialSource::WebIdentity => "AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN",
            CredentialSource::Container => "the role of its container",
        };
        vec![
            format!(
                "Archived refs are read from the bucket, for which every node needs {credentials}."
            ),
            format!(
                "This cluster does not write to the bucket. Once the old cluster is gone for \
                 certain: weir archive set {} --take-over",
                shell_word(&archive.bucket.url)
            ),
        ]
    }

    /// Creates the data directory of the first node. Like every founding node, it adds itself to
    /// the node table at its first start.
    pub(crate) fn create(
        self,
        config: &Config,
        mut founding: Founding,
        node: NodeId,
        ca: &ClusterCa,
    ) -> anyhow::Result<ClusterId> {
        let head = &self.backup.summary.head;
        let cluster = ClusterId::mint(&mut entropy::rng());
        let document = |text: &str| Document {
            text: text.to_owned(),
            revision: if text.is_empty() { 0 } else { REVISION },
        };
        let access = self.closed_access.as_ref().unwrap_or(&head.access);
        let (records, blocks) = blocks_and_history(&self.backup)?;
        let state = ClusterState {
            blocks,
            cluster: Some(cluster),
            version: ClusterVersion::NEWEST,
            settings: founding.settings.clone(),
            access: document(access),
            client_tokens: ClientTokens {
                by_name: head.tokens.clone().into(),
                ..ClientTokens::default()
            },
            blob_purges: self.purges,
            purges: head.removals.clone(),
            retention: Retention {
                rules: document(&head.retention),
                changed: REVISION,
                pinned: if self.counts.pinned > 0 { REVISION } else { 0 },
                ..Retention::default()
            },
            upstreams: head.upstreams.clone(),
            archive: head.archive.clone().map(|config| Archive {
                // What follows a missing backup counts as later history, which suspends collection.
                history: match self.missing.complete_up_to().unwrap_or(head.sequence) {
                    0 => History::default(),
                    sequence => History::up_to(sequence),
                },
                signing: head.trust.clone().map(Signing::without_key),
                ..Archive::new(config)
            }),
            ..ClusterState::default()
        };
        founding.access.clone_from(access);
        let identity = Identity::new(cluster, node, &config.node.name, Origin::Founder(founding));
        let sorted = refs(&self.backup)?.filter_map(|found| match found {
            Ok((key, row, is_in_order)) => is_in_order.then_some(Ok((key, row))),
            Err(error) => Some(Err(io::Error::other(error))),
        });
        let records = RefCell::new(records);
        let table = &self.backup.summary.releases;
        let refs = recovery::with_changes(sorted, self.misplaced).map(|saved| {
            let (key, (mut row, releases)) = saved?;
            records
                .borrow_mut()
                .add_ref(&mut row, table.pins(), releases.iter())
                .map_err(io::Error::other)?;
            Ok((RowKey::Ref(key), Row::Ref(row)))
        });
        // The releases are complete only after the last ref.
        let records = iter::once_with(|| records.take().finish()).flat_map(|finished| {
            let (records, error) = match finished {
                Ok(records) => (records, None),
                Err(error) => (Vec::new(), Some(Err(io::Error::other(error)))),
            };
            let rows = records.into_iter();
            rows.map(|(key, record)| Ok((RowKey::Record(key), Row::Record(record))))
                .chain(error)
        });
        let fill = |disk| recovery::seed_rows(disk, node, REVISION, state, refs.chain(records));
        DataDir::create_filled(&config.node.data, &identity, ca, fill)?;
        Ok(cluster)
    }
}

/// Reads the records that do not depend on refs. Also returns the number of blocks.
fn blocks_and_history(backup: &Verified) -> anyhow::Result<(records::Founding, u64)> {
    let mut records = records::Founding::default();
    let mut blocks = 0;
    for record in backup.records()? {
        match record? {
            SavedRecord::Block { key, target, block } => {
                records.add_block(key, target, block);
                blocks += 1;
            }
            SavedRecord::History { lane, entry } => records.add_entry(lane, *entry)?,
            SavedRecord::Discarded { lane, until } => records.set_discarded_until(lane, until)?,
            SavedRecord::Release { .. } | SavedRecord::Removed(_) => {}
        }
    }
    Ok((records, blocks))
}

/// Iterates over the refs of a backup. Each comes with `true` if its key is greater than all
/// previous keys.
fn refs(
    backup: &Verified,
) -> anyhow::Result<impl Iterator<Item = anyhow::Result<(RefKey, Saved, bool)>>> {
    let mut greatest: Option<RefKey> = None;
    Ok(backup.refs()?.map(move |saved| {
        let saved = saved?;
        let read = ref_of_row(saved.row, REVISION);
        let (key, row) = read.map_err(|reason| anyhow!("a ref of the backup: {reason}"))?;
        let is_in_order = greatest.as_ref().is_none_or(|greatest| *greatest < key);
        if is_in_order {
            greatest = Some(key.clone());
        }
        Ok((key, (row, saved.releases), is_in_order))
    }))
}
