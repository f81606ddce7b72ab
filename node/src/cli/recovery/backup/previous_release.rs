//! Assembles a backup from several calls, for nodes whose release cannot write one itself.

use std::io::{BufWriter, Write};

use anyhow::Context;
use weir_admin::{sources::upstreams, status::ClusterStatus};
use weir_archive::backup_format::{BackupNode, Head, INLINE_PINS_VERSION, Writer};
use weir_core::clock::unix_now;
use weir_proto::cluster::{DiagnosticsRequest, ListUpstreamsRequest, RefFilter};
use weir_state::{refs::RefCounts, upstreams::Upstreams};

use super::{CANNOT_LIST_REFS, show_progress};
use crate::cli::shared::{
    admin_client, archive_args::current_config, backups::purges, errors::RpcResult,
    terminal::ProgressLine,
};

pub(super) async fn write(
    admin: &mut admin_client::Client,
    status: ClusterStatus,
    is_stale: bool,
    out: &mut dyn Write,
) -> anyhow::Result<RefCounts> {
    let rules = admin.diagnostics(DiagnosticsRequest {}).await?.into_inner();
    let (purges, purged_chunks) = purges(admin).await?;
    let upstreams = list_upstreams(admin).await?;
    let archive = current_config(admin).await?;
    let filter = RefFilter {
        stale: is_stale,
        ..RefFilter::default()
    };
    let rows = admin.list_refs(filter).await;
    let mut rows = rows.context(CANNOT_LIST_REFS)?.into_inner();
    let settings = status.settings.into_iter();
    let nodes = status.nodes.into_iter().map(|node| BackupNode {
        name: node.name,
        id: node.id,
        zone: node.zone,
        host: node.host,
        weight: node.weight,
    });
    let head = Head {
        weir_backup: INLINE_PINS_VERSION,
        version: None,
        removals: Default::default(),
        cluster: status.cluster,
        taken_at: unix_now(),
        stale: is_stale,
        settings: settings.map(|one| (one.name, one.value)).collect(),
        access: rules.access_rules,
        retention: rules.retention_rules,
        purges,
        purged_chunks,
        trust: None,
        base: None,
        tokens: Default::default(),
        sequence: 0,
        nodes: nodes.collect(),
        upstreams,
        archive,
    };
    let mut writer = Writer::begin(BufWriter::new(out), &head)?;
    let mut progress = ProgressLine::default();
    while let Some(row) = rows.message().await? {
        writer.add(row)?;
        show_progress(&mut progress, writer.counts());
    }
    let counts = writer.counts();
    writer.finish(None, "")?;
    Ok(counts)
}

/// Returns the upstreams, or an empty list if the node's release does not support them.
async fn list_upstreams(admin: &mut admin_client::Client) -> anyhow::Result<Upstreams> {
    let request = ListUpstreamsRequest { check: false };
    let listed = admin.list_upstreams(request).await.if_implemented()?;
    let rows = listed.map(|it| it.into_inner().rows).unwrap_or_default();
    let messages = rows.into_iter().filter_map(|row| row.upstream);
    Ok(messages.map(upstreams::from_message).collect())
}
