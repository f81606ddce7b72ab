//! BuildStream 2 against a cluster of three real nodes in three zones.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use tonic::Code;
use weir_chaos_tests::{
    Trial,
    buildstream::{
        BuildStream, Deps, Machine, Part, Project, Release, Remote, Remotes, SourceKind,
    },
    client::{BlockingClient, fill},
    fleet::{Fleet, Options},
    load::{connection::Connection, content::Digest},
    nemesis, rng,
    runtime::single_threaded,
    tree,
};

/// A trial starts a cluster and runs `bst` some ten times.
const LIMIT: Duration = Duration::from_secs(600);

/// One command of `weir`, or one call.
const STEP_LIMIT: Duration = Duration::from_secs(60);

fn project(trial: &Trial, sources: SourceKind, seed: u64) -> Result<Project> {
    trial.step(format!("project of seed {seed}"));
    Project::write(
        trial,
        &trial.dir().join("project"),
        Release::Two,
        sources,
        seed,
    )
}

/// Artifacts that were pushed to one node are pulled from every other, while a node is
/// killed, while it is away and after it came back.
#[test]
fn artifacts_survive_a_node_that_is_killed() {
    Trial::run("bst2-kill", LIMIT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = project(trial, SourceKind::Local, 2001)?;
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let [one, two, three] = [0, 1, 2].map(|node| fleet.node(node).client.clone());

        let builder = Machine::new(trial, &bst, "builder", &Remotes::none())?;
        builder.build(&project, "app.bst")?;
        builder.point_at(&Remotes::artifacts(&one))?;
        builder.push(&project, "app.bst", Deps::All)?;
        let built = builder.checkout(&project, "app.bst")?;

        let check = |name: &str, node: &str, expected: &tree::Tree| {
            let machine = Machine::new(trial, &bst, name, &Remotes::artifacts(node))?;
            machine.pull(&project, "app.bst", Deps::All)?;
            tree::same(expected, &machine.checkout(&project, "app.bst")?)
        };
        check("reader-at-three", &three, &built)?;

        fleet.kill(0);
        check("reader-at-two-one-is-dead", &two, &built)?;

        project.change()?;
        builder.point_at(&Remotes::artifacts(&two))?;
        // The unchanged base is there already, pushed to the node that is dead.
        builder.build(&project, "app.bst")?.insist("Push", 2, 1)?;
        let changed = builder.checkout(&project, "app.bst")?;
        assert!(
            tree::same(&built, &changed).is_err(),
            "the change changed nothing"
        );
        check("reader-at-three-one-is-dead", &three, &changed)?;

        fleet.start_all(&[0])?;
        check("reader-at-one-again", &one, &changed)
    });
}

/// Zones a, b, a: without the only node of zone b, what was pushed is pulled, and
/// builds go on pushing.
#[test]
fn two_zones_serve_builds_without_the_smaller_one() {
    Trial::run("bst2-two-zones", LIMIT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = project(trial, SourceKind::Local, 2004)?;
        let zones = ["a", "b"].map(String::from).to_vec();
        let options = Options {
            zones,
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let [one, three] = [0, 2].map(|node| fleet.node(node).client.clone());
        let builder = Machine::new(trial, &bst, "builder", &Remotes::artifacts(&one))?;
        builder.build(&project, "app.bst")?.insist("Push", 3, 0)?;

        fleet.kill(1);
        project.change()?;
        builder.build(&project, "app.bst")?.insist("Push", 2, 1)?;
        let built = builder.checkout(&project, "app.bst")?;
        let reader = Machine::new(trial, &bst, "reader", &Remotes::artifacts(&three))?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&built, &reader.checkout(&project, "app.bst")?)
    });
}

/// BuildStream does not retry, so a single refused call in a busy hour would end a build.
#[test]
fn a_busy_hour_ends_no_build() {
    Trial::run("bst2-busy", LIMIT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = project(trial, SourceKind::Local, 2007)?;
        let mut options = Options::plain();
        options
            .settings
            .push(format!("api.memory_bytes={}", 16 << 20));
        let fleet = Fleet::on_loopback(trial, options)?;
        let urls = fleet.urls();
        let builder = Machine::new(trial, &bst, "builder", &Remotes::artifacts(&urls[0]))?;
        let reader = Machine::new(trial, &bst, "reader", &Remotes::artifacts(&urls[2]))?;
        let building = std::thread::spawn(move || {
            builder.build(&project, "app.bst")?.insist("Push", 3, 0)?;
            reader.pull(&project, "app.bst", Deps::All)?;
            let built = builder.checkout(&project, "app.bst")?;
            tree::same(&built, &reader.checkout(&project, "app.bst")?)
        });
        // Limited, so that a build that hangs fills no disk.
        for seed in (0..12).take_while(|_| !building.is_finished()) {
            trial.step("a thousand uploads at once");
            single_threaded()?.block_on(nemesis::upload_at_once(seed, urls.clone()))?;
        }
        building.join().expect("it does not panic")
    });
}

