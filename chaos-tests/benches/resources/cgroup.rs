//! A cgroup with a memory limit, created as a child of this process's cgroup.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process,
};

/// A cgroup that is removed when it is dropped. Its processes must have exited by then.
pub(super) struct Cgroup {
    parent: PathBuf,
    own: PathBuf,
}

impl Cgroup {
    /// Fails unless this process may create groups with a memory controller.
    pub(super) fn create(limit: usize) -> io::Result<Self> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let path_after = |mark| {
            groups
                .lines()
                .find_map(|line| Some(line.split_once(mark)?.1))
        };
        let (parent, file) = match (path_after(":memory:"), path_after("0::")) {
            (Some(path), _) => (
                format!("/sys/fs/cgroup/memory{path}"),
                "memory.limit_in_bytes",
            ),
            (None, Some(path)) => (format!("/sys/fs/cgroup{path}"), "memory.max"),
            (None, None) => return Err(io::ErrorKind::Unsupported.into()),
        };
        let parent = PathBuf::from(parent);
        let own = parent.join(format!("weir-bench-{}", process::id()));
        fs::create_dir(&own)?;
        let group = Self { parent, own };
        fs::write(group.own.join(file), limit.to_string())?;
        Ok(group)
    }

    /// Calls `start` so that the processes it creates are in the cgroup.
    pub(super) fn run_inside<T>(&self, start: impl FnOnce() -> T) -> io::Result<T> {
        enter(&self.own)?;
        let started = start();
        enter(&self.parent)?;
        Ok(started)
    }
}

fn enter(group: &Path) -> io::Result<()> {
    fs::write(group.join("cgroup.procs"), process::id().to_string())
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.own) {
            println!("cannot remove {}: {error}", self.own.display());
        }
    }
}
