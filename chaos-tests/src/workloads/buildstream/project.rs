//! BuildStream project of three elements that builds offline in a second or two.
//!
//! ```text
//! base.bst   import   a static busybox and symlinks for its commands
//! src.bst    import   several hundred small files, and one larger than 4 MiB
//! app.bst    manual   runs commands in a sandbox made of the other two
//! ```
//!
//! A seed determines the contents. The same seed gives the same files, and the files of different
//! seeds share no blob.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};

use super::install::Release;
use crate::{
    Trial,
    harness::{process::run, random::bytes, tools::require},
    workloads::load::content::Digest,
};

/// Number of small files in `src.bst`. Together they exceed one batch of 1 MiB.
const SMALL_FILES: u64 = 400;

/// Size of the large file. It exceeds the 4 MiB of a gRPC message, so clients must stream it, and
/// is not a multiple of any chunk size.
const LARGE_BYTES: usize = 5 * 1024 * 1024 + 77;

/// The busybox commands that are available in the sandbox.
const APPLETS: &[&str] = &[
    "sh",
    "ls",
    "cat",
    "cp",
    "mkdir",
    "find",
    "sort",
    "sha256sum",
    "wc",
    "chmod",
    "printf",
    "env",
];

/// Timeout for creating one archive.
const TAR_TIMEOUT: Duration = Duration::from_secs(60);

/// Origin of the files of `src.bst`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceKind {
    /// A directory inside the project, which is always available.
    Local,
    /// An archive on a simulated upstream server (a `file:` URL), which [`Project::unpublish`] can
    /// delete. BuildStream 2 only.
    Archive,
}

/// A BuildStream project in a directory.
pub struct Project {
    release: Release,
    sources: SourceKind,
    seed: u64,
    /// The project's directory.
    pub dir: PathBuf,
}

impl Project {
    /// Returns a project for BuildStream 2 whose files the caller writes into `dir`.
    #[must_use]
    pub fn at(dir: &Path) -> Project {
        Project {
            release: Release::Two,
            sources: SourceKind::Local,
            seed: 0,
            dir: dir.to_owned(),
        }
    }

    /// Writes a project for BuildStream 2 into the trial's directory, and prints its seed.
    pub fn for_trial(trial: &Trial, sources: SourceKind, seed: u64) -> Result<Project> {
        trial.step(format!("project of seed {seed}"));
        let dir = trial.dir().join("project");
        Project::write(trial, &dir, Release::Two, sources, seed)
    }

    /// Writes the project for `release` into `dir`, which must not exist.
    pub fn write(
        trial: &Trial,
        dir: &Path,
        release: Release,
        sources: SourceKind,
        seed: u64,
    ) -> Result<Project> {
        let project = Project {
            release,
            sources,
            seed,
            dir: dir.to_owned(),
        };
        for directory in ["elements", "files/base/bin", "files/src", "upstream"] {
            fs::create_dir_all(dir.join(directory))?;
        }
        let base = dir.join("files/base/bin");
        let busybox = require("busybox", "busybox-static")?;
        fs::copy(busybox, base.join("busybox"))?;
        for applet in APPLETS {
            symlink("busybox", base.join(applet))?;
        }
        project.write_sources()?;
        if sources == SourceKind::Archive {
            project.publish(trial)?;
        }
        project.write_elements()?;
        Ok(project)
    }

    /// Writes a project for BuildStream 2 with only `src.bst`, whose artifact is the contents of
    /// `files`. It compresses to a few kilobytes, so it fits into a committed archive. Do not
    /// change the project: the committed archives depend on its cache key.
    pub fn write_small(dir: &Path) -> Result<Project> {
        for number in 0..20 {
            let directory = dir.join(format!("files/{}", number % 4));
            fs::create_dir_all(&directory)?;
            let repeats = if number == 0 { 700_000 } else { number * 50 };
            fs::write(
                directory.join(format!("file-{number}")),
                format!("{number} ").repeat(repeats),
            )?;
        }
        Project::write_import(dir, "small")
    }

    /// Writes a project for BuildStream 2 with only `src.bst`, which imports the existing directory
    /// `files` in `dir`.
    pub fn write_import(dir: &Path, name: &str) -> Result<Project> {
        let conf = format!("name: {name}\nmin-version: 2.0\n");
        fs::write(dir.join("project.conf"), conf)?;
        fs::write(
            dir.join("src.bst"),
            "kind: import\nsources:\n- kind: local\n  path: files\n",
        )?;
        Ok(Project::at(dir))
    }

    /// Writes a project for BuildStream 2 with an element `NAME.bst` for each image, whose artifact
    /// is the file `NAME`, and the element `all.bst`, which depends on them.
    pub fn write_images(dir: &Path, images: &[(String, Vec<u8>)]) -> Result<Project> {
        fs::create_dir_all(dir)?;
        let mut all = "kind: stack\ndepends:\n".to_owned();
        for (name, image) in images {
            fs::write(dir.join(name), image)?;
            // A local source would be in every machine's cache as soon as it loads the project, so
            // that a pull downloads nothing.
            let element = format!(
                "kind: import\nsources:\n- kind: remote\n  url: file://{}\n  ref: '{}'\n",
                dir.join(name).display(),
                Digest::of(image).hex()
            );
            fs::write(dir.join(format!("{name}.bst")), element)?;
            all += &format!("- {name}.bst\n");
        }
        fs::write(dir.join("all.bst"), all)?;
        fs::write(dir.join("project.conf"), "name: os\nmin-version: 2.0\n")?;
        Ok(Project::at(dir))
    }

