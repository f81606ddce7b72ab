//! Runs the commands in README.md and `docs/` as a reader would.
//!
//! Every `sh` block runs, page after page, against real `weir` processes and a real BuildStream,
//! so a page may build on the [earlier ones](FIRST_PAGES). An HTML comment directly above a block
//! controls how it runs:
//!
//! ```text
//! <!-- on: cache-2 cache-3               the machines, in this order
//! before: stop KILL cache-3              a setup command; docs/scripts.rs has helpers
//! shows: was removed                     text that the output must contain -->
//!
//! <!-- not run: it takes an hour -->     required if the block cannot run
//! <!-- file: weir.toml -->               write the block to a file instead
//! ```
//!
//! The Docker and deployment pages need root and have their own tests. Inline commands and blocks that do not run
//! are checked for arguments that `weir`, `chaos` or cargo would reject.

#[path = "docs/blocks.rs"]
mod blocks;
#[path = "docs/deployment.rs"]
mod deployment;
#[path = "docs/kubernetes/mod.rs"]
mod kubernetes;
#[path = "docs/machines.rs"]
mod machines;
#[path = "docs/manifests.rs"]
mod manifests;
#[path = "docs/samples.rs"]
mod samples;
#[path = "docs/scripts.rs"]
mod scripts;
#[path = "docs/source_map.rs"]
mod source_map;
#[path = "docs/spelling.rs"]
mod spelling;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial, builds,
    buildstream::{BuildStream, Release},
    docker, program,
    skip::skip,
};

use self::{
    blocks::{Block, Page},
    machines::{DOCKER, LAPTOP, Machines},
    spelling::Programs,
};

const LIMIT: Duration = Duration::from_secs(1_200);

/// Pages that run first, in this order, with their default machine. They start `weir dev` and
/// create the cluster. All other pages follow in alphabetical order, on [`FIRST_NODE`].
const FIRST_PAGES: [(&str, &str); 6] = [
    ("README.md", LAPTOP),
    ("docs/getting-started.md", LAPTOP),
    ("docs/operations/machines.md", FIRST_NODE),
    ("docs/operations/tls.md", FIRST_NODE),
    ("docs/operations/access.md", FIRST_NODE),
    ("docs/operations/cluster.md", FIRST_NODE),
];

const FIRST_NODE: &str = "cache-1";

const DOCKER_PAGE: &str = "docs/operations/docker.md";

/// The BuildStream project that the pages build.
const EXAMPLE: &str = "deploy/example";

#[test]
fn commands_in_the_documents_work() {
    let has_bst = builds::available()
        .inspect_err(|why| skip(&format!("the blocks for the laptop need bst: {why:#}")))
        .is_ok();
    Trial::run("docs", LIMIT, move |trial| {
        let bst = has_bst.then(|| BuildStream::install(trial, Release::Two));
        let machines = Machines::new(trial, bst.transpose()?)?;
        copy_from_checkout(EXAMPLE, &machines.home(LAPTOP)?)?;
        let has_own_test = |path: &str| [DOCKER_PAGE, deployment::PAGE].contains(&path);
        for (path, page) in pages()?.iter().filter(|(path, _)| !has_own_test(path)) {
            let first = FIRST_PAGES.iter().find(|(first, _)| first == path);
            let default = first.map_or(FIRST_NODE, |(_, machine)| machine);
            for block in &page.blocks {
                let on = block.notes("on").next().unwrap_or(default);
                if has_bst || on != LAPTOP {
                    run(&machines, on, block)?;
                }
            }
        }
        Ok(())
    });
}

#[test]
fn docker_page_commands_work() {
    Trial::run("docs-docker", LIMIT, |trial| {
        docker::available()?;
        let bst = BuildStream::install(trial, Release::Two)?;
        let machines = Machines::new(trial, Some(bst))?;
        for directory in [EXAMPLE, "deploy/docker"] {
            copy_from_checkout(directory, &machines.home(DOCKER)?)?;
        }
        for block in &read_page(DOCKER_PAGE)?.blocks {
            run(&machines, DOCKER, block)?;
        }
        Ok(())
    });
}

/// Runs a block, or writes it to its file, on each of the machines in `on`.
fn run(machines: &Machines, on: &str, block: &Block) -> Result<()> {
    if block.is_excused() {
        return Ok(());
    }
    let place = &block.place;
    for machine in on.split_whitespace() {
        if let Some(file) = block.notes("file").next() {
            machines.write(machine, file, &block.text)?;
        }
        for line in block.notes("before") {
            machines.run(machine, place, line)?;
        }
        if block.is_shell {
            let output = squeeze(&machines.run(machine, place, &block.text)?);
            for text in block.notes("shows") {
                let text = machines.translate(machine, text)?;
                ensure!(
                    output.contains(&text),
                    "{place} does not print {text:?}: {output}"
                );
            }
        }
    }
    Ok(())
}

/// Copies a directory of the repository to the same relative path in `home`.
fn copy_from_checkout(directory: &str, home: &Path) -> Result<()> {
    fs::create_dir_all(home.join(directory))?;
    for entry in fs::read_dir(root().join(directory))? {
        let entry = entry?;
        let path = format!("{directory}/{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            copy_from_checkout(&path, home)?;
        } else {
            fs::copy(entry.path(), home.join(path))?;
        }
    }
    Ok(())
}

/// Collapses each run of whitespace into one space.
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

#[test]
fn commands_that_weir_prints_are_spelled_as_it_takes_them() {
    Trial::run("docs-advice", LIMIT, |trial| {
        let programs = Programs::new(program::weir(trial)?, &root())?;
        let mut commands = BTreeSet::new();
        let mut paths = ["node", "cluster"].map(|it| root().join(it)).to_vec();
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(fs::read_dir(path)?.flatten().map(|it| it.path()));
            } else if path.extension().is_some_and(|it| it == "rs") {
                commands.extend(spelling::advice(&fs::read_to_string(path)?));
            }
        }
        ensure!(commands.len() > 100, "only {} were found", commands.len());
        let errors = commands.iter().filter_map(|it| programs.check(it).err());
        let errors = Vec::from_iter(errors.map(|error| format!("{error:#}")));
        ensure!(errors.is_empty(), "{}", errors.join("\n"));
        Ok(())
    });
}

/// All pages with their paths, in the order in which they run.
fn pages() -> Result<Vec<(String, Page)>> {
    let root = root();
    let mut paths = vec!["README.md".to_owned()];
    let mut directories = vec!["docs".to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let path = format!("{directory}/{}", entry.file_name().to_string_lossy());
            match entry.file_type()?.is_dir() {
                true => directories.push(path),
                false if path.ends_with(".md") => paths.push(path),
                false => {}
            }
        }
    }
    let order = |path: &String| FIRST_PAGES.iter().position(|(first, _)| first == path);
    paths.sort_by_key(|path| (order(path).unwrap_or(FIRST_PAGES.len()), path.clone()));
    let read = |path: String| read_page(&path).map(|page| (path, page));
    paths.into_iter().map(read).collect()
}

fn read_page(path: &str) -> Result<Page> {
    let text = fs::read_to_string(root().join(path)).with_context(|| path.to_owned())?;
    Page::parse(path, &text)
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
