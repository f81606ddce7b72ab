//! A node's volume: a file system in a file, with the faults that one can have.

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

/// Time from the end of a process until the kernel releases its files.
const RELEASE_LIMIT: Duration = Duration::from_secs(20);

/// Device between a file system and its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Backing {
    /// No device.
    #[default]
    File,
    /// A disk that fails as ordered, which costs speed: see
    /// [`faultdisk`](super::faultdisk).
    FaultDisk,
}

/// Size and backing of a volume.
#[derive(Clone, Copy, Debug)]
pub struct VolumeSpec {
    /// Size of the file system.
    pub bytes: u64,
    /// Greatest number of files.
    pub inodes: u64,
    pub file_system: FileSystem,
    /// The device below it.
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

/// A file system in a file, mounted where only the namespaces of its testbed
/// see it. Unmounted when dropped, whoever uses it.
pub struct Volume {
    namespace: Arc<Namespace>,
    image: PathBuf,
    mount: PathBuf,
    spec: VolumeSpec,
    disk: Option<FaultDisk>,
    is_mounted: bool,
    /// Takes no writes since an error; see [`Volume::read_only`].
    is_aborted: Cell<bool>,
}

impl Volume {
    /// Makes and mounts a new volume: `NAME.image` in `dir`, at `NAME`.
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

    /// Mount point, as the namespaces of the testbed see it.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Mount point, as this process sees it while it is mounted.
    pub fn outside(&self) -> PathBuf {
        self.namespace.outside(&self.mount)
    }

    /// `true` if it is mounted and takes writes, as far as this handle knows.
    pub fn is_well(&self) -> bool {
        self.is_mounted && !self.is_aborted.get()
    }

    /// Mounts it; recovery replays its journal.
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

    /// Unmounts it, and waits until nothing uses the image any more: to mount
    /// it a second time would be to have two disks that share one surface.
    pub fn unmount(&mut self) -> Result<()> {
        let mut last = None;
        if self.is_mounted {
            let target = text(&self.mount)?.to_owned();
            until(format!("{target} to be let go of"), RELEASE_LIMIT, || {
                last = self.namespace.command("umount", &[&target]).err();
                Ok(last.is_none().then_some(()))
            })
            .map_err(|error| anyhow!("{error}: {last:?}"))?;
            self.is_mounted = false;
        }
        self.wait_released()?;
        if let Some(disk) = &self.disk {
            // Its image is what the context below look at.
            disk.order(&Order::Settle)?;
        }
        Ok(())
    }

    /// Stops the file system as a power cut does: unsynced writes are gone when it is
    /// mounted again, and until then every access fails.
    pub fn cut(&self) -> Result<()> {
        self.insist_mounted()?;
        ioctl::going_down(&self.outside())
    }

    /// Unmounts the volume under its users; files that are open stay usable, paths lead
    /// to the empty folder below.
    pub fn vanish(&mut self) -> Result<()> {
        self.namespace
            .command("umount", &["-l", text(&self.mount)?])
            .map(drop)?;
        self.is_mounted = false;
        Ok(())
    }

    /// Turns it read-only, with files open, as after an error of the disk.
    /// Heal with [`unmount`](Self::unmount), [`mend`](Self::mend) and
    /// [`mount`](Self::mount).
    pub fn read_only(&self) -> Result<()> {
        self.is_aborted.set(true);
        self.namespace
            .command("mount", &["-o", "remount,abort", text(&self.mount)?])
            .map(drop)
    }

    /// Makes the volume larger; it must not be mounted: not every root may
    /// resize a file system in use.
    pub fn grow(&mut self, bytes: u64) -> Result<()> {
        ensure!(bytes >= self.spec.bytes, "a volume does not shrink");
        self.mend()?;
        File::options()
            .write(true)
            .open(&self.image)?
            .set_len(bytes)?;
        self.spec.bytes = bytes;
        self.namespace
            .command("resize2fs", &[text(&self.image)?])
            .map(drop)
    }

    /// Insists that the file system is whole. It must not be mounted, and must
    /// have been mounted since the last cut: a check does not replay a journal.
    pub fn check(&self) -> Result<()> {
        self.insist_unmounted()?;
        self.namespace
            .command("fsck.ext4", &["-f", "-n", text(&self.image)?])
            .map(drop)
    }

    /// Repairs the file system; it must not be mounted.
    pub fn mend(&self) -> Result<()> {
        self.insist_unmounted()?;
        // 1 says that something was repaired.
        let script = "fsck.ext4 -f -y \"$0\" >/dev/null || [ $? = 1 ]";
        self.namespace
            .command("sh", &["-c", script, text(&self.image)?])?;
        self.is_aborted.set(false);
        Ok(())
    }

    /// Makes the file system anew, empty; it must not be mounted.
    pub fn format(&mut self) -> Result<()> {
        self.insist_unmounted()?;
        File::create(&self.image)?.set_len(self.spec.bytes)?;
        self.is_aborted.set(false);
        let (program, options) = self.spec.file_system.mkfs(self.spec.inodes);
        let words = Vec::from_iter(options.split(' ').chain([text(&self.image)?]));
        self.namespace.command(program, &words).map(drop)
    }

    /// Copies the image; it must not be mounted.
    pub fn copy_to(&self, file: &Path) -> Result<()> {
        self.insist_unmounted()?;
        copy(&self.namespace, &self.image, file)
    }

    /// Puts a copy back in the image's place; it must not be mounted.
    pub fn restore_from(&self, file: &Path) -> Result<()> {
        self.insist_unmounted()?;
        copy(&self.namespace, file, &self.image)
    }

    /// Fails unless the volume is mounted: the file system below the mount is the
    /// machine's own.
    fn insist_mounted(&self) -> Result<()> {
        let seen = self.outside();
        let parent = seen.parent().context("a mount at the root")?;
        let is_apart = fs::metadata(&seen)?.dev() != fs::metadata(parent)?.dev();
        ensure!(
            self.is_mounted && is_apart,
            "{} is not mounted",
            self.mount.display()
        );
        Ok(())
    }

    fn insist_unmounted(&self) -> Result<()> {
        ensure!(!self.is_mounted, "{} is mounted", self.mount.display());
        Ok(())
    }

    /// The file below the loop device.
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
        let what = format!("{} to be let go of", self.device().display());
        until(what, RELEASE_LIMIT, || {
            Ok(self.loop_device()?.is_empty().then_some(()))
        })
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        if self.is_mounted {
            // Lazily, whoever still uses it; else the kernel does it when the
            // last namespace is closed.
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
    path.to_str().context("a path that is no text")
}
