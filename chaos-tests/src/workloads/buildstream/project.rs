//! BuildStream project of three elements that builds offline in a second or two.
//!
//! ```text
//! base.bst   import   a static busybox and the names it goes by
//! src.bst    import   some hundred small files, one of more than 4 MiB
//! app.bst    manual   runs commands in a sandbox made of the other two
//! ```
//!
//! The contents follow from a seed: files of the same seed are the same, and
//! files of two seeds share no blob.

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

/// Small files of `src.bst`: more than one batch of 1 MiB together.
const SMALL_FILES: u64 = 400;

/// Above the 4 MiB of a gRPC message, so that clients have to stream it; not
/// a whole number of any chunk.
const LARGE_BYTES: usize = 5 * 1024 * 1024 + 77;

/// Names by which the sandbox calls busybox.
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

/// Making one archive.
const TAR_LIMIT: Duration = Duration::from_secs(60);

/// Origin of the files of `src.bst`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceKind {
    /// A folder of the project: there as long as the project is.
    Local,
    /// An archive on "another server" (a `file:` URL), which
    /// [`Project::unpublish`] can take away. BuildStream 2 only.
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
        for folder in ["elements", "files/base/bin", "files/src", "upstream"] {
            fs::create_dir_all(dir.join(folder))?;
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
    /// `files`. It compresses to a few kilobytes, so it fits into a committed archive. Any change of
    /// it changes the cache key, and the archives have to keep theirs.
    pub fn write_small(dir: &Path) -> Result<Project> {
        for number in 0..20 {
            let folder = dir.join(format!("files/{}", number % 4));
            fs::create_dir_all(&folder)?;
            let repeats = if number == 0 { 700_000 } else { number * 50 };
            fs::write(
                folder.join(format!("file-{number}")),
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
        Ok(Project {
            release: Release::Two,
            sources: SourceKind::Local,
            seed: 0,
            dir: dir.to_owned(),
        })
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
        Ok(Project {
            release: Release::Two,
            sources: SourceKind::Local,
            seed: 0,
            dir: dir.to_owned(),
        })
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

    /// Gives `src.bst` and `app.bst` new contents and with them new keys;
    /// most small files and the large one stay as they are.
    pub fn change(&self) -> Result<()> {
        self.change_to(0)
    }

    /// As [`Self::change`], to one of many variants. Going back to one that was there
    /// before brings its keys back.
    pub fn change_to(&self, variant: u64) -> Result<()> {
        let file = self.dir.join("files/src/changed");
        let seed = self.seed ^ 0x5eed ^ variant << 32;
        Ok(fs::write(file, bytes(seed, 70_000))?)
    }

    /// Takes the archive of `src.bst` off its server: from now on only a
    /// cache has it.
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
        run(trial, "tar", tar, &trial.dir().join("tar.log"), TAR_LIMIT)?;
        Ok(())
    }

    fn write_sources(&self) -> Result<()> {
        let src = self.dir.join("files/src");
        for number in 0..SMALL_FILES {
            let folder = src.join(format!("small/{}", number % 16));
            fs::create_dir_all(&folder)?;
            // 0 (the empty blob) up to some 8 KB.
            let contents = bytes(self.seed.wrapping_add(number), number as usize * 20);
            fs::write(folder.join(format!("file-{number}")), contents)?;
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

/// The sandbox copies everything, and writes a list of checksums: a byte that
/// changed on the way to the sandbox shows in the artifact.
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
