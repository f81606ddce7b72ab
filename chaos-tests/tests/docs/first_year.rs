//! Protects: the operations pages work, one after the other, on the deployment of the guide. After
//! each step BuildStream pulls the pinned release, and anonymous clients are denied. Near the end of
//! the year, a [team] takes over the cluster.
//!
//! The year begins with the last release, which is built from the Git history. The cluster is
//! upgraded, loses one volume, then two machines and then all three, and changes its domain. A
//! second test follows the guide on empty machines, and runs each step twice.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{docker::Docker, last_release, object_storage, tools::require},
    workloads::bazel::{self, Version},
};

use crate::{
    TIMEOUT,
    blocks::Block,
    deployment::{Deployment, WORKSTATION, with_machines},
    describes_deployment, pages, read_page,
    runner::Runner,
    team,
};

pub(crate) const GUIDE: &str = "docs/operations/deploy.md";

/// This page runs twice, since the recovery steps need its pin before the team exists.
pub(crate) const RELEASES: &str = "docs/operations/releases.md";

/// This timeout includes building the last release.
const YEAR_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The order in which the blocks run, as `page` or `page#section`. `*` stands for all other
/// operations pages. The guide runs on the cluster that the last release created, both before and
/// after the upgrade is finalized. The team's pages run before the last entry, because they use the
/// first domain.
const ITINERARY: [&str; 13] = [
    "deploy.md#Prepare a machine",
    "changelog.md#Move from `docker run` to Compose",
    "deploy.md#Create the cluster",
    "deploy.md#Push and pull",
    "deploy.md#Operate it from your workstation",
    "deploy.md#Grow to three machines",
    "upgrade.md",
    "changelog.md",
    "deploy.md",
    "monitoring.md",
    "*",
    "disaster-recovery.md",
    "tls.md#Change the domain",
];

#[test]
fn a_pull_takes_eight_commands_a_further_machine_three_and_a_lost_volume_two() -> Result<()> {
    let commands = |page, sections: &[&str], blocks| -> Result<usize> {
        let all = read_page(page)?.blocks.into_iter();
        let chosen = all.filter(|block| block.is_shell && sections.contains(&&*block.section));
        let count = |block: Block| {
            block
                .text
                .lines()
                .filter(|line| !line.ends_with('\\'))
                .count()
        };
        Ok(chosen.take(blocks).map(count).sum())
    };
    let until_pull = ["Prepare a machine", "Create the cluster", "Push and pull"];
    assert_eq!(commands(GUIDE, &until_pull, usize::MAX)?, 8);
    assert_eq!(commands(GUIDE, &["Grow to three machines"], 1)?, 3);
    assert_eq!(
        commands("docs/operations/cluster.md", &["Replace a node"], 1)?,
        2
    );
    Ok(())
}

/// The page for disasters needs no other, so it repeats these files.
#[test]
fn the_recovery_page_shows_the_files_of_the_guide() -> Result<()> {
    let files = |page| -> Result<Vec<String>> {
        let blocks = read_page(page)?.blocks.into_iter();
        Ok(blocks
            .filter(|block| block.language == "ini")
            .map(|block| block.text)
            .collect())
    };
    assert_eq!(
        files(GUIDE)?,
        files("docs/operations/disaster-recovery.md")?
    );
    Ok(())
}

#[test]
fn every_step_of_the_guide_can_be_repeated() {
    Trial::run("docs-guide", TIMEOUT, |trial| {
        with_machines(trial, None, None, guide)
    });
}

#[test]
#[ignore = "needs a Docker engine"]
fn every_step_of_the_guide_can_be_repeated_in_docker() {
    Trial::run("docs-guide-docker", TIMEOUT, |trial| {
        with_machines(trial, Some(&Docker::start(trial)?), None, guide)
    });
}

#[test]
#[ignore = "needs a Docker engine"]
fn the_first_year_follows_the_manual_in_docker() {
    Trial::run("docs-year-docker", YEAR_TIMEOUT, |trial| {
        year(trial, Some(&Docker::start(trial)?))
    });
}

/// Follows the guide on empty machines, and runs each block twice.
fn guide(runner: &Runner<Deployment>) -> Result<()> {
    for block in &read_page(GUIDE)?.blocks {
        match &*block.section {
            "Grow to three machines" => while_in_use(runner, || follow(runner, block))?,
            _ => follow(runner, block)?,
        }
        repeat(runner, block)?;
        runner.run(WORKSTATION, "check-closed")?;
    }
    let issued = runner.site.pebble.issued();
    ensure!(issued == 1, "the CA has issued {issued} certificates");
    check_secrets(runner)
}

