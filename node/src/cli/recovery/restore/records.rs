//! The client of the Backups service: restores releases and blocks, and inspects values.

use std::collections::BTreeMap;

use weir_archive::{
    authenticity::Authenticator,
    backup_format::{Positions, ReleaseTable, SavedRecord, Verified},
};
use weir_metadata::{
    Pin, PinId, Ref, RefKey, RefValue,
    refs::rows::row as row_of_ref,
    releases::{MAX_BATCH_PINS, MAX_BATCH_REFS},
};
use weir_proto::cluster::{
    InspectValuesRequest, PrepareRestoreRequest, RefRow, RestoreBlocksRequest, RestorePinsRequest,
    SavedValue,
    backups_client::BackupsClient,
    inspect_values_response::Value,
    restore_pins_request::{Member, Release},
};

use crate::cli::{
    NodeArgs,
    shared::{connection::Connection, terminal::ProgressLine},
};

pub(super) struct Records {
    client: BackupsClient<Connection>,
    /// Checks backups against the keys of the cluster's archive. Empty unless that was requested.
    pub(super) authenticator: Authenticator,
}

impl Records {
    pub(super) async fn connect(node: &NodeArgs, from_archive: bool) -> anyhow::Result<Self> {
        let mut client = BackupsClient::new(node.connect().await?);
        let request = PrepareRestoreRequest { from_archive };
        let prepared = client.prepare_restore(request).await?.into_inner();
        Ok(Self {
            client,
            authenticator: match &*prepared.authenticator {
                "" => Authenticator::default(),
                json => node.parse(json)?,
            },
        })
    }

    /// Returns the flags of each value, and whether the cluster blocks it.
    pub(super) async fn inspect(&mut self, values: &[SavedValue]) -> anyhow::Result<Vec<Value>> {
        let mut results = Vec::new();
        for values in values.chunks(MAX_BATCH_REFS).map(<[_]>::to_vec) {
            let inspected = self.client.inspect_values(InspectValuesRequest { values });
            results.extend(inspected.await?.into_inner().values);
        }
        Ok(results)
    }

    /// Adds the blocks of a backup, and returns the number of new ones.
    pub(super) async fn restore_blocks(&mut self, backup: &Verified) -> anyhow::Result<u64> {
        let mut reverts = BTreeMap::<_, Vec<_>>::new();
        for record in backup.records()? {
            // Blocks precede the history.
            let SavedRecord::Block { key, target, block } = record? else {
                break;
            };
            reverts
                .entry((block.writer, block.at))
                .or_default()
                .push((key, target));
        }
        let mut count = 0;
        for ((writer, at), blocked) in reverts {
            for values in blocked.chunks(MAX_BATCH_REFS) {
                let values = values.iter().map(blocked_value).collect();
                let writer = writer.clone();
                let restored =
                    self.client
                        .restore_blocks(RestoreBlocksRequest { values, writer, at });
                count += restored.await?.into_inner().count;
            }
        }
        Ok(count)
    }

    /// Adds all releases to the refs that have several. Such refs are first restored with only the
    /// release that lasts longest.
    pub(super) async fn restore_releases(&mut self, backup: &Verified) -> anyhow::Result<()> {
        let mut refs = backup.refs()?;
        let mut progress = ProgressLine::default();
        let mut done = 0;
        loop {
            let mut batch = Vec::new();
            while batch.len() < MAX_BATCH_REFS
                && let Some(saved) = refs.next().transpose()?
            {
                if saved.releases.iter().nth(1).is_some() {
                    batch.push((saved_value(&saved.row), saved.releases));
                }
            }
            if batch.is_empty() {
                progress.end();
                return Ok(());
            }
            let table = &backup.summary.releases;
            let mut is_used = vec![false; table.pins().len()];
            for position in batch.iter().flat_map(|(_, releases)| releases.iter()) {
                is_used[position as usize] = true;
            }
            let used: Vec<u32> = (0..)
                .zip(is_used)
                .filter(|pair| pair.1)
                .map(|pair| pair.0)
                .collect();
            for positions in used.chunks(MAX_BATCH_PINS) {
                let request = pins_request(&batch, table, positions);
                self.client.restore_pins(request).await?;
            }
            done += batch.len();
            progress.show(&format!("the releases of {done} refs"));
        }
    }
}

pub(super) fn saved_value(row: &RefRow) -> SavedValue {
    SavedValue {
        kind: row.kind.clone(),
        instance: row.instance.clone(),
        uri: row.uri.clone(),
        qualifiers: row.qualifiers.clone(),
        blob: row.blob.clone(),
        flags: row.flags,
        archive: row.archive,
    }
}

fn blocked_value((key, digest): &(RefKey, weir_core::Digest)) -> SavedValue {
    let value = RefValue {
        digest: *digest,
        manifest: None,
        index_only: false,
        expire_at: None,
        pushed_at: 0,
        pushed_by: String::new(),
    };
    saved_value(&row_of_ref(key.clone(), Ref::new(value, 0)))
}

/// Builds the request that restores the releases at `positions`, which must be ascending and not
/// empty.
fn pins_request(
    refs: &[(SavedValue, Positions)],
    table: &ReleaseTable,
    positions: &[u32],
) -> RestorePinsRequest {
    let releases = positions.iter().map(|position| {
        let (PinId { name, owner }, Pin { until, note }) = table.pins()[*position as usize].clone();
        Release {
            name,
            owner,
            until,
            note,
        }
    });
    let span = positions[0]..positions[positions.len() - 1] + 1;
    let index = |position| u32::try_from(positions.binary_search(&position).ok()?).ok();
    let refs = refs.iter().map(|(value, releases)| Member {
        value: Some(value.clone()),
        releases: releases.within(span.clone()).filter_map(index).collect(),
    });
    RestorePinsRequest {
        releases: releases.collect(),
        refs: refs.filter(|member| !member.releases.is_empty()).collect(),
    }
}
