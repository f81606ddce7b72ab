//! Content of a simulated disk, its operations, and the effect of a power cut on them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

/// Sector size in bytes. A disk writes each sector atomically.
const SECTOR: u64 = 512;

/// Selects which unsynced data survives a power cut. Synced data always survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    Nothing,
    /// All unsynced data survives, except data that was lost to a failed sync.
    Everything,
    /// A random subset survives, chosen with this seed: none, all or some sectors of each unsynced
    /// write, and a prefix of the unsynced directory changes.
    Sampled(u64),
}

/// Identifies a file independently of its path.
pub(super) type Inode = u64;

/// A recorded modification or sync of the simulated disk.
#[derive(Clone)]
pub(super) enum Operation {
    Write {
        file: Inode,
        offset: u64,
        data: Arc<[u8]>,
    },
    SetLen {
        file: Inode,
        len: u64,
    },
    Sync {
        file: Inode,
        failed: bool,
    },
    Create {
        path: PathBuf,
        file: Inode,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Remove {
        path: PathBuf,
    },
    CreateDir {
        path: PathBuf,
    },
    SyncDir {
        dir: PathBuf,
        failed: bool,
    },
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failed = |failed: &bool| if *failed { " (failed)" } else { "" };
        match self {
            Self::Write { file, offset, data } => {
                write!(f, "write file {file} at {offset}, {} bytes", data.len())
            }
            Self::SetLen { file, len } => write!(f, "set length of file {file} to {len}"),
            Self::Sync { file, failed: bad } => write!(f, "sync file {file}{}", failed(bad)),
            Self::Create { path, file } => write!(f, "create {} as file {file}", path.display()),
            Self::Rename { from, to } => {
                write!(f, "rename {} to {}", from.display(), to.display())
            }
            Self::Remove { path } => write!(f, "remove {}", path.display()),
            Self::CreateDir { path } => write!(f, "create directory {}", path.display()),
            Self::SyncDir { dir, failed: bad } => {
                write!(
                    f,
                    "sync directory {:?}{}",
                    dir.display().to_string(),
                    failed(bad)
                )
            }
        }
    }
}

/// Returns the parent directory of a path, which is the root for a plain name.
pub(super) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new(""))
}

/// The complete content of a simulated disk at one moment.
#[derive(Clone, Default)]
pub(super) struct Image {
    pub(super) names: BTreeMap<PathBuf, Inode>,
    /// All directories except the root, which always exists.
    pub(super) dirs: BTreeSet<PathBuf>,
    /// The content of each file, including files that were unlinked while open.
    pub(super) files: BTreeMap<Inode, Vec<u8>>,
}

impl Image {
    /// Returns the total size of all files that have not been unlinked.
    pub(super) fn used(&self) -> u64 {
        let lens = self.names.values().filter_map(|file| self.files.get(file));
        lens.map(|content| content.len() as u64).sum()
    }

    pub(super) fn has_dir(&self, dir: &Path) -> bool {
        dir == Path::new("") || self.dirs.contains(dir)
    }

    pub(super) fn lookup(&self, path: &Path) -> io::Result<Inode> {
        let found = self.names.get(path).copied();
        found.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub(super) fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Write { file, offset, data } => self.write(*file, *offset, data),
            Operation::SetLen { file, len } => {
                let content = self.files.entry(*file).or_default();
                content.resize(*len as usize, 0);
            }
            Operation::Create { path, file } => {
                self.names.insert(path.clone(), *file);
                self.files.entry(*file).or_default();
            }
            Operation::Rename { from, to } => {
                if let Some(file) = self.names.remove(from) {
                    self.names.insert(to.clone(), file);
                }
            }
            Operation::Remove { path } => {
                self.names.remove(path);
            }
            Operation::CreateDir { path } => {
                self.dirs.insert(path.clone());
            }
            Operation::Sync { .. } | Operation::SyncDir { .. } => {}
        }
    }

    fn write(&mut self, file: Inode, offset: u64, data: &[u8]) {
        let content = self.files.entry(file).or_default();
        let start = offset as usize;
        let end = offset as usize + data.len();
        if content.len() < end {
            content.resize(end, 0);
        }
        content[start..end].copy_from_slice(data);
    }

    /// Writes some of the sectors that a write touches.
    fn write_torn(&mut self, file: Inode, offset: u64, data: &[u8], rng: &mut StdRng) {
        let mut at = offset;
        let end = offset + data.len() as u64;
        while at < end {
            let next = ((at / SECTOR + 1) * SECTOR).min(end);
            if rng.random() {
                let sector = &data[(at - offset) as usize..(next - offset) as usize];
                self.write(file, at, sector);
            }
            at = next;
        }
    }
}

