//! Named pins in a full node, with BuildStream 2.
//!
//! Protects: a release stays complete whatever happens to the pins of later releases.

use std::time::Duration;

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        support::{documents, ensure_contains, one_node, run_weir, write_file},
        wait::until,
    },
    workloads::buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
};

use crate::retention::{CAPACITY, fill};

const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const ELEMENT: &str = "app.bst";

#[test]
fn a_release_stays_complete_after_later_releases_are_unpinned() {
    Trial::run("named-pins", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 42)?;
        let options = Options {
            settings: vec![
                "store.segment_bytes=4194304".into(),
                format!("store.capacity={CAPACITY}"),
            ],
            cluster: vec!["lease=5s".into()],
            may_fill: true,
            ..one_node(false)
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let url = &fleet.node(0).client;
        let builder = Machine::new(trial, &bst, "builder", &Remotes::artifacts(url))?;
        // All releases share base.bst.
        let release = |variant, name, until| {
            project.change_to(variant)?;
            builder
                .build(&project, ELEMENT)?
                .ensure_none_failed("Push")?;
            let keys = write_file(trial, name, &builder.keys(&project, ELEMENT)?.join("\n"))?;
            let pin = ["ref", "pin", "--keys", &keys, "--name", name];
            let pin = [&pin[..], &["--until", until, "--node", url]].concat();
            ensure_contains(&fleet.weir(0, &pin, STEP_TIMEOUT)?, "3 refs are pinned")
        };
        release(1, "4.2", "forever")?;
        let released = builder.checkout(&project, ELEMENT)?;
        release(2, "4.3", "10s")?;
        release(3, "4.4", "30d")?;
        let unpinned = run_weir(&fleet, 0, &["ref", "unpin", "--name", "4.4"])?;
        ensure_contains(&unpinned, "1 ref is still pinned as 4.2")?;
        until("the pin of 4.3 to expire", STEP_TIMEOUT, || {
            let pinned = documents(&fleet, &["ref", "list", "--pinned"])?;
            Ok((pinned.len() == 3).then_some(()))
        })?;

        // A mark outlasts the pass during which it was set, so two passes are needed.
        for _ in 0..2 {
            fleet.start_retention_pass("# no rules\n")?;
            until("a retention pass", STEP_TIMEOUT, || {
                Ok((fleet.status(0)?["retention_pass_pending"] == false).then_some(()))
            })?;
        }
        (0..2).try_for_each(|round| fill(url, round))?;

        let reader = Machine::new(trial, &bst, "reader", &Remotes::artifacts(url))?;
        project.change_to(1)?;
        reader.pull(&project, ELEMENT, Deps::All)?;
        tree::same(&released, &reader.checkout(&project, ELEMENT)?)?;
        for variant in [2, 3] {
            project.change_to(variant)?;
            let is_there = reader.try_pull(&project, ELEMENT, Deps::None)?;
            ensure!(!is_there, "variant {variant} was not evicted");
        }
        Ok(())
    });
}
