//! The directory in which a proxy keeps blobs.
//!
//! Each running proxy locks a subdirectory, and has a blob store there. A store that was deleted,
//! is damaged or has filled its volume is replaced by an empty one. The proxy works without a store
//! meanwhile.

use std::{
    env,
    fs::{self, DirBuilder, File},
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use weir_core::{
    blob::{BlobStore, Lease},
    disk::{Disk, RealDisk},
    report::VolumeState,
    task::{spawn, spawn_blocking},
    types::units::display::bytes_text,
};
use weir_proxy::Host;
use weir_store::{Capacity, Durability, LocalStore, StoreConfig};

use crate::cli::shared::terminal::{note, warn_once};

/// Minimum size of a store.
pub(super) const MIN_BYTES: u64 = 64 << 20;

/// The free space below which a store is deleted, because the build needs the space more.
const MIN_FREE_BYTES: u64 = 1 << 30;

/// Maximum number of proxies that keep blobs in one directory at the same time.
const MAX_PROXIES: usize = 16;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Pause after a store could not be opened, as on a full disk.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Time for which the proxy waits for the disk when it starts or stops.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Directory {
    path: Option<PathBuf>,
    capacity_bytes: u64,
    // A blocking mutex, held only to copy or replace the value.
    current: Mutex<Option<Arc<Claimed>>>,
}

/// A subdirectory that this process has locked.
struct Claimed {
    store: Arc<LocalStore>,
    path: PathBuf,
    /// The identity of the store's directory, which tells whether it has been deleted since.
    inode: u64,
    is_stalled: AtomicBool,
    _lock: File,
}

impl Directory {
    /// Opens the directory, and looks after it from then on.
    pub(super) async fn open(path: Option<PathBuf>, capacity_bytes: u64) -> Arc<Self> {
        let this = Arc::new(Self {
            path: path.or_else(default_path),
            capacity_bytes,
            current: Mutex::default(),
        });
        let (opened, is_open) = tokio::sync::oneshot::channel();
        let directory = Arc::downgrade(&this);
        spawn(async move {
            let mut pause = check(&directory).await;
            let _ = opened.send(());
            while let Some(time) = pause {
                sleep(time).await;
                pause = check(&directory).await;
            }
        });
        let _ = timeout(DISK_TIMEOUT, is_open).await;
        this
    }

    /// Saves the index, so that the next start is quick.
    pub(super) async fn close(&self) {
        if let Some(claimed) = self.current() {
            let _ = timeout(DISK_TIMEOUT, spawn_blocking(move || claimed.store.close())).await;
        }
    }

    fn current(&self) -> Option<Arc<Claimed>> {
        self.current.lock().clone()
    }

    /// Opens a store unless there is a working one. Blocks.
    fn repair(&self) -> anyhow::Result<()> {
        if let Some(claimed) = self.current() {
            let state = claimed.store.report().volume.state();
            claimed
                .is_stalled
                .store(state == VolumeState::Stalled, Relaxed);
            let space = check_free_space(&claimed.path);
            if claimed.is_in_place() && state != VolumeState::Fenced && space.is_ok() {
                return Ok(());
            }
            *self.current.lock() = None;
            claimed.store.close();
            if claimed.is_in_place() {
                fs::remove_dir_all(&claimed.path)?;
                space?;
            }
        }
        let parent = self.path.as_ref();
        let parent = parent.context("there is no home directory; name one with --cache-dir")?;
        let claimed = Claimed::first_free(parent, self.capacity_bytes);
        let claimed = claimed.with_context(|| format!("cannot use {}", parent.display()))?;
        *self.current.lock() = Some(Arc::new(claimed));
        Ok(())
    }
}

/// Repairs a directory, and returns the time until its next check, or `None` if it was dropped.
async fn check(directory: &Weak<Directory>) -> Option<Duration> {
    let directory = directory.upgrade()?;
    match spawn_blocking(move || directory.repair()).await.ok()? {
        Ok(()) => Some(CHECK_INTERVAL),
        Err(error) => {
            warn_once(&format!("the proxy keeps no blobs for now: {error:#}"));
            Some(RETRY_PAUSE)
        }
    }
}

impl Host for Directory {
    fn store(&self) -> Option<Arc<dyn BlobStore>> {
        let claimed = self
            .current()
            .filter(|claimed| !claimed.is_stalled.load(Relaxed))?;
        Some(Arc::clone(&claimed.store) as _)
    }

    fn warn(&self, text: &str) {
        note(&format!("warning: {text}"));
    }
}

impl Claimed {
    fn first_free(parent: &Path, capacity_bytes: u64) -> anyhow::Result<Self> {
        for number in 1..=MAX_PROXIES {
            let own = parent.join(format!("proxy-{number}"));
            create_private(&own)?;
            let lock = File::open(&own)?;
            if lock.try_lock().is_err() {
                continue;
            }
            let path = own.join("weir-blobs");
            let store = open_store(&path, capacity_bytes).or_else(|_| {
                fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path))?;
                open_store(&path, capacity_bytes)
            })?;
            let inode = fs::metadata(&path)?.ino();
            return Ok(Self {
                store,
                path,
                inode,
                is_stalled: AtomicBool::new(false),
                _lock: lock,
            });
        }
        bail!("{MAX_PROXIES} other proxies are using it")
    }

    fn is_in_place(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|metadata| metadata.ino() == self.inode)
    }
}

fn open_store(path: &Path, capacity_bytes: u64) -> anyhow::Result<Arc<LocalStore>> {
    create_private(path)?;
    check_free_space(path)?;
    let defaults = StoreConfig::default();
    let config = StoreConfig {
        capacity: Capacity::Bytes(capacity_bytes),
        durability: Durability::Os,
        segment_bytes: defaults
            .segment_bytes
            .min(1 << (capacity_bytes / 32).ilog2()),
        ..defaults
    };
    let store = LocalStore::open(config, Arc::new(RealDisk::new(path)))?;
    // Nobody depends on these copies, so any of them may be evicted.
    store.set_lease(Lease::of(0));
    store.enable_compression();
    Ok(store)
}

fn check_free_space(path: &Path) -> anyhow::Result<()> {
    let free = RealDisk::new(path).free_bytes()?;
    ensure!(
        free >= MIN_FREE_BYTES,
        "its volume has only {} free",
        bytes_text(free)
    );
    Ok(())
}

fn create_private(path: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn default_path() -> Option<PathBuf> {
    let given = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let in_home = || Some(env::home_dir()?.join(".cache"));
    Some(
        given
            .filter(|path| path.is_absolute())
            .or_else(in_home)?
            .join("weir"),
    )
}