/// Whether an operation is certain to survive a power cut.
#[derive(Clone, Copy, PartialEq)]
enum Durability {
    Synced,
    Unsynced,
    /// A sync of the operation failed, so no later sync can make it durable.
    Lost,
}

/// Returns the content of a disk that started as `base`, after `operations` and then a power cut.
pub(super) fn after_power_cut(base: &Image, operations: &[Operation], keep: Keep) -> Image {
    let mut rng = StdRng::seed_from_u64(match keep {
        Keep::Sampled(seed) => seed,
        Keep::Nothing | Keep::Everything => 0,
    });
    let durabilities = durabilities(operations);
    let unsynced_names = operations.iter().zip(&durabilities);
    let unsynced_names = unsynced_names
        .filter(|(operation, durability)| {
            is_directory_change(operation) && **durability == Durability::Unsynced
        })
        .count();
    let mut names_left = match keep {
        Keep::Nothing => 0,
        Keep::Everything => unsynced_names,
        Keep::Sampled(_) => rng.random_range(0..=unsynced_names),
    };
    let mut image = base.clone();
    for (operation, durability) in operations.iter().zip(durabilities) {
        if durability == Durability::Synced {
            image.apply(operation);
        } else if is_directory_change(operation) {
            if names_left > 0 && durability == Durability::Unsynced {
                names_left -= 1;
                image.apply(operation);
            }
        } else {
            apply_unsynced(&mut image, operation, durability, keep, &mut rng);
        }
    }
    drop_unreachable(&mut image);
    image
}

fn apply_unsynced(
    image: &mut Image,
    operation: &Operation,
    durability: Durability,
    keep: Keep,
    rng: &mut StdRng,
) {
    match keep {
        Keep::Nothing => {}
        Keep::Everything if durability == Durability::Lost => {}
        Keep::Everything => image.apply(operation),
        Keep::Sampled(_) => match (rng.random_range(0..3), operation) {
            (0, _) => {}
            (1, Operation::Write { file, offset, data }) => {
                image.write_torn(*file, *offset, data, rng);
            }
            _ => image.apply(operation),
        },
    }
}

fn is_directory_change(operation: &Operation) -> bool {
    match operation {
        Operation::Create { .. }
        | Operation::Rename { .. }
        | Operation::Remove { .. }
        | Operation::CreateDir { .. } => true,
        Operation::Write { .. }
        | Operation::SetLen { .. }
        | Operation::Sync { .. }
        | Operation::SyncDir { .. } => false,
    }
}

/// Determines the durability of each operation from the syncs that follow it.
fn durabilities(operations: &[Operation]) -> Vec<Durability> {
    let mut durabilities = vec![Durability::Unsynced; operations.len()];
    let mut of_file: HashMap<Inode, Vec<usize>> = HashMap::new();
    // Directory changes, each with the directories that still have to be synced.
    let mut of_names: Vec<(usize, Vec<&Path>)> = Vec::new();
    // Once a file system's own journal has failed, no further directory change becomes durable.
    let mut names_failed = false;
    for (index, operation) in operations.iter().enumerate() {
        match operation {
            Operation::Write { file, .. } | Operation::SetLen { file, .. } => {
                of_file.entry(*file).or_default().push(index);
            }
            Operation::Sync { file, failed } => {
                let durability = if *failed {
                    Durability::Lost
                } else {
                    Durability::Synced
                };
                for change in of_file.remove(file).unwrap_or_default() {
                    durabilities[change] = durability;
                }
            }
            Operation::Create { path, .. }
            | Operation::Remove { path }
            | Operation::CreateDir { path } => of_names.push((index, vec![parent(path)])),
            Operation::Rename { from, to } => {
                of_names.push((index, vec![parent(from), parent(to)]));
            }
            Operation::SyncDir { failed: true, .. } => names_failed = true,
            Operation::SyncDir { .. } if names_failed => {}
            Operation::SyncDir { dir, .. } => of_names.retain_mut(|(change, waiting)| {
                waiting.retain(|waiting| waiting != dir);
                if waiting.is_empty() {
                    durabilities[*change] = Durability::Synced;
                }
                !waiting.is_empty()
            }),
        }
    }
    durabilities
}

/// Removes entries whose parent directory does not exist, and unlinked files.
fn drop_unreachable(image: &mut Image) {
    let all = std::mem::take(&mut image.dirs);
    for dir in all {
        // A directory sorts after its parents.
        if image.has_dir(parent(&dir)) {
            image.dirs.insert(dir);
        }
    }
    let mut names = std::mem::take(&mut image.names);
    names.retain(|path, _| image.has_dir(parent(path)));
    let named: BTreeSet<Inode> = names.values().copied().collect();
    image.files.retain(|file, _| named.contains(file));
    for file in named {
        image.files.entry(file).or_default();
    }
    image.names = names;
}
