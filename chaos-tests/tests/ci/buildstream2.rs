//! BuildStream 2 against a cluster of three real nodes in three zones.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use tonic::Code;
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        random,
        runtime::single_threaded,
    },
    workloads::{
        buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
        client::{BlockingClient, fill},
        load::{connection::Connection, content::Digest},
    },
};

/// Timeout of a trial, which starts a cluster and runs `bst` about ten times.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Timeout of one `weir` command or one request.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// A full cache that can evict nothing drops pushes. No build fails because of that, before or
/// after a crash of the cache.
#[test]
fn a_full_cache_does_not_fail_a_build() {
    Trial::run("bst2-full", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = Project::for_trial(trial, SourceKind::Local, 2005)?;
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
        let blobs = fill(&url, 2005)?;
        trial.step(format!("full with {blobs} blobs"));

        let builder = Machine::new(trial, &bst, "builder", &Remotes::artifacts(&url))?;
        builder
            .build(&project, "app.bst")?
            .ensure_none_failed("Push")?;
        let response = fleet.status(0)?;
        let row = &response["nodes"][0];
        ensure!(row["volume"] == "refusing", "{row}");
        let weaker = response["weaker"].to_string();
        ensure!(weaker.contains("acknowledged but dropped"), "{weaker}");

        fleet.kill(0);
        fleet.start_all(&[0])?;
        project.change()?;
        let again = builder.build(&project, "app.bst")?;
        again.ensure_none_failed("Push")
    });
}

/// A large blob is rejected halfway, although the small blob that BuildStream pushes next would
/// fit. One of the pushes goes through a node that has rejected nothing.
#[test]
fn a_push_is_acknowledged_after_a_large_blob_was_rejected() {
    push_after_a_rejected_upload("nearly-full", false);
}

/// The chunks of a large blob are accepted one by one until a node is full.
#[test]
fn a_push_is_acknowledged_after_chunks_have_filled_a_node() {
    push_after_a_rejected_upload("full-of-chunks", true);
}

fn push_after_a_rejected_upload(name: &'static str, chunking: bool) {
    Trial::run(name, TIMEOUT, move |trial| {
        let options = Options {
            nodes: 2,
            settings: vec![
                "store.segment_bytes=1048576".into(),
                "store.capacity=67108864".into(),
                format!("api.chunking={chunking}"),
            ],
            cluster: vec!["replicas=1".into(), "write_quorum=1".into()],
            may_fill: true,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let [one, two] = [0, 1].map(|node| BlockingClient::of(fleet.node(node)));
        let clients = [one?, two?];
        let skipped = Digest::of(b"never uploaded");
        let code = clients[0]
            .push("urn:a", skipped)
            .map_err(|error| error.code);
        ensure!(code == Err(Code::NotFound), "with free space: {code:?}");
        // Each node has space for one whole blob, and both together for the chunks of three.
        let code = single_threaded()?.block_on(async {
            let node = Connection::at(0, &fleet.node(0).client, STEP_TIMEOUT)?;
            for seed in 0..4 {
                let data = Bytes::from(random::bytes(seed, 40 << 20));
                let name = format!("uploads/u/blobs/{}/{}", Digest::of(&data).hex(), data.len());
                if let Err(rejection) = node.write(&name, data, 0).await {
                    return anyhow::Ok(Some(rejection.code));
                }
            }
            Ok(None)
        })?;
        ensure!(code == Some(Code::ResourceExhausted), "{code:?}");
        for client in &clients {
            // This client reports an OK response with `weir-not-kept` as a rejection.
            let response = client.push("urn:a", skipped).map_err(|error| error.message);
            ensure!(
                response
                    .as_ref()
                    .is_err_and(|error| error.starts_with("not kept")),
                "{response:?}"
            );
        }
        Ok(())
    });
}

mod long {
    use super::*;

    /// Sources and artifacts are stored on the same server. BuildStream fetches the sources from
    /// there when the upstream is gone and the local cache is empty.
    #[test]
    #[ignore = "long"]
    fn sources_come_from_the_cluster_when_upstream_is_gone() {
        Trial::run("bst2-sources", TIMEOUT, |trial| {
            let bst = BuildStream::install(trial, Release::Two)?;
            let project = Project::for_trial(trial, SourceKind::Archive, 2002)?;
            let fleet = Fleet::on_loopback(trial, Options::plain())?;
            let [one, two, three] = [0, 1, 2].map(|node| fleet.node(node).client.clone());

            let builder = Machine::new(trial, &bst, "builder", &Remotes::everything(&one))?;
            builder.source_track(&project, "src.bst")?;
            builder.source_fetch(&project, "app.bst")?;
            builder.source_push(&project, "app.bst")?;
            builder
                .build(&project, "app.bst")?
                .ensure_counts("Push", 3, 0)?;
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

    /// Artifacts that were pushed to one node can be pulled from the others, before that node is
    /// killed, while it is down and after its restart.
    #[test]
    #[ignore = "long"]
    fn artifacts_survive_a_node_that_is_killed() {
        Trial::run("bst2-kill", TIMEOUT, |trial| {
            let bst = BuildStream::install(trial, Release::Two)?;
            let project = Project::for_trial(trial, SourceKind::Local, 2001)?;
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
            // The unchanged base is skipped, because it was pushed to the node that is now dead.
            builder
                .build(&project, "app.bst")?
                .ensure_counts("Push", 2, 1)?;
            let changed = builder.checkout(&project, "app.bst")?;
            assert!(
                tree::same(&built, &changed).is_err(),
                "the change did not affect the artifact"
            );
            check("reader-at-three-one-is-dead", &three, &changed)?;

            fleet.start_all(&[0])?;
            check("reader-at-one-again", &one, &changed)
        });
    }
}
