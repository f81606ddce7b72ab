//! The request count and rate of archiving, and a pull from the bucket compared with a local pull.

use std::time::Instant;

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    faults::http_proxy::HttpProxy,
    harness::{object_storage::ObjectStorage, support::run_weir},
};

use super::{
    MIB,
    cluster::{Measured, Setup, TIMEOUT, pull_seconds, push_and_settle},
};
use crate::common::{imported_tree::ImportedTree, table::Figures};

/// Measures one round. The bucket is empty before and after it.
pub(super) fn measure(
    setup: Setup<'_>,
    storage: &ObjectStorage,
    [tree, random]: [&ImportedTree; 2],
    figures: &mut Figures,
) -> Result<()> {
    let proxy = HttpProxy::to(storage.endpoint().trim_start_matches("http://").parse()?)?;
    archive(setup, storage, &proxy, "Incompressible", random, figures)?;
    clear(storage)?;
    let original = archive(setup, storage, &proxy, "Compressible", tree, figures)?;
    let local = pull_seconds(tree, original.cluster.url())?;
    drop(original);

    let restore = [vec!["--restore".into(), storage.url()], storage.args()].concat();
    let restored = setup.restore(&Vec::from_iter(restore.iter().map(String::as_str)))?;
    let archived = pull_seconds(tree, restored.cluster.url())?;
    figures.add("Local pull, s", local);
    figures.add("Pull from the bucket, s", archived);
    figures.add("Bucket ÷ local (target: 2)", archived / local);
    restored.report_memory("Pull from the bucket", figures)?;
    setup.report_budget(figures);
    // This also ends the background copy from the bucket.
    drop(restored);
    clear(storage)
}

/// Archives an artifact from a new cluster, and returns the cluster.
fn archive(
    setup: Setup<'_>,
    storage: &ObjectStorage,
    proxy: &HttpProxy,
    data: &str,
    tree: &ImportedTree,
    figures: &mut Figures,
) -> Result<Measured> {
    let mut measured = setup.start()?;
    push_and_settle(tree, &mut measured.cluster)?;
    measured.restart()?;
    let fleet = &measured.cluster.fleet;
    let url = storage.url();
    let endpoint = proxy.url();
    let credentials = storage.credentials_file().display().to_string();
    let bucket = ["--endpoint", &endpoint, "--credentials", &credentials];
    run_weir(fleet, 0, &[&["archive", "set", &url], &bucket[..]].concat())?;
    let sync = ["archive", "sync", "--node", &fleet.node(0).admin];
    fleet.weir(0, &sync, TIMEOUT)?;
    proxy.take_requests();

    let start = Instant::now();
    run_weir(fleet, 0, &["ref", "pin", "*"])?;
    fleet.weir(0, &sync, TIMEOUT)?;
    let seconds = start.elapsed().as_secs_f64();

    let requests = proxy.take_requests();
    let for_packs = requests
        .iter()
        .filter(|request| request.target.contains("/packs/"));
    let for_packs = for_packs.count() as f64;
    let packs = storage.list("packs/")?;
    ensure!(!packs.is_empty(), "nothing was archived");
    let stored = packs.iter().map(|(_, size)| *size as f64).sum::<f64>() / MIB;
    let mib = tree.bytes()? as f64 / MIB;
    for (row, result) in [
        ("archiving, MiB/s", mib / seconds),
        ("packs ÷ artifact", stored / mib),
        (
            "pack requests per 64 MiB (target: 2)",
            for_packs * 64.0 / mib,
        ),
        (
            "other requests, in total",
            requests.len() as f64 - for_packs,
        ),
    ] {
        figures.add(format!("{data}: {row}"), result);
    }
    measured.report_memory(data, figures)?;
    Ok(measured)
}

fn clear(storage: &ObjectStorage) -> Result<()> {
    let objects = storage.list("")?;
    objects
        .iter()
        .try_for_each(|(name, _)| storage.delete(name))
}
