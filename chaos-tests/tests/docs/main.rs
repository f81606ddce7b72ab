//! Runs the commands in README.md and `docs/` as a reader would.
//!
//! Every `sh` block runs, page after page, against real `weir` processes and a real BuildStream,
//! so a page may build on the [earlier ones](FIRST_PAGES). A block can have [notes] that
//! control how it runs.
//!
//! A `text` block directly after a block is its sample output. Each of its lines must resemble a
//! printed one; `--nocapture` shows what was printed.
//!
//! The operations pages run in `first_year`. It needs root, as the Docker page and the Kubernetes
//! pages do. Inline commands and blocks that do not run are checked for arguments that `weir`,
//! `chaos` or cargo would reject.

mod blocks;
mod buildstream1;
mod deployment;
mod first_year;
mod kubernetes;
mod machines;
mod manifests;
mod notes;
mod reboots;
mod runner;
mod samples;
mod scripts;
mod source_map;
mod spelling;
mod start_options;
mod team;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{docker::Docker, program, skip::skip},
    workloads::{
        builds,
        buildstream::{BuildStream, Release},
    },
};

use self::{
    blocks::Page,
    machines::{DockerHost, LAPTOP, Machines},
    notes::PageNotes,
    runner::Runner,
    spelling::Programs,
};

const TIMEOUT: Duration = Duration::from_secs(1_200);

/// Pages that run first, in this order, with their default machine. They start `weir dev` and
/// create the cluster. All other pages follow in alphabetical order, on [`FIRST_NODE`].
const FIRST_PAGES: [(&str, &str); 3] = [
    ("README.md", LAPTOP),
    ("docs/getting-started.md", LAPTOP),
    (SYSTEMD_PAGE, FIRST_NODE),
];

const FIRST_NODE: &str = "cache-1";

const OPERATIONS: &str = "docs/operations/";
const SYSTEMD_PAGE: &str = "docs/operations/machines.md";
const DOCKER_PAGE: &str = "deploy/docker/README.md";
const REHEARSAL_PAGE: &str = "deploy/rehearsal/README.md";

/// Its steps for upgrades run on the deployment of the guide.
const CHANGELOG: &str = "docs/changelog.md";

/// The BuildStream project that the pages build.
const EXAMPLE: &str = "deploy/example";

#[test]
fn commands_in_the_documents_work() {
    let has_bst = builds::available()
        .inspect_err(|reason| skip(&format!("the blocks for the laptop need bst: {reason:#}")))
        .is_ok();
    Trial::run("docs", TIMEOUT, move |trial| {
        let bst = has_bst.then(|| BuildStream::install(trial, Release::Two));
        let runner = Runner::new(trial, Machines::new(trial)?, bst.transpose()?.as_ref())?;
        copy_from_checkout(EXAMPLE, &runner.home(LAPTOP)?)?;
        let has_own_test = |path: &str| {
            [buildstream1::PAGE, DOCKER_PAGE, CHANGELOG].contains(&path)
                || (path.starts_with(OPERATIONS) && path != SYSTEMD_PAGE)
        };
        for (path, page) in pages()?.iter().filter(|(path, _)| !has_own_test(path)) {
            let first = FIRST_PAGES.iter().find(|(first, _)| first == path);
            let default = first.map_or(FIRST_NODE, |(_, machine)| machine);
            for block in &page.blocks {
                if has_bst || block.notes("on").next().unwrap_or(default) != LAPTOP {
                    let ran = runner.run_block(default, block);
                    ran.inspect_err(|_| machines::describe_nodes(&runner))?;
                }
            }
            if path == SYSTEMD_PAGE {
                let open = "await 'healthy · 3 nodes'; open-cluster cache-1 cache-2 cache-3; await-healthy";
                let opened = runner.run(FIRST_NODE, open);
                opened.inspect_err(|_| machines::describe_nodes(&runner))?;
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs a Docker engine"]
fn docker_page_commands_work() {
    const MACHINE: &str = "docker-host";
    Trial::run("docs-docker", TIMEOUT, |trial| {
        let docker = Docker::start(trial)?;
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().into();
        let engine = docker.host();
        let runner = Runner::new(trial, DockerHost { dir, engine }, Some(&bst))?;
        for directory in [EXAMPLE, "deploy/docker"] {
            copy_from_checkout(directory, &runner.home(MACHINE)?)?;
        }
        let _network = docker.enter()?;
        for block in &read_page(DOCKER_PAGE)?.blocks {
            runner.run_block(MACHINE, block)?;
        }
        Ok(())
    });
}

/// Returns `true` for the pages whose commands run on the deployment of the guide.
fn describes_deployment(path: &str) -> bool {
    let is_other = path == SYSTEMD_PAGE || kubernetes::PAGES.contains(&path);
    path == CHANGELOG || (path.starts_with(OPERATIONS) && !is_other)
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

#[test]
fn commands_that_are_not_run_have_valid_arguments() {
    Trial::run("docs-spelling", TIMEOUT, |trial| {
        let programs = Programs::new(program::weir(trial)?, &root())?;
        let mut checked = 0;
        for (path, page) in pages()? {
            let spans = page.spans.iter().map(|span| (&*path, &**span));
            let skipped = page.blocks.iter().filter(|block| block.is_skipped());
            let lines = skipped.flat_map(|b| b.text.lines().map(|line| (&*b.place, line)));
            for (place, line) in spans.chain(lines) {
                checked += usize::from(programs.check(line).with_context(|| place.to_owned())?);
            }
        }
        ensure!(checked > 20, "only {checked} commands were found");
        Ok(())
    });
}

#[test]
fn commands_that_weir_prints_have_valid_arguments() {
    Trial::run("docs-advice", TIMEOUT, |trial| {
        let programs = Programs::new(program::weir(trial)?, &root())?;
        let mut commands = BTreeSet::new();
        let mut paths = ["node", "cluster"].map(|dir| root().join(dir)).to_vec();
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(fs::read_dir(path)?.flatten().map(|entry| entry.path()));
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                commands.extend(spelling::advice(&fs::read_to_string(path)?));
            }
        }
        ensure!(commands.len() > 100, "only {} were found", commands.len());
        let errors = commands
            .iter()
            .filter_map(|command| programs.check(command).err());
        let errors = Vec::from_iter(errors.map(|error| format!("{error:#}")));
        ensure!(errors.is_empty(), "{}", errors.join("\n"));
        Ok(())
    });
}

/// Returns all pages with their paths, in the order in which they run.
fn pages() -> Result<Vec<(String, Page)>> {
    let root = root();
    let mut paths = Vec::from(["README.md", DOCKER_PAGE, REHEARSAL_PAGE].map(String::from));
    let mut directories = vec!["docs".to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let path = format!("{directory}/{}", entry.file_name().to_string_lossy());
            if entry.file_type()?.is_dir() {
                directories.push(path);
            } else if path.ends_with(".md") {
                paths.push(path);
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
    Page::parse(path, &text, PageNotes::of_page(path)?)
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
