//! Migration of a data directory from format 1, at the start of `weir serve`.
//!
//! ```text
//! 1 check    free space, addresses, the CA                  the old version can still start
//! 2 stage    write migration/new/, read it back, compare    the old version can still start
//! 3 switch   rename old and new into each other's places    only this version can go on
//! 4 clean    delete migration/
//! ```
//!
//! Each node migrates independently. If it is killed, the next start resumes: staging changes no
//! old file and retains the blobs that it has copied, and each step of the switch can be repeated.
//! `docs/design/storage.md#migration-of-format-1` discusses the alternatives.

mod blobs;
mod progress;
mod switch;
#[cfg(test)]
mod tests;

use std::{fs, io, os::unix::fs::MetadataExt, path::Path, sync::Arc};

use anyhow::{Context, bail, ensure};
use tracing::{info, warn};
use weir_auth::tls::ClusterCa;
use weir_core::{
    disk::{Disk, RealDisk, replace_file},
    types::units::display::bytes_text,
};
use weir_raft::import;

use self::progress::Progress;
use super::format1::{self, raft::RaftFiles};
use crate::{
    config::{Config, NodeConfig},
    data_dir::{
        BLOBS, BOOTS_FILE, CA_FILE, DataDirError, IDENTITY_FILE, Origin, RAFT, STATE,
        create_subdirectory, lock, read_identity, remove_tree,
    },
};

/// Working directory of a migration. Its subdirectories `NEW` and `OLD` hold the new and the old
/// files.
const WORK: &str = "migration";
const NEW: &str = "new";
const OLD: &str = "old";

/// Extra space needed for the journals' zero padding, and for the free space that writing a
/// snapshot requires.
const SPARE_BYTES: u64 = 32 << 20;

/// Migrates the data directory if it has format 1, or finishes an interrupted migration. Does
/// nothing otherwise. The future blocks its thread, and may safely be dropped at any point.
pub(super) async fn migrate(config: &Config) -> anyhow::Result<()> {
    let data = &config.node.data;
    let is_current = || matches!(read_identity(data), Ok(Some(_)));
    if old_format(data).is_none() && !(is_current() && data.join(WORK).exists()) {
        return Ok(());
    }
    let _lock = lock(data)?;
    if is_current() {
        return Ok(switch::Step::Clean.run(data)?);
    }
    if old_format(data) == Some(format1::VERSION) {
        info!(path = %data.display(), "migrating the data directory from format 1");
        stage(config).await.with_context(|| {
            let data = data.display();
            format!("{data} is not migrated yet; its files of format 1 are unchanged")
        })?;
    }
    for step in switch::steps() {
        let failed = || format!("cannot finish the migration of {}", data.display());
        step.run(data).with_context(failed)?;
    }
    ensure!(
        is_current(),
        "{} is missing: the migration cannot continue",
        data.join(WORK).display()
    );
    info!("the data directory is migrated");
    if !config.has_client_tls() && !config.tls.allow_insecure_push {
        warn!("pushes from other machines now need TLS, or tls.allow_insecure_push = true");
    }
    Ok(())
}

fn old_format(data: &Path) -> Option<u32> {
    match read_identity(data) {
        Err(DataDirError::NotMigrated { found, .. }) => Some(found),
        _ => None,
    }
}

/// Writes and verifies everything in `migration/new`.
async fn stage(config: &Config) -> anyhow::Result<()> {
    let data = &config.node.data;
    let identity = format1::identity(data)?;
    let boots = format1::boots(data)?;
    let store = format1::blobs::Store::open(data).context("cannot list the blobs")?;
    check_one_volume(data)?;
    let free = RealDisk::new(data).free_bytes()?;
    check_space(needed_bytes(config, &store)?, free)?;
    let raft = RaftFiles::open(data).context(RAFT_ADVICE)?;
    let is_alone = match &raft.nodes()[..] {
        [] => identity.origin != Origin::Joined,
        nodes => nodes == [identity.node],
    };
    if !is_alone {
        check_peer_address(config)?;
    }
    let work = create_subdirectory(data, WORK)?;
    provide_ca(data, is_alone)?;

    create_subdirectory(&work, OLD)?;
    let new = create_subdirectory(&work, NEW)?;
    // Convert the Raft files from scratch, since the old version may have run after an earlier
    // attempt.
    remove_tree(&new.join(RAFT))?;
    let copied = copy_raft(&raft, &create_subdirectory(&new, RAFT)?).await;
    copied.context(RAFT_ADVICE)?;
    create_subdirectory(&new, STATE)?;
    blobs::copy(&store, &create_subdirectory(&new, BLOBS)?, &config.store).await?;
    if let Some(boots) = boots {
        write_json(&new, BOOTS_FILE, &boots)?;
    }
    Ok(write_json(&new, IDENTITY_FILE, &identity)?)
}

const RAFT_ADVICE: &str = "cannot convert raft/. If it is damaged, migrate the other nodes, and \
                           let this one join them again with an empty directory";

