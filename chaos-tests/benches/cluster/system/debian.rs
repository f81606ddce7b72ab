//! Takes the packages of a system from the Debian release that this machine runs.
//!
//! The first night has the older version of a twentieth of the packages, among those of which apt
//! knows two versions. The second night has the current version of all.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::workloads::{
    load::content::Digest,
    operating_system::{Package, Recipe},
};

/// The packages that make the image, and the one that depends on the whole desktop.
const TOOLS: [&str; 2] = ["dash", "tar"];
const DESKTOP: &str = "gnome-core";

/// The option with which apt assumes that nothing is installed.
const EMPTY_SYSTEM: &str = "-oDir::State::status=/dev/null";

/// One version of a package: the fields of its record.
struct Version(BTreeMap<String, String>);

/// The versions of each package: the one that apt would install, and then the older ones.
type Versions = BTreeMap<String, Vec<Version>>;

/// Downloads the packages that are not in `archives` yet. With a `limit`, it takes only that many
/// from the bottom of the dependency graph.
pub(super) fn download(archives: &Path, limit: Option<usize>) -> Result<Recipe> {
    let versions = versions()?;
    let mut graph = graph(&versions);
    graph.truncate(limit.unwrap_or(usize::MAX));
    let mut updated = Vec::from_iter(graph.iter().map(|(name, _)| *name));
    updated.retain(|name| versions[*name].len() > 1);
    // Packages of one source are updated together, and the choice of sources is arbitrary.
    updated.sort_by_key(|name| {
        (
            Digest::of(versions[*name][0].source().as_bytes()).hash,
            *name,
        )
    });
    updated.truncate(graph.len().div_euclid(20).max(1));

    let mut packages = BTreeMap::new();
    let mut needed = Vec::new();
    for (name, dependencies) in graph {
        let nights = [usize::from(updated.contains(&name)), 0].map(|age| &versions[name][age]);
        needed.extend(nights);
        let package = Package {
            section: nights[1].field("Section").into(),
            dependencies,
            archives: nights.map(Version::archive),
        };
        packages.insert(name.to_owned(), package);
    }
    fetch(&needed, archives)?;
    Ok(Recipe {
        packages,
        archives: archives.to_owned(),
        tools: TOOLS.map(String::from).into(),
        tar_options: "--sort=name --mtime=@0 --numeric-owner",
    })
}

fn versions() -> Result<Versions> {
    let mut install = Command::new("apt-get");
    install.args([EMPTY_SYSTEM, "--simulate", "--no-install-recommends"]);
    let plan = output(install.arg("install").args(TOOLS).arg(DESKTOP))?;
    let chosen = BTreeMap::from_iter(plan.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("Inst ")?.split_once(" (")?;
        Some((name, rest.split(' ').next()?))
    }));
    let mut show = Command::new("apt-cache");
    let records = output(show.args([EMPTY_SYSTEM, "show"]).args(chosen.keys()))?;
    let mut versions = Versions::new();
    // apt lists the newest version first.
    for record in records.trim().split("\n\n") {
        let fields = record.lines().filter_map(|line| line.split_once(": "));
        let version = Version(fields.map(|(k, v)| (k.into(), v.into())).collect());
        let name = version.field("Package");
        let number = version.field("Version");
        let known = versions.entry(name.to_owned()).or_default();
        let is_older = known
            .last()
            .map(|version| version.field("Version") != number);
        if is_older.unwrap_or(chosen[name] == number) {
            known.push(version);
        }
    }
    Ok(versions)
}

/// Returns each package with its dependencies, and after them. Dependencies that would close a
/// cycle are left out.
fn graph(versions: &Versions) -> Vec<(&str, Vec<String>)> {
    let mut providers = BTreeMap::new();
    for (name, versions) in versions {
        let provided = names(versions[0].field("Provides"), ',');
        providers.extend(provided.map(|provided| (provided, &**name)));
    }
    providers.extend(versions.keys().map(|name| (&**name, &**name)));
    let dependencies_of = |name: &str| {
        let relations = ["Pre-Depends", "Depends"].map(|text| versions[name][0].field(text));
        let choices = relations
            .into_iter()
            .flat_map(|relation| relation.split(','));
        let chosen =
            choices.filter_map(|choice| names(choice, '|').find_map(|name| providers.get(name)));
        BTreeSet::from_iter(chosen.copied())
    };
    let mut graph = Vec::new();
    let mut entered = BTreeSet::new();
    let mut finished = BTreeSet::new();
    let all = versions.keys().map(String::as_str);
    let roots = TOOLS.into_iter().chain([DESKTOP]).chain(all);
    // A package is on the stack twice: to enter it, and to finish it after its dependencies.
    let mut stack = Vec::from_iter(roots.rev().map(|name| (name, false)));
    while let Some((name, is_entered)) = stack.pop() {
        if is_entered {
            let dependencies = dependencies_of(name);
            let earlier = dependencies.intersection(&finished);
            graph.push((name, earlier.map(|earlier| (*earlier).to_owned()).collect()));
            finished.insert(name);
        } else if entered.insert(name) {
            stack.push((name, true));
            stack.extend(
                dependencies_of(name)
                    .iter()
                    .rev()
                    .map(|text| (*text, false)),
            );
        }
    }
    graph
}

/// Returns the package names in a relation, without their versions and architectures.
fn names(relation: &str, separator: char) -> impl Iterator<Item = &str> {
    let parts = relation.split(separator);
    parts.filter_map(|part| part.trim().split([' ', ':']).next())
}

/// Downloads packages, and leaves the files of each in `dir` as a compressed tar archive.
fn fetch(versions: &[&Version], dir: &Path) -> Result<()> {
    fs::create_dir_all(dir)?;
    let absent = versions
        .iter()
        .filter(|version| !dir.join(version.archive()).exists());
    let absent =
        absent.map(|version| format!("{}={}", version.field("Package"), version.field("Version")));
    let absent = BTreeSet::from_iter(absent);
    if absent.is_empty() {
        return Ok(());
    }
    let scratch = tempfile::tempdir_in(dir)?;
    let in_scratch = |program| {
        let mut command = Command::new(program);
        command.current_dir(scratch.path());
        command
    };
    output(in_scratch("apt-get").arg("download").args(absent))?;
    for entry in Vec::from_iter(fs::read_dir(scratch.path())?) {
        let package = entry?.file_name().to_string_lossy().into_owned();
        let members = output(in_scratch("ar").args(["t", &package]))?;
        let files = members.lines().find(|line| line.starts_with("data.tar"));
        let files = files.with_context(|| format!("{package} has no files"))?;
        output(in_scratch("ar").args(["x", &package, files]))?;
        // apt names a download PACKAGE_VERSION_ARCHITECTURE.deb.
        let (stem, _) = package.rsplit_once('_').context("an unexpected name")?;
        let archive = archive_name(&stem.replace("%3a", ":"));
        fs::rename(scratch.path().join(files), dir.join(archive))?;
    }
    Ok(())
}

impl Version {
    fn field(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn source(&self) -> &str {
        let named = self.field("Source").split_whitespace().next();
        named.unwrap_or(self.field("Package"))
    }

    fn archive(&self) -> String {
        let name = self.field("Package");
        let version = self.field("Version");
        archive_name(&format!("{name}_{version}"))
    }
}

/// Returns a file name that needs no escaping in a URL. Some versions differ only in `+` and `~`.
fn archive_name(name_and_version: &str) -> String {
    name_and_version.replace([':', '+'], "-") + ".tar"
}

fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} has failed: {errors}");
    Ok(String::from_utf8(output.stdout)?)
}
