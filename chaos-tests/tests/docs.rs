//! Commands in README.md and `docs/`, run as a reader would run them.
//!
//! Every `sh` block is run, page after page, so that the pages may tell a story; with real
//! `weir` processes, and a real BuildStream where there is one. A block that cannot be run
//! needs a comment right above it that says why. Readers do not see these comments:
//!
//! ```text
//! <!-- on: cache-2 cache-3               where it is run, one after the other
//! before: stop KILL cache-3              a line that is run first
//! shows: was removed                     what it has to print -->
//!
//! <!-- not run: it takes an hour -->
//! <!-- file: weir.toml -->               the block is a file, and not run
//! ```
//!
//! `WEIR_PAGE=docs/operations/docker.md` runs one page alone, which works for those that go on
//! with nothing of an earlier one.
//!
//! Commands in blocks that are not run, or within the text, are checked for words that
//! `weir`, `chaos` or cargo does not know.

#[path = "docs/blocks.rs"]
mod blocks;
#[path = "docs/machines.rs"]
mod machines;
#[path = "docs/manifests.rs"]
mod manifests;
#[path = "docs/samples.rs"]
mod samples;
#[path = "docs/spelling.rs"]
mod spelling;

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial, builds,
    buildstream::{BuildStream, Project, Release, SourceKind},
    docker, program,
    skip::skip,
};

use self::{
    blocks::{Block, Page},
    machines::{DOCKER, LAPTOP, Machines},
    spelling::Programs,
};

const LIMIT: Duration = Duration::from_secs(1_200);

/// Pages for a developer's machine; all others are for machines of a cluster.
const ON_A_LAPTOP: [&str; 2] = ["README.md", "docs/getting-started.md"];

/// The page for a machine with Docker.
const DOCKER_PAGE: &str = "docs/operations/docker.md";

/// The page that makes the cluster which later ones use.
const CLUSTER: &str = "docs/operations/cluster.md";

#[test]
fn commands_in_the_documents_work() {
    let has_bst = builds::available();
    if let Err(why) = &has_bst {
        skip(&format!("no commands of bst: {why:#}"));
    }
    let has_bst = has_bst.is_ok();
    let has_docker = docker::available();
    if let Err(why) = &has_docker {
        skip(&format!("no commands of docker: {why}"));
    }
    let has_docker = has_docker.is_ok();
    Trial::run("docs", LIMIT, move |trial| {
        let bst = has_bst.then(|| BuildStream::install(trial, Release::Two));
        let machines = Machines::new(trial, bst.transpose()?)?;
        if has_bst {
            write_project(trial, &machines.home(LAPTOP)?)?;
            write_project(trial, &machines.home(DOCKER)?)?;
        }
        copy_files(&root().join("deploy/docker"), &machines.home(DOCKER)?)?;
        let only = env::var("WEIR_PAGE").ok();
        for (path, page) in pages()? {
            if only.as_ref().is_some_and(|only| *only != path) {
                continue;
            }
            let is_for_laptops = ON_A_LAPTOP.contains(&&*path);
            let here = match &*path {
                _ if is_for_laptops => LAPTOP,
                DOCKER_PAGE => DOCKER,
                _ => "cache-1",
            };
            for block in &page.blocks {
                let is_possible = (has_bst || !needs_bst(block)) && (has_docker || here != DOCKER);
                if is_possible {
                    run(&machines, here, block)?;
                }
            }
        }
        Ok(())
    });
}

/// `true` if a block calls BuildStream, or has an element that it builds or the cache that it fills.
fn needs_bst(block: &Block) -> bool {
    ["bst ", ".bst", ".cache/buildstream"]
        .iter()
        .any(|text| block.text.contains(text))
}

/// Runs a block, or writes it where it is a file.
fn run(machines: &Machines, here: &str, block: &Block) -> Result<()> {
    if block.is_excused() {
        return Ok(());
    }
    let place = &block.place;
    let on = block.notes("on").next().unwrap_or(here);
    for machine in on.split_whitespace() {
        if let Some(file) = block.notes("file").next() {
            machines.write(machine, file, &block.text)?;
        }
        for line in block.notes("before") {
            machines.run(machine, place, line)?;
        }
        if block.is_shell {
            let said = squeeze(&machines.run(machine, place, &block.text)?);
            for text in block.notes("shows") {
                let text = machines.translate(machine, text)?;
                ensure!(
                    said.contains(&text),
                    "{place} does not print {text:?}: {said}"
                );
            }
        }
    }
    Ok(())
}

/// The project of the pages for a laptop, with an element `hello.bst`.
fn write_project(trial: &Trial, dir: &Path) -> Result<()> {
    Project::write(trial, dir, Release::Two, SourceKind::Local, 6001)?;
    let elements = dir.join("elements");
    fs::rename(elements.join("app.bst"), elements.join("hello.bst"))?;
    Ok(())
}

/// Copies the files of a folder.
fn copy_files(from: &Path, to: &Path) -> Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Text with one blank between two words.
fn squeeze(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn commands_that_are_not_run_are_spelled_as_the_programs_take_them() {
    Trial::run("docs-spelling", LIMIT, |trial| {
        let programs = Programs::new(program::weir(trial)?, &root())?;
        let mut checked = 0;
        for (path, page) in pages()? {
            let spans = page.spans.iter().map(|span| (&*path, &**span));
            let excused = page.blocks.iter().filter(|block| block.is_excused());
            let lines = excused.flat_map(|b| b.text.lines().map(|line| (&*b.place, line)));
            for (place, line) in spans.chain(lines) {
                checked += usize::from(programs.check(line).with_context(|| place.to_owned())?);
            }
        }
        ensure!(checked > 20, "only {checked} commands were found");
        Ok(())
    });
}

/// All pages by their paths, in the order in which they are run.
fn pages() -> Result<Vec<(String, Page)>> {
    let root = root();
    let mut paths = vec!["README.md".to_owned()];
    let mut folders = vec!["docs".to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root.join(&folder))? {
            let entry = entry?;
            let path = format!("{folder}/{}", entry.file_name().to_string_lossy());
            match entry.file_type()?.is_dir() {
                true => folders.push(path),
                false if path.ends_with(".md") => paths.push(path),
                false => {}
            }
        }
    }
    let first = [ON_A_LAPTOP[0], ON_A_LAPTOP[1], CLUSTER];
    let order = |path: &String| first.iter().position(|first| first == path);
    paths.sort_by_key(|path| (order(path).unwrap_or(first.len()), path.clone()));
    let read = |path: String| {
        let text = fs::read_to_string(root.join(&path)).with_context(|| path.clone())?;
        let page = Page::parse(&path, &text)?;
        Ok((path, page))
    };
    paths.into_iter().map(read).collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