/// Checks that all subdirectories are on one file system, because the switch renames them.
fn check_one_volume(data: &Path) -> anyhow::Result<()> {
    let device = fs::metadata(data)?.dev();
    for path in [RAFT, STATE, BLOBS].map(|name| data.join(name)) {
        if let Ok(found) = fs::symlink_metadata(&path) {
            ensure!(
                found.is_dir() && found.dev() == device,
                "{} is a link or a mount point; make it a plain directory",
                path.display()
            );
        }
    }
    Ok(())
}

/// Returns the free space that the remainder of the migration needs.
fn needed_bytes(config: &Config, store: &format1::blobs::Store) -> io::Result<u64> {
    let data = &config.node.data;
    // The new encoding includes field names, and takes up to three times as much space.
    let raft =
        3 * (tree_bytes(&data.join("raft/log"))? + tree_bytes(&data.join("raft/snapshots"))?);
    let staged = tree_bytes(&data.join(WORK).join(NEW))?;
    Ok((blobs::needed_bytes(store, &config.store) + raft + SPARE_BYTES).saturating_sub(staged))
}

fn check_space(needed: u64, free: u64) -> anyhow::Result<()> {
    ensure!(
        needed <= free,
        "the migration needs {} of free space for a copy of the data, and the volume has {}. \
         Enlarge the volume, move the directory to a larger one, or run the old version with a \
         lower store.capacity_bytes until it has evicted enough",
        bytes_text(needed),
        bytes_text(free)
    );
    Ok(())
}

/// Fails if the migration would change the advertised peer address. The old version advertised
/// `node.host` by default, and this one advertises the machine's name. If the other nodes cannot
/// resolve that name, they would lose contact as soon as this node announced it.
fn check_peer_address(config: &Config) -> anyhow::Result<()> {
    let host = &config.node.host;
    let listen = config.listen.peer;
    let is_default = config.advertise.peer.is_none() && listen.ip().is_unspecified();
    ensure!(
        !is_default || *host == NodeConfig::default().host,
        "node.host is no longer used as an address. Set advertise.peer = \"{host}:{}\"",
        listen.port()
    );
    Ok(())
}

/// Ensures that `ca.pem` exists. Format 1 nodes share no secret with which to authenticate each
/// other, so the CA's key cannot be sent over the network and an operator has to copy it.
fn provide_ca(data: &Path, is_alone: bool) -> anyhow::Result<()> {
    let file = data.join(CA_FILE);
    if file.try_exists()? {
        let ca = ClusterCa::read(&file)?;
        let usable = ca.issue_for_clients(vec!["localhost".into()]);
        usable.with_context(|| format!("{} is not a CA with its key", file.display()))?;
        // Rewrite the file, because a manual copy may be readable by other users.
        return ca.write(&file);
    }
    if is_alone {
        return ClusterCa::create()?.write(&file);
    }
    let proposal = data.join(WORK).join(CA_FILE);
    if !proposal.try_exists()? {
        ClusterCa::create()?.write(&proposal)?;
    }
    bail!(
        "the nodes of a cluster now need a common CA, and this one has no {}. If another node has \
         that file, copy it here. Otherwise copy {} to {CA_FILE} in the data directory of every \
         node, this one included. It holds a private key: use a secure channel, such as scp. Then \
         start the nodes again",
        file.display(),
        proposal.display()
    )
}

async fn copy_raft(old: &RaftFiles, dir: &Path) -> io::Result<()> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new(dir));
    if let Some(snapshot) = &old.snapshot {
        let mut progress = Progress::new("converting the refs of the snapshot", None);
        let refs = snapshot.refs()?.inspect(|_| progress.advance(1));
        let refs = import::write_snapshot(Arc::clone(&disk), snapshot.header.clone(), refs)?;
        info!(refs, "the snapshot is converted and verified");
    }
    let count = old.log.entry_count();
    let mut progress = Progress::new("converting the Raft log", Some(count));
    let entries = old.log.entries().inspect(|_| progress.advance(1));
    import::write_log(disk, old.log.marks, entries).await?;
    info!(entries = count, "the Raft log is converted and verified");
    Ok(())
}

fn write_json(dir: &Path, name: &str, value: &impl serde::Serialize) -> io::Result<()> {
    let mut text = serde_json::to_vec_pretty(value)?;
    text.push(b'\n');
    replace_file(&RealDisk::new(dir), Path::new(name), &text)
}

/// Returns the total size of all files below a directory, or 0 if it is missing.
fn tree_bytes(dir: &Path) -> io::Result<u64> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries?,
    };
    let bytes = |entry: io::Result<fs::DirEntry>| {
        let entry = entry?;
        match entry.metadata()? {
            found if found.is_dir() => tree_bytes(&entry.path()),
            found => Ok(found.len()),
        }
    };
    entries.map(bytes).sum()
}
