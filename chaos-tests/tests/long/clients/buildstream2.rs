//! BuildStream 2 with two zones, and with separate servers for index and storage.

use std::time::Duration;

use anyhow::{bail, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::fleet::{Fleet, Options},
    workloads::buildstream::{
        BuildStream, Deps, Machine, Part, Project, Release, Remote, Remotes, SourceKind,
    },
};

/// Timeout of a trial, which starts a cluster and runs `bst` about ten times.
const TIMEOUT: Duration = Duration::from_secs(600);

const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The nodes are in zones a, b and a. Pulls and pushes continue after the node in zone b is killed.
#[test]
fn two_zones_serve_builds_without_the_smaller_one() {
    Trial::run("bst2-two-zones", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = Project::for_trial(trial, SourceKind::Local, 2004)?;
        let zones = ["a", "b"].map(String::from).to_vec();
        let options = Options {
            zones,
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let [one, three] = [0, 2].map(|node| fleet.node(node).client.clone());
        let builder = Machine::new(trial, &bst, "builder", &Remotes::artifacts(&one))?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Push", 3, 0)?;

        fleet.kill(1);
        project.change()?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Push", 2, 1)?;
        let built = builder.checkout(&project, "app.bst")?;
        let reader = Machine::new(trial, &bst, "reader", &Remotes::artifacts(&three))?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&built, &reader.checkout(&project, "app.bst")?)
    });
}

/// One node serves as the index, another as the storage.
#[test]
fn index_and_storage_may_be_different_nodes() {
    Trial::run("bst2-split", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = Project::for_trial(trial, SourceKind::Local, 2003)?;
        let fleet = Fleet::on_loopback(trial, Options::plain())?;
        let split = |index: usize, storage: usize| {
            let part = |node: usize, part| Remote {
                part,
                ..Remote::all(&fleet.node(node).client)
            };
            let servers = vec![part(index, Part::Index), part(storage, Part::Storage)];
            Remotes {
                artifacts: servers.clone(),
                sources: servers,
            }
        };

        let builder = Machine::new(trial, &bst, "builder", &split(0, 1))?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Push", 3, 0)?;
        let built = builder.checkout(&project, "app.bst")?;

        let reader = Machine::new(trial, &bst, "reader", &split(2, 0))?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&built, &reader.checkout(&project, "app.bst")?)
    });
}

/// One cluster stores the refs, and another the blobs. The first rejects such refs with an error
/// that names the required setting, and accepts them once it is set.
#[test]
fn index_and_storage_may_be_different_clusters() {
    Trial::run("bst2-two-clusters", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = Project::for_trial(trial, SourceKind::Local, 2006)?;
        let start = |directory| {
            let options = Options {
                nodes: 1,
                directory,
                ..Options::plain()
            };
            Fleet::on_loopback(trial, options)
        };
        let index = start("refs")?;
        let storage = start("blobs")?;
        let [refs, blobs] = [&index, &storage].map(|fleet| fleet.node(0).client.as_str());
        let words = ["client-config", "--index", refs, "--storage", blobs];
        let servers = index.weir(0, &words, STEP_TIMEOUT)?;

        let builder = Machine::new(trial, &bst, "builder", &Remotes::none())?;
        builder.paste(&servers)?;
        let rejection = match builder.build(&project, "app.bst") {
            Ok(_) => bail!("the index accepted a ref without its blob by default"),
            Err(error) => format!("{error:#}"),
        };
        let setting = "refs.index_only";
        ensure!(rejection.contains(setting), "{rejection}");
        ensure!(servers.contains(setting), "{servers}");

        index.set(&format!("{setting}=*"))?;
        builder.push(&project, "app.bst", Deps::All)?;
        let built = builder.checkout(&project, "app.bst")?;
        let reader = Machine::new(trial, &bst, "reader", &Remotes::none())?;
        reader.paste(&servers)?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&built, &reader.checkout(&project, "app.bst")?)
    });
}
