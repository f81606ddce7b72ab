//! A node's volume: a file system in an image file, into which faults can be injected.

mod disk;
mod file_system;
mod files;
mod freeze;

use std::{
    cell::Cell,
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};

pub use self::{file_system::FileSystem, freeze::Frozen};
use super::{
    faultdisk::{FaultDisk, Order},
    ioctl,
    namespace::Namespace,
};
use crate::harness::wait::until;

/// Timeout for the kernel to release the files of a process that has exited.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// The device between a file system and its image file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Backing {
    /// The image file is used directly.
    #[default]
    File,
    /// A disk that fails on command, and is slower. See [`faultdisk`](super::faultdisk).
    FaultDisk,
}

/// Size and backing of a volume.
#[derive(Clone, Copy, Debug)]
pub struct VolumeSpec {
    /// Size of the file system.
    pub bytes: u64,
    /// Maximum number of files.
    pub inodes: u64,
    pub file_system: FileSystem,
    pub backing: Backing,
}

impl Default for VolumeSpec {
    fn default() -> VolumeSpec {
        VolumeSpec {
            bytes: 512 << 20,
            inodes: 16_384,
            file_system: FileSystem::Ext4,
            backing: Backing::File,
        }
    }
}

/// A file system in an image file. Only the namespaces of its testbed see the mount. It is
/// unmounted on drop, even if it is in use.
pub struct Volume {
    namespace: Arc<Namespace>,
    image: PathBuf,
    mount: PathBuf,
    spec: VolumeSpec,
    disk: Option<FaultDisk>,
    is_mounted: bool,
    /// Whether an error has made the volume read-only. See [`Volume::read_only`].
    is_aborted: Cell<bool>,
}

impl Volume {
    /// Creates the image `NAME.image` in `dir`, and mounts it at `NAME`.
    pub fn create(
        namespace: Arc<Namespace>,
        dir: &Path,
        name: &str,
        spec: VolumeSpec,
    ) -> Result<Volume> {
        spec.file_system.require()?;
        let mount = dir.join(name);
        fs::create_dir(&mount)?;
        let mut volume = Volume {
            namespace,
            image: dir.join(format!("{name}.image")),
            mount,
            spec,
            disk: None,
            is_mounted: false,
            is_aborted: false.into(),
        };
        volume.format()?;
        if spec.backing == Backing::FaultDisk {
            let namespace = volume.namespace.clone();
            volume.disk = Some(FaultDisk::start(namespace, dir, name)?);
        }
        volume.mount()?;
        Ok(volume)
    }

    /// Returns the mount point as the namespaces of the testbed see it.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Returns the mount point as this process sees it.
    pub fn outside(&self) -> PathBuf {
        self.namespace.outside(&self.mount)
    }

    /// Returns `true` if the volume is mounted and writable, as far as this handle knows.
    pub fn is_writable(&self) -> bool {
        self.is_mounted && !self.is_aborted.get()
    }

    /// Mounts the volume, which replays its journal.
    pub fn mount(&mut self) -> Result<()> {
        ensure!(!self.is_mounted, "{} is mounted", self.mount.display());
        if let Some(disk) = &self.disk {
            disk.order(&Order::Attach)?;
        }
        let device = self.device();
        let words = ["-o", "loop,noatime", text(&device)?, text(&self.mount)?];
        self.namespace.command("mount", &words)?;
        self.is_mounted = true;
        Ok(())
    }

    /// Unmounts the volume, and waits until the image is released. Otherwise the next mount would
    /// put a second device on the same image.
    pub fn unmount(&mut self) -> Result<()> {
        let mut last = None;
        if self.is_mounted {
            let target = text(&self.mount)?.to_owned();
            until(format!("{target} to be released"), RELEASE_TIMEOUT, || {
                last = self.namespace.command("umount", &[&target]).err();
                Ok(last.is_none().then_some(()))
            })
            .map_err(|error| anyhow!("{error}: {last:?}"))?;
            self.is_mounted = false;
        }
        self.wait_released()?;
        if let Some(disk) = &self.disk {
            // Flush the disk's cache, because checks and copies read the image directly.
            disk.order(&Order::Settle)?;
        }
        Ok(())
    }

    /// Stops the file system as a power cut does. Every access fails until the next mount, and
    /// unsynced writes are lost.
    pub fn cut(&self) -> Result<()> {
        self.ensure_mounted()?;
        ioctl::going_down(&self.outside())
    }

    /// Unmounts the volume while it is in use. Open files stay usable, but paths resolve to the
    /// empty mount point.
    pub fn vanish(&mut self) -> Result<()> {
        self.namespace
            .command("umount", &["-l", text(&self.mount)?])
            .map(drop)?;
        self.is_mounted = false;
        Ok(())
    }

