//! The file systems that a volume can have.

use std::{fs, process::Command};

use anyhow::Result;

use crate::harness::tools::{self, Missing};

/// A file system. Power cuts, checks, resizing and a limit on inodes work only with ext4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    /// ext4 that cannot preallocate space for a file, like NFS.
    Ext4WithoutExtents,
    Xfs,
    Btrfs,
}

impl FileSystem {
    /// Fails with [`Missing`] if this machine cannot create or mount this file system.
    pub(super) fn require(self) -> Result<()> {
        let (name, package) = match self {
            // The rig has checked for ext4.
            Self::Ext4 | Self::Ext4WithoutExtents => return Ok(()),
            Self::Xfs => ("xfs", "xfsprogs"),
            Self::Btrfs => ("btrfs", "btrfs-progs"),
        };
        tools::require(&format!("mkfs.{name}"), package)?;
        let loaded = fs::read_to_string("/proc/filesystems")?;
        let module = Command::new("modinfo").arg(name).output();
        if loaded.split_whitespace().any(|word| word == name)
            || module.is_ok_and(|output| output.status.success())
        {
            return Ok(());
        }
        Err(Missing(format!("the kernel does not support {name}")).into())
    }

    /// Returns the program that creates this file system, and its options.
    pub(super) fn mkfs(self, inodes: u64) -> (&'static str, String) {
        // No blocks are reserved for root, because the nodes run as root.
        let ext4 = format!("-q -F -m 0 -N {inodes} -E lazy_itable_init=1,nodiscard");
        match self {
            Self::Ext4 => ("mkfs.ext4", ext4),
            Self::Ext4WithoutExtents => ("mkfs.ext4", ext4 + " -O ^extents,^64bit"),
            Self::Xfs => ("mkfs.xfs", "-q -K".into()),
            Self::Btrfs => ("mkfs.btrfs", "-q -K".into()),
        }
    }
}
