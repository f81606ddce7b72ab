//! The BuildStream project of an operating system, and the local cache in which it is built.
//!
//! ```text
//!  SECTION/PACKAGE.bst   import    the files of one package
//!  stacks/SECTION.bst    stack     the packages of a section; packages.bst has all sections
//!  compose/SPLIT.bst     compose   three selections of the files of all packages
//!  system.bst            stack     the packages and the compositions
//!  image.bst             script    a tar archive of the full composition
//! ```

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    Trial,
    workloads::{
        buildstream::{BuildStream, Machine, Project, Release, Remotes},
        load::content::Digest,
    },
};

/// Timeout of one `bst` or `weir` command. The slowest takes a few minutes.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(1_800);

/// The file that describes a system. It is written last, so it also shows that the build finished.
const FACTS: &str = "system.json";

/// The packages of a system, and how its image is made.
pub struct Recipe {
    /// The packages by name. Their dependencies must not form a cycle.
    pub packages: BTreeMap<String, Package>,
    /// The directory with the archives of the packages.
    pub archives: PathBuf,
    /// The packages that provide `sh` and `tar` to the image's sandbox.
    pub tools: Vec<String>,
    /// The options that make that `tar` reproducible.
    pub tar_options: &'static str,
}

pub struct Package {
    pub section: String,
    pub dependencies: Vec<String>,
    /// The file name of the package's tar archive on each night.
    pub archives: [String; 2],
}

/// A system whose two nights are built.
#[derive(Serialize, Deserialize)]
pub struct System {
    #[serde(skip)]
    pub(super) dir: PathBuf,
    /// The elements whose sources differ between the nights, sorted.
    pub updated: Vec<String>,
    /// The cache keys of all elements on each night, by the name of the element.
    pub keys: [BTreeMap<String, String>; 2],
}

impl System {
    /// Opens the system in `dir`. If there is none, it is first built there from a recipe.
    pub fn open_or_build(
        trial: &Trial,
        dir: &Path,
        recipe: impl FnOnce() -> Result<Recipe>,
    ) -> Result<Self> {
        if !dir.join(FACTS).exists() {
            let built = Self::build(trial, dir, &recipe()?)?;
            fs::write(dir.join(FACTS), serde_json::to_vec(&built)?)?;
        }
        Ok(Self {
            dir: dir.to_owned(),
            ..serde_json::from_slice(&fs::read(dir.join(FACTS))?)?
        })
    }

    fn build(trial: &Trial, dir: &Path, recipe: &Recipe) -> Result<Self> {
        let mut system = Self {
            dir: dir.to_owned(),
            updated: Vec::new(),
            keys: Default::default(),
        };
        let bst = BuildStream::install(trial, Release::Two)?;
        let builder = Machine::new(trial, &bst, "system-builder", &Remotes::none())?;
        let builder = builder.with_cache(&system.built_cache())?;
        let builder = builder.with_timeout(COMMAND_TIMEOUT);
        for night in 0..2 {
            let project = system.project(night);
            recipe.write_project(&project.dir, night)?;
            builder.bst(&project, &["build", "system.bst", "image.bst"])?;
            let format = "key %{name} %{full-key}";
            let show = ["show", "--format", format, "system.bst", "image.bst"];
            builder.bst(&project, &show)?;
            let shown = builder.last_output()?;
            let keys =
                (shown.lines()).filter_map(|line| line.strip_prefix("key ")?.split_once(' '));
            system.keys[night] = keys.map(|(name, key)| (name.into(), key.into())).collect();
        }
        builder.remove()?;
        for (name, Package { archives, .. }) in &recipe.packages {
            if archives[0] != archives[1] {
                system.updated.push(recipe.element_of(name));
            }
        }
        system.updated.sort();
        Ok(system)
    }

