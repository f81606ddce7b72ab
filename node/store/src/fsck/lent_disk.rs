//! Lets a store, whose threads share their disk, run on a borrowed one.

use std::{
    io,
    panic::resume_unwind,
    path::Path,
    sync::{Arc, mpsc},
    thread,
};

use weir_core::disk::{DirEntry, Disk, DiskFile};

type Call = Box<dyn FnOnce(&dyn Disk) + Send>;

/// Runs `work` on a thread of its own, where it may block, with a shared handle of `disk`. This
/// thread makes the handle's calls until `work` has returned. Open files do not go through it.
pub(super) fn lend<T: Send>(disk: &dyn Disk, work: impl FnOnce(Arc<dyn Disk>) -> T + Send) -> T {
    let (calls, received) = mpsc::channel::<Option<Call>>();
    thread::scope(|scope| {
        let worker = scope.spawn(move || {
            let _loan = Loan(calls.clone());
            work(Arc::new(LentDisk(calls)))
        });
        for call in received.into_iter().map_while(|once| once) {
            call(disk);
        }
        worker.join().unwrap_or_else(|any| resume_unwind(any))
    })
}

/// Ends the loan when it is dropped, even by a panic.
struct Loan(mpsc::Sender<Option<Call>>);

impl Drop for Loan {
    fn drop(&mut self) {
        // The lending thread may have panicked.
        let _ = self.0.send(None);
    }
}

/// The queue holds at most one call per thread, because each caller waits for its result.
struct LentDisk(mpsc::Sender<Option<Call>>);

impl LentDisk {
    fn call<T: Send + 'static>(
        &self,
        path: &Path,
        call: impl FnOnce(&dyn Disk, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, result) = mpsc::channel();
        let path = path.to_owned();
        // A call that is not delivered drops its sender, which the receiver reports.
        let _ = self.0.send(Some(Box::new(move |disk: &dyn Disk| {
            let _ = sender.send(call(disk, &path));
        })));
        result.recv().map_err(io::Error::other)?
    }
}

impl Disk for LentDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.call(path, |disk, path| disk.open(path))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.call(path, |disk, path| disk.create(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let to = to.to_owned();
        self.call(from, move |disk, from| disk.rename(from, &to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.call(path, |disk, path| disk.remove(path))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.call(path, |disk, path| disk.create_dir(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        self.call(dir, |disk, dir| disk.list(dir))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.call(dir, |disk, dir| disk.sync_dir(dir))
    }

    fn total_bytes(&self) -> io::Result<u64> {
        self.call(Path::new(""), |disk, _| disk.total_bytes())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.call(Path::new(""), |disk, _| disk.free_bytes())
    }

    fn free_files(&self) -> io::Result<u64> {
        self.call(Path::new(""), |disk, _| disk.free_files())
    }

    fn check_root(&self) -> io::Result<()> {
        self.call(Path::new(""), |disk, _| disk.check_root())
    }
}
