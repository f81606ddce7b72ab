//! The directory of the applied state, which holds the current database and any temporary ones.
//!
//! ```text
//!   current        names the current database, and how it was closed
//!   rows-8f3a…/    a database: its table of refs, and the changes since
//!   rows-02bc…/    another database, which is being filled or removed
//! ```

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use weir_core::entropy;

use super::{RowStore, RowStores, base, clean_marker::CleanMarker, sled_store::SledRefStore};

const PREFIX: &str = "rows-";

/// The directory of the applied state, used by one process at a time.
#[derive(Clone)]
pub(crate) struct RefStoreDirectory {
    dir: PathBuf,
    marker: CleanMarker,
    /// The name of the database that this process uses. After a failed write, the marker may have
    /// another. A blocking mutex, held while the marker changes.
    in_use: Arc<Mutex<Option<String>>>,
}

/// The directory of one database. Dropping it removes the directory, unless it is the current one.
pub(super) struct DatabaseDir {
    parent: RefStoreDirectory,
    name: String,
}

impl RefStoreDirectory {
    /// Creates the directory if it is missing, and removes every database in it except the current
    /// one.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let marker = CleanMarker::new(dir);
        let current = marker.read()?.map(|state| state.dir_name);
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with(PREFIX) && Some(&name) != current.as_ref() {
                remove(&dir.join(name))?;
            }
        }
        Ok(Self {
            dir: dir.to_owned(),
            marker,
            in_use: Arc::default(),
        })
    }

    /// Opens the current database. Returns `None` if it is missing, unreadable or untrusted.
    pub(super) fn open_trusted(&self) -> io::Result<Option<SledRefStore>> {
        let Some(state) = self.marker.read()? else {
            return Ok(None);
        };
        let database_dir = self.database_dir(state.dir_name.clone());
        if !database_dir.path().exists() {
            return Ok(None);
        }
        if let Some(distrust) = state.distrust {
            tracing::warn!(
                dir = %database_dir.path().display(),
                distrust,
                "applied state cannot be trusted; rebuilding it"
            );
            return Ok(None);
        }
        // sled may panic on a damaged file, which ends the process. The next start sees this marker.
        self.marker.set_opening(&state)?;
        let dir = database_dir.path();
        match SledRefStore::open(database_dir) {
            Ok(rows) => {
                rows.make_current()?;
                Ok(Some(rows))
            }
            Err(error) => {
                tracing::warn!(
                    dir = %dir.display(),
                    %error,
                    "applied state is damaged; rebuilding it"
                );
                Ok(None)
            }
        }
    }

    /// Reads the whole current database, and returns the damage that it has. One that a crash has
    /// left unusable is not damaged. This writes to the directory, so call it on a copy.
    pub(crate) fn find_damage(&self) -> io::Result<Option<io::Error>> {
        let Some(state) = self.marker.read()?.filter(|state| state.distrust.is_none()) else {
            return Ok(None);
        };
        Ok(
            match SledRefStore::open(self.database_dir(state.dir_name)) {
                Ok(rows) => rows.database().check_rows().err(),
                Err(error) => state.is_closed.then_some(error),
            },
        )
    }

    pub(super) fn create_current(&self) -> io::Result<SledRefStore> {
        let in_use = self.in_use.lock().take();
        let marked = self.marker.read()?.map(|state| state.dir_name);
        for name in in_use.into_iter().chain(marked) {
            remove(&self.dir.join(name))?;
        }
        let rows = self.create_empty()?;
        rows.make_current()?;
        Ok(rows)
    }

    /// Replaces the current database with a new one that reuses its base table. This takes constant
    /// time, regardless of the number of refs. Fails if there is no readable base table.
    fn create_over_base(&self) -> io::Result<SledRefStore> {
        let state = self.marker.read()?.ok_or(io::ErrorKind::NotFound)?;
        let old = self.dir.join(state.dir_name);
        let new = self.new_directory();
        fs::create_dir(new.path())?;
        fs::rename(old.join(base::NAME), new.path().join(base::NAME))?;
        File::open(new.path())?.sync_all()?;
        remove(&old)?;
        let rows = SledRefStore::open(new)?;
        rows.make_current()?;
        Ok(rows)
    }

    fn create_empty(&self) -> io::Result<SledRefStore> {
        SledRefStore::open(self.new_directory())
    }

    fn new_directory(&self) -> DatabaseDir {
        self.database_dir(format!("{PREFIX}{:016x}", entropy::random::<u64>()))
    }

    fn database_dir(&self, name: String) -> DatabaseDir {
        DatabaseDir {
            parent: self.clone(),
            name,
        }
    }
}

impl RowStores for RefStoreDirectory {
    fn open(&self) -> io::Result<Arc<dyn RowStore>> {
        let trusted = self.open_trusted()?;
        match trusted.map_or_else(|| self.create_over_base(), Ok) {
            Ok(rows) => Ok(Arc::new(rows)),
            Err(error) => {
                tracing::debug!(%error, "no usable ref table; starting with an empty applied state");
                self.recreate()
            }
        }
    }

    fn recreate(&self) -> io::Result<Arc<dyn RowStore>> {
        Ok(Arc::new(self.create_current()?))
    }

    fn create_spare(&self) -> io::Result<Arc<dyn RowStore>> {
        Ok(Arc::new(self.create_empty()?))
    }
}

impl DatabaseDir {
    pub(super) fn path(&self) -> PathBuf {
        self.parent.dir.join(&self.name)
    }

    /// Returns an unused directory next to this one.
    pub(super) fn sibling(&self) -> Self {
        self.parent.new_directory()
    }

    pub(super) fn make_current(&self) -> io::Result<()> {
        self.mark(&mut self.parent.in_use.lock())
    }

    /// Makes this database the current one in place of `old`. Returns `false`, and changes nothing,
    /// if `old` is no longer the current one.
    pub(super) fn succeed(&self, old: &Self) -> io::Result<bool> {
        let mut in_use = self.parent.in_use.lock();
        if in_use.as_ref() != Some(&old.name) {
            return Ok(false);
        }
        self.mark(&mut in_use).map(|()| true)
    }

    fn mark(&self, in_use: &mut Option<String>) -> io::Result<()> {
        self.parent.marker.set_open(&self.name)?;
        *in_use = Some(self.name.clone());
        Ok(())
    }

    /// Syncs all files of the database, which sled does not do, and marks it as closed.
    pub(super) fn close(&self) -> io::Result<()> {
        sync_directory(&self.path())?;
        self.parent.marker.set_closed(&self.name)
    }
}

impl Drop for DatabaseDir {
    fn drop(&mut self) {
        // If the marker cannot be read, leave the decision to the next start.
        if let Ok(Some(state)) = self.parent.marker.read()
            && state.dir_name != self.name
            && let Err(error) = remove(&self.path())
        {
            tracing::warn!(%error, "cannot remove old applied state; the next start will retry");
        }
    }
}

fn remove(dir: &Path) -> io::Result<()> {
    // Try twice, because sled may add a file to a database that is still open.
    match fs::remove_dir_all(dir).or_else(|_| fs::remove_dir_all(dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn sync_directory(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            sync_directory(&entry.path())?;
        } else {
            File::open(entry.path())?.sync_all()?;
        }
    }
    File::open(dir)?.sync_all()
}