    /// Returns the number of elements that are built again on the second night.
    #[must_use]
    pub fn rebuilt_elements(&self) -> usize {
        let [first, second] = &self.keys;
        let is_rebuilt = |(name, key): &(&String, &String)| first.get(*name) != Some(key);
        second.iter().filter(is_rebuilt).count()
    }

    /// Reads the built cache into memory. Otherwise a push would wait for the client's disk.
    pub fn load(&self) -> Result<()> {
        for directory in fs::read_dir(self.built_cache().join("cas/objects"))? {
            for blob in fs::read_dir(directory?.path())? {
                io::copy(&mut File::open(blob?.path())?, &mut io::sink())?;
            }
        }
        Ok(())
    }

    pub(super) fn project(&self, night: usize) -> Project {
        Project::at(&self.dir.join(format!("night{}", night + 1)))
    }

    /// Returns the local cache that has the sources and the artifacts of both nights.
    pub(super) fn built_cache(&self) -> PathBuf {
        self.dir.join("built")
    }
}

impl Recipe {
    /// Returns the name of a package's element. BuildStream does not allow `+` in it.
    fn element_of(&self, package: &str) -> String {
        let section = &self.packages[package].section;
        format!("{section}/{}.bst", package.replace('+', "p"))
    }

    /// Writes the project of one night. BuildStream reads JSON as YAML.
    fn write_project(&self, dir: &Path, night: usize) -> Result<()> {
        let write = |name: &str, element: Value| {
            let path = dir.join("elements").join(name);
            fs::create_dir_all(path.parent().context("an element is in a directory")?)?;
            fs::write(path, element.to_string())?;
            anyhow::Ok(name.to_owned())
        };
        let stack = |name: &str, of| write(name, json!({"kind": "stack", "depends": of}));
        let mut sections = BTreeMap::<_, Vec<_>>::new();
        for (name, package) in &self.packages {
            let written = write(&self.element_of(name), self.import(package, night)?)?;
            sections.entry(&package.section).or_default().push(written);
        }
        let stacks = (sections.into_iter())
            .map(|(section, elements)| stack(&format!("stacks/{section}.bst"), elements));
        let packages = stack("packages.bst", stacks.collect::<Result<_>>()?)?;
        let mut system = vec![packages.clone()];
        for (name, mut config) in [
            ("full", json!({})),
            (
                "runtime",
                json!({"exclude": ["devel", "debug", "doc", "locale"]}),
            ),
            (
                "locales",
                json!({"include": ["locale"], "include-orphans": false}),
            ),
        ] {
            config["integrate"] = false.into();
            let element = json!({"kind": "compose", "build-depends": [packages], "config": config});
            system.push(write(&format!("compose/{name}.bst"), element)?);
        }
        stack("system.bst", system)?;
        write("image.bst", self.image())?;
        let project = json!({
            "name": "os",
            "min-version": "2.0",
            "element-path": "elements",
            "aliases": {"packages": format!("file://{}/", self.archives.display())},
        });
        Ok(fs::write(dir.join("project.conf"), project.to_string())?)
    }

    fn import(&self, package: &Package, night: usize) -> Result<Value> {
        let archive = &package.archives[night];
        let hash = Digest::of(&fs::read(self.archives.join(archive))?).hex();
        let url = format!("packages:{archive}");
        Ok(json!({
            "kind": "import",
            "sources": [{"kind": "tar", "url": url, "base-dir": "", "ref": hash}],
            "depends": Vec::from_iter(package.dependencies.iter().map(|dependency| self.element_of(dependency))),
        }))
    }

    fn image(&self) -> Value {
        let mut staged = Vec::from_iter(self.tools.iter().map(|tool| json!(self.element_of(tool))));
        staged.push(json!({"filename": "compose/full.bst", "config": {"location": "/sysroot"}}));
        let options = self.tar_options;
        let command = format!("tar -C /sysroot {options} -cf %{{install-root}}/system.tar .");
        json!({"kind": "script", "build-depends": staged, "config": {"commands": [command]}})
    }
}