    /// Writes a project for BuildStream 2 into the parent of this project's directory. Its junction
    /// `sdk.bst` is this project, and its element `product.bst` is built from `sdk.bst:app.bst`.
    pub fn write_parent(&self) -> Result<Project> {
        let dir = self.dir.parent().context("the project has no parent")?;
        let path = self.dir.strip_prefix(dir)?.display();
        let junction = format!("kind: junction\nsources:\n- kind: local\n  path: {path}\n");
        fs::write(
            dir.join("project.conf"),
            "name: product\nmin-version: 2.0\n",
        )?;
        fs::write(dir.join("sdk.bst"), junction)?;
        fs::write(dir.join("product.bst"), PRODUCT)?;
        Ok(Project {
            dir: dir.to_owned(),
            ..*self
        })
    }

    /// Changes the contents, and so the cache keys, of `src.bst` and `app.bst`. The large file and
    /// most small files stay the same.
    pub fn change(&self) -> Result<()> {
        self.change_to(0)
    }

    /// Like [`Self::change`], but selects one of many variants. Returning to an earlier variant
    /// restores its cache keys.
    pub fn change_to(&self, variant: u64) -> Result<()> {
        let file = self.dir.join("files/src/changed");
        let seed = self.seed ^ 0x5eed ^ variant << 32;
        Ok(fs::write(file, bytes(seed, 70_000))?)
    }

    /// Deletes the upstream archive of `src.bst`, so that only caches have its sources.
    pub fn unpublish(&self) -> Result<()> {
        Ok(fs::remove_file(self.archive())?)
    }

    fn archive(&self) -> PathBuf {
        self.dir.join("upstream/src.tar")
    }

    fn publish(&self, trial: &Trial) -> Result<()> {
        let mut tar = Command::new("tar");
        tar.arg("-C")
            .arg(self.dir.join("files"))
            .arg("-cf")
            .arg(self.archive())
            .arg("src");
        run(trial, "tar", tar, &trial.dir().join("tar.log"), TAR_TIMEOUT)?;
        Ok(())
    }

    fn write_sources(&self) -> Result<()> {
        let src = self.dir.join("files/src");
        for number in 0..SMALL_FILES {
            let directory = src.join(format!("small/{}", number % 16));
            fs::create_dir_all(&directory)?;
            // Sizes range from 0 (the empty blob) to about 8 KB.
            let contents = bytes(self.seed.wrapping_add(number), number as usize * 20);
            fs::write(directory.join(format!("file-{number}")), contents)?;
        }
        fs::write(src.join("large"), bytes(!self.seed, LARGE_BYTES))?;
        Ok(())
    }

    fn write_elements(&self) -> Result<()> {
        let mut conf = match self.release {
            Release::OneFour | Release::One => "name: sample\nformat-version: 17\n",
            Release::Two => "name: sample\nmin-version: 2.0\n",
        }
        .to_owned();
        conf += "element-path: elements\n";
        conf += &format!(
            "aliases:\n  upstream: file://{}/upstream/\n",
            self.dir.display()
        );
        let src = match self.sources {
            SourceKind::Local => "- kind: local\n  path: files/src\n",
            SourceKind::Archive => "- kind: tar\n  url: upstream:src.tar\n",
        };
        let depends = match self.release {
            Release::OneFour | Release::One => {
                "depends:\n- {filename: base.bst, type: build}\n- {filename: src.bst, type: build}\n"
            }
            Release::Two => "build-depends:\n- base.bst\n- src.bst\n",
        };
        let base = "- kind: local\n  path: files/base\n";
        let elements = self.dir.join("elements");
        fs::write(self.dir.join("project.conf"), conf)?;
        fs::write(
            elements.join("base.bst"),
            format!("kind: import\nsources:\n{base}"),
        )?;
        let src = format!("kind: import\nsources:\n{src}config:\n  target: /src\n");
        fs::write(elements.join("src.bst"), src)?;
        fs::write(
            elements.join("app.bst"),
            format!("kind: manual\n{depends}{APP}"),
        )?;
        Ok(())
    }
}

/// The commands of `app.bst`. They copy all sources and list their checksums, so any byte that was
/// corrupted on its way to the sandbox changes the artifact.
const APP: &str = r#"variables:
  strip-binaries: ""
config:
  install-commands:
  - mkdir -p "%{install-root}/out"
  - cp -r /src/. "%{install-root}/out/"
  - find /src -type f -exec sha256sum {} + | sort > "%{install-root}/out/sums"
"#;

const PRODUCT: &str = r#"kind: manual
build-depends:
- sdk.bst:base.bst
- sdk.bst:app.bst
variables:
  strip-binaries: ""
config:
  install-commands:
  - sha256sum /out/large /out/sums > "%{install-root}/sums"
"#;