    /// Makes the volume read-only while files are open, as a disk error does. Heal it with
    /// [`unmount`](Self::unmount), [`repair_file_system`](Self::repair_file_system) and [`mount`](Self::mount).
    pub fn read_only(&self) -> Result<()> {
        self.is_aborted.set(true);
        self.namespace
            .command("mount", &["-o", "remount,abort", text(&self.mount)?])
            .map(drop)
    }

    /// Grows the volume. It must be unmounted, because root may not have the capability to resize a
    /// mounted file system.
    pub fn grow(&mut self, bytes: u64) -> Result<()> {
        ensure!(bytes >= self.spec.bytes, "a volume cannot shrink");
        self.repair_file_system()?;
        File::options()
            .write(true)
            .open(&self.image)?
            .set_len(bytes)?;
        self.spec.bytes = bytes;
        self.namespace
            .command("resize2fs", &[text(&self.image)?])
            .map(drop)
    }

    /// Fails unless the file system is consistent. It must be unmounted, and must have been mounted
    /// since the last power cut, because the check does not replay the journal.
    pub fn check(&self) -> Result<()> {
        self.ensure_unmounted()?;
        self.namespace
            .command("fsck.ext4", &["-f", "-n", text(&self.image)?])
            .map(drop)
    }

    /// Repairs the file system, which must be unmounted.
    pub fn repair_file_system(&self) -> Result<()> {
        self.ensure_unmounted()?;
        // Exit code 1 means that errors were corrected.
        let script = "fsck.ext4 -f -y \"$0\" >/dev/null || [ $? = 1 ]";
        self.namespace
            .command("sh", &["-c", script, text(&self.image)?])?;
        self.is_aborted.set(false);
        Ok(())
    }

    /// Creates an empty file system. The volume must be unmounted.
    pub fn format(&mut self) -> Result<()> {
        self.ensure_unmounted()?;
        File::create(&self.image)?.set_len(self.spec.bytes)?;
        self.is_aborted.set(false);
        let (program, options) = self.spec.file_system.mkfs(self.spec.inodes);
        let words = Vec::from_iter(options.split(' ').chain([text(&self.image)?]));
        self.namespace.command(program, &words).map(drop)
    }

    /// Copies the image to `file`. The volume must be unmounted.
    pub fn copy_to(&self, file: &Path) -> Result<()> {
        self.ensure_unmounted()?;
        copy(&self.namespace, &self.image, file)
    }

    /// Replaces the image with `file`. The volume must be unmounted.
    pub fn restore_from(&self, file: &Path) -> Result<()> {
        self.ensure_unmounted()?;
        copy(&self.namespace, file, &self.image)
    }

    /// Fails unless the volume is mounted. Otherwise a fault would hit the host's own file system.
    fn ensure_mounted(&self) -> Result<()> {
        let seen = self.outside();
        let parent = seen.parent().context("the mount point has no parent")?;
        let is_mount_point = fs::metadata(&seen)?.dev() != fs::metadata(parent)?.dev();
        ensure!(
            self.is_mounted && is_mount_point,
            "{} is not mounted",
            self.mount.display()
        );
        Ok(())
    }

    fn ensure_unmounted(&self) -> Result<()> {
        ensure!(!self.is_mounted, "{} is mounted", self.mount.display());
        Ok(())
    }

    /// Returns the backing file of the loop device.
    fn device(&self) -> PathBuf {
        let disk = self.disk.as_ref();
        disk.map_or_else(|| self.image.clone(), FaultDisk::file)
    }

    /// Returns the name of the loop device, which is empty if there is none.
    fn loop_device(&self) -> Result<String> {
        let device = self.device();
        let words = ["-n", "-O", "NAME", "-j", text(&device)?];
        Ok(self.namespace.command("losetup", &words)?.trim().into())
    }

    fn wait_released(&self) -> Result<()> {
        let what = format!("{} to be released", self.device().display());
        until(what, RELEASE_TIMEOUT, || {
            Ok(self.loop_device()?.is_empty().then_some(()))
        })
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        if self.is_mounted {
            // Unmount lazily, since the volume may be in use. If that fails, the kernel unmounts it
            // with the last namespace.
            let _ = self.vanish();
        }
    }
}

fn copy(namespace: &Namespace, from: &Path, to: &Path) -> Result<()> {
    namespace
        .command("cp", &["--sparse=always", text(from)?, text(to)?])
        .map(drop)
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not valid UTF-8")
}