fn year(trial: &Trial, engine: Option<&Docker>) -> Result<()> {
    require("prometheus", "prometheus")?;
    let old = last_release::program(trial)?;
    // Nodes trust the mock of GitLab only on loopback, which real containers do not share.
    let has_team = engine.is_none();
    let bazel = has_team.then(|| bazel::install(trial, Version::Nine));
    let bazel = bazel.transpose()?;
    let is_left_to_team = |path: &str| {
        path == team::PAGE || (has_team && path != RELEASES && team::PAGES.contains(&path))
    };
    let pages = pages()?
        .into_iter()
        .filter(|(path, _)| describes_deployment(path) && !is_left_to_team(path));
    let mut blocks: Vec<_> = pages.flat_map(|(_, page)| page.blocks).collect();
    blocks.retain(|block| !block.is_skipped());
    blocks.sort_by_key(itinerary_position);
    for (index, name) in ITINERARY.iter().enumerate() {
        ensure!(
            blocks
                .iter()
                .any(|block| itinerary_position(block) == Some(index)),
            "{name} has no block"
        );
    }
    with_machines(trial, engine, Some(&old), |runner| {
        runner.site.set_records("cache.example.com cache-1")?;
        trial.step("deploying the last release");
        runner.run(WORKSTATION, "deploy-last-release")?;
        let last_entry =
            blocks.partition_point(|block| itinerary_position(block) < Some(ITINERARY.len() - 1));
        let (earlier, later) = blocks.split_at(last_entry);
        follow_and_check(runner, earlier)?;
        if let Some(bazel) = &bazel {
            team::follow_guides(runner, bazel)?;
            // The team's rules admit only tokens that may pull to the instance of the first release.
            runner.run(
                WORKSTATION,
                "cp prometheus.token ../releases/.config/weir/token",
            )?;
        }
        follow_and_check(runner, later)
    })
}

fn follow_and_check(runner: &Runner<Deployment>, blocks: &[Block]) -> Result<()> {
    for block in blocks {
        match &*block.section {
            "Create the cluster" => repeat(runner, block)?,
            _ => follow(runner, block)?,
        }
        if block.is_shell && block.notes("down").next().is_none() {
            let checked = runner.run(WORKSTATION, "check-closed; pull-release");
            checked.with_context(|| format!("after {}", block.place))?;
        }
    }
    Ok(())
}

/// Returns the position of a block in the [`ITINERARY`].
fn itinerary_position(block: &Block) -> Option<usize> {
    let page = block.place.rsplit(['/', ':']).nth(1)?;
    let names = [&format!("{page}#{}", block.section), page, "*"];
    names
        .iter()
        .find_map(|name| ITINERARY.iter().position(|step| step == name))
}

/// Runs a block. The variables that it exports stay set, as they do in the reader's shell.
pub(crate) fn follow(runner: &Runner<Deployment>, block: &Block) -> Result<()> {
    for records in block.notes("dns") {
        runner.site.set_records(records)?;
    }
    runner.run_block(WORKSTATION, block)?;
    let commands = block.text.lines().filter(|_| block.is_shell);
    for line in commands.filter(|command| command.starts_with("export ")) {
        runner.run(WORKSTATION, &format!("echo '{line}' >> ~/.profile"))?;
    }
    Ok(())
}

/// Runs a block a second time. Like a terminal, the shell continues after the expected error.
fn repeat(runner: &Runner<Deployment>, block: &Block) -> Result<()> {
    let Some(error) = block.notes("again").next() else {
        return follow(runner, block);
    };
    let output = runner.run(WORKSTATION, &format!("set +e\n{}", block.text))?;
    ensure!(
        output.contains(error),
        "{}: {error:?} is not in:\n{output}",
        block.place
    );
    Ok(())
}

/// Runs a step while a client writes and reads. Fails if any of the client's requests fails.
fn while_in_use(runner: &Runner<Deployment>, step: impl FnOnce() -> Result<()>) -> Result<()> {
    let script = r#"request() { sed 's/^/Authorization: Bearer /' ~/.config/weir/token |
        curl -fsS -H @- "$@" https://cache.example.com/kv/probe/$$; }
        request -X PUT -d value && test "$(request)" = value && sleep 0.1"#;
    let mut client = runner.shell(WORKSTATION, script)?;
    let is_done = AtomicBool::new(false);
    let requests = || loop {
        let output = client.output()?;
        ensure!(output.status.success(), "downtime: {output:?}");
        if is_done.load(Relaxed) {
            return Ok(());
        }
    };
    thread::scope(|scope| {
        let client = scope.spawn(requests);
        let outcome = step();
        is_done.store(true, Relaxed);
        outcome.and(client.join().expect("the client does not panic"))
    })
}

/// Checks that no secret was an argument, and that none is in a file that other users may read.
fn check_secrets(runner: &Runner<Deployment>) -> Result<()> {
    let dir = runner.trial.dir();
    let list = "cat .config/weir/*token laptop-1.token; cut -d @ -f 1 ../join-tokens";
    let secrets = runner.run(WORKSTATION, list)?;
    let secrets: Vec<_> = secrets
        .lines()
        .chain([object_storage::SECRET_KEY])
        .collect();
    let places = [
        "arguments",
        "cache-1",
        "cache-2",
        "cache-3",
        WORKSTATION,
        "developer",
    ];
    let mut files = Vec::from(places.map(|place| dir.join(place)));
    while let Some(file) = files.pop() {
        // The running nodes replace some of their files.
        let Ok(metadata) = fs::symlink_metadata(&file) else {
            continue;
        };
        if metadata.is_dir() {
            files.extend(fs::read_dir(&file)?.flatten().map(|entry| entry.path()));
        } else if metadata.is_file() && metadata.permissions().mode() & 0o044 != 0 {
            let content = String::from_utf8_lossy(&fs::read(&file)?).into_owned();
            let leaks = secrets.iter().any(|secret| content.contains(secret));
            ensure!(!leaks, "{} contains a secret", file.display());
        }
    }
    Ok(())
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn the_first_year_follows_the_manual() {
        Trial::run("docs-year", YEAR_TIMEOUT, |trial| year(trial, None));
    }
}