/// A cache that has nothing to evict refuses what is pushed to it, and no build
/// fails for that: not before a crash of the cache, nor after it.
#[test]
fn a_full_cache_ends_no_build() {
    Trial::run("bst2-full", LIMIT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = project(trial, SourceKind::Local, 2005)?;
        let setting = |key: &str, bytes: u64| format!("{key}={bytes}");
        let options = Options {
            nodes: 1,
            settings: vec![
                setting("store.segment_bytes", 4 << 20),
                setting("store.capacity", 32 << 20),
            ],
            may_fill: true,
            ..Options::plain()
        };
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let url = fleet.node(0).client.clone();
        let taken = fill(&url, 2005)?;
        trial.step(format!("full with {taken} blobs"));

        let builder = Machine::new(trial, &bst, "builder", &Remotes::artifacts(&url))?;
        builder
            .build(&project, "app.bst")?
            .insist_none_failed("Push")?;
        let told = fleet.status(0)?;
        let row = &told["nodes"][0];
        ensure!(row["volume"] == "refusing", "{row}");
        let weaker = told["weaker"].to_string();
        ensure!(weaker.contains("answered and not kept"), "{weaker}");

        fleet.kill(0);
        fleet.start_all(&[0])?;
        project.change()?;
        let again = builder.build(&project, "app.bst")?;
        again.insist_none_failed("Push")
    });
}

/// A large blob is refused half-way, while the small one that BuildStream then pushes would fit.
/// One of the pushes goes through a node that has refused nothing.
#[test]
fn a_push_is_answered_after_a_large_blob_was_refused() {
    Trial::run("nearly-full", LIMIT, |trial| {
        let options = Options {
            nodes: 2,
            settings: vec![
                "store.segment_bytes=1048576".into(),
                "store.capacity=67108864".into(),
            ],
            cluster: vec!["replicas=1".into(), "write_quorum=1".into()],
            may_fill: true,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let [one, two] = [0, 1].map(|node| BlockingClient::of(fleet.node(node)));
        let clients = [one?, two?];
        let skipped = Digest::of(b"never uploaded");
        let code = clients[0].push("urn:a", skipped).map_err(|it| it.code);
        ensure!(code == Err(Code::NotFound), "with room: {code:?}");
        // Each node has room for one.
        let code = single_threaded()?.block_on(async {
            let node = Connection::at(0, &fleet.node(0).client, STEP_LIMIT)?;
            for seed in 0..3 {
                let data = Bytes::from(rng::bytes(seed, 40 << 20));
                let name = format!("uploads/u/blobs/{}/{}", Digest::of(&data).hex(), data.len());
                if let Err(refusal) = node.write(&name, data, 0).await {
                    return anyhow::Ok(Some(refusal.code));
                }
            }
            Ok(None)
        })?;
        ensure!(code == Some(Code::ResourceExhausted), "{code:?}");
        for client in &clients {
            // This client reports an OK with `weir-not-kept` as a refusal.
            let told = client.push("urn:a", skipped).map_err(|it| it.message);
            ensure!(
                told.as_ref().is_err_and(|it| it.starts_with("not kept")),
                "{told:?}"
            );
        }
        Ok(())
    });
}

/// Sources and artifacts live on the same server, and sources come back from
/// it when upstream is gone and the machine's own cache is empty.
#[test]
fn sources_come_from_the_cluster_when_upstream_is_gone() {
    Trial::run("bst2-sources", LIMIT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = project(trial, SourceKind::Archive, 2002)?;
        let fleet = Fleet::on_loopback(trial, Options::plain())?;
        let [one, two, three] = [0, 1, 2].map(|node| fleet.node(node).client.clone());

        let builder = Machine::new(trial, &bst, "builder", &Remotes::everything(&one))?;
        builder.source_track(&project, "src.bst")?;
        builder.source_fetch(&project, "app.bst")?;
        builder.source_push(&project, "app.bst")?;
        builder.build(&project, "app.bst")?.insist("Push", 3, 0)?;
        let sources = builder.source_checkout(&project, "src.bst")?;
        let built = builder.checkout(&project, "app.bst")?;

        project.unpublish()?;
        builder.forget()?;
        builder.point_at(&Remotes::everything(&three))?;
        builder.source_fetch(&project, "app.bst")?;
        tree::same(&sources, &builder.source_checkout(&project, "src.bst")?)?;

        let reader = Machine::new(trial, &bst, "reader", &Remotes::everything(&two))?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&built, &reader.checkout(&project, "app.bst")?)
    });
}

/// One node serves as the index, another as the storage.
#[test]
fn index_and_storage_may_be_different_nodes() {
    Trial::run("bst2-split", LIMIT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = project(trial, SourceKind::Local, 2003)?;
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
        builder.build(&project, "app.bst")?.insist("Push", 3, 0)?;
        let built = builder.checkout(&project, "app.bst")?;

        let reader = Machine::new(trial, &bst, "reader", &split(2, 0))?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&built, &reader.checkout(&project, "app.bst")?)
    });
}

/// One cluster keeps the refs, another the blobs. The first refuses that with the
/// setting that it needs, and takes it from then on.
#[test]
fn index_and_storage_may_be_different_clusters() {
    Trial::run("bst2-two-clusters", LIMIT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = project(trial, SourceKind::Local, 2006)?;
        let start = |folder| {
            let options = Options {
                nodes: 1,
                folder,
                ..Options::plain()
            };
            Fleet::on_loopback(trial, options)
        };
        let (index, storage) = (start("refs")?, start("blobs")?);
        let [refs, blobs] = [&index, &storage].map(|fleet| fleet.node(0).client.as_str());
        let words = ["client-config", "--index", refs, "--storage", blobs];
        let servers = index.weir(0, &words, STEP_LIMIT)?;

        let builder = Machine::new(trial, &bst, "builder", &Remotes::none())?;
        builder.paste(&servers)?;
        let refused = match builder.build(&project, "app.bst") {
            Ok(_) => bail!("an index took a ref without its blob unasked"),
            Err(error) => format!("{error:#}"),
        };
        let setting = "refs.index_only";
        ensure!(refused.contains(setting), "{refused}");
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
