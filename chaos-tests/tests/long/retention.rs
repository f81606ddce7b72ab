//! Retention in a full cluster, with real BuildStream 2.
//!
//! Protects: an artifact that a pin or a rule retains stays complete, however much is built later;
//! other artifacts are evicted and rebuilt without failing a build; a full node frees the blobs
//! that a retained ref no longer points to.

use std::{fs, time::Duration};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use tonic::Code;
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        random,
        wait::until,
    },
    workloads::{
        buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
        client::{BlockingClient, displace},
    },
};

/// Timeout of a trial: enough to fill three volumes ten times, waiting for a lease each time.
const TIMEOUT: Duration = Duration::from_secs(900);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Capacity of each node. An artifact with its build tree takes about 10 MiB.
pub(crate) const CAPACITY: u64 = 96 << 20;
const BLOB: usize = 1 << 20;

/// Number of times that other builds fill the cluster, unless `WEIR_FILLINGS` is set.
const FILLINGS: u64 = 3;

/// Uploads enough unrelated blobs to fill a node.
pub(crate) fn fill(url: &str, round: u64) -> Result<()> {
    displace(url, round, CAPACITY >> 20)
}

#[test]
fn a_full_node_evicts_earlier_values_of_a_retained_ref() {
    Trial::run("replaced-refs", TIMEOUT, |trial| {
        let options = Options {
            nodes: 1,
            settings: vec![
                "store.segment_bytes=4194304".into(),
                format!("store.capacity={}", CAPACITY / 2),
            ],
            cluster: vec!["lease=5s".into()],
            may_fill: true,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        fleet.set_retention("[[rule]]\nname = 'all'\nkeep = '9d'\n")?;
        let client = BlockingClient::of(fleet.node(0))?;
        let blob = |number| Bytes::from(random::bytes(number, BLOB));
        let mut pushes = 0;
        loop {
            match client.upload(blob(pushes)) {
                Ok(digest) => client.push("urn:nightly", digest)?,
                Err(rejection) if rejection.code == Code::ResourceExhausted => break,
                Err(rejection) => bail!(rejection),
            }
            pushes += 1;
        }
        trial.step(format!("full after {pushes} pushes"));
        let try_upload = || Ok(client.upload(blob(pushes)).ok());
        until("free space for an upload", 3 * STEP_TIMEOUT, try_upload)?;
        ensure!(client.read(client.fetch("urn:nightly")?)? == blob(pushes - 1));
        Ok(())
    });
}

#[test]
fn a_pinned_release_survives_eviction_by_later_builds() {
    Trial::run("retention", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 2017)?;
        let options = Options {
            settings: vec![
                "store.segment_bytes=4194304".into(),
                format!("store.capacity={CAPACITY}"),
            ],
            cluster: vec!["lease=5s".into()],
            may_fill: true,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let [one, two, three] = [0, 1, 2].map(|node| fleet.node(node).client.clone());
        let admin = fleet.node(1).admin.clone();
        let weir =
            |words: &[&str]| fleet.weir(1, &[words, &["--node", &admin]].concat(), STEP_TIMEOUT);

        let builder = Machine::new(trial, &bst, "builder", &Remotes::artifacts(&one))?;
        let builder = builder.with_build_trees();
        project.change_to(1)?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Push", 3, 0)?;
        let released = builder.checkout(&project, "app.bst")?;
        let keys = trial.dir().join("keys");
        fs::write(&keys, builder.keys(&project, "app.bst")?.join("\n"))?;
        let keys = keys.display().to_string();
        let output = weir(&["ref", "pin", "--keys", &keys, "--note", "release 1"])?;
        ensure!(output.contains("3 refs are pinned"), "{output}");

        project.change_to(2)?;
        builder
            .build(&project, "app.bst")?
            .ensure_none_failed("Push")?;
        // A retention pass scans all refs. Only one of the pinned refs is an app.
        let rules = trial.dir().join("retention.toml");
        fs::write(
            &rules,
            "[[rule]]\nname = \"tools\"\nelement = \"tools/*\"\nkeep = \"9d\"\n",
        )?;
        weir(&["retention", "set", &rules.display().to_string()])?;
        let usage = until("a retention pass", STEP_TIMEOUT, || {
            let usage = weir(&["retention", "usage"])?;
            Ok(usage.contains("pins").then_some(usage))
        })?;
        trial.step(usage);

        let fillings = std::env::var("WEIR_FILLINGS");
        let fillings = fillings.map_or(Ok(FILLINGS), |text| text.parse())?;
        for round in 0..fillings {
            trial.step(format!("filling {} of {fillings}", round + 1));
            fill([&one, &two, &three][round as usize % 3], round)?;
        }

        project.change_to(1)?;
        let reader = Machine::new(trial, &bst, "reader", &Remotes::artifacts(&three))?;
        let reader = reader.with_build_trees();
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&released, &reader.checkout(&project, "app.bst")?)?;

        // Export the release, and import it into an empty cluster.
        let archive = trial.dir().join("archive").display().to_string();
        let output = weir(&["ref", "export", &archive, "--pinned"])?;
        ensure!(output.contains("3 refs,"), "{output}");
        let again = weir(&["ref", "export", &archive, "--pinned"])?;
        ensure!(again.contains("0 refs, 0 blobs"), "{again}");
        let elsewhere = Options {
            nodes: 1,
            directory: "elsewhere",
            ..Options::plain()
        };
        let elsewhere = Fleet::on_loopback(trial, elsewhere)?;
        let url = &elsewhere.node(0).client;
        let output = elsewhere.weir(0, &["import", &archive, url], STEP_TIMEOUT)?;
        ensure!(output.contains("3 of 3 refs are set"), "{output}");
        let far = Machine::new(trial, &bst, "far", &Remotes::artifacts(url))?;
        let far = far.with_build_trees();
        far.pull(&project, "app.bst", Deps::All)?;
        tree::same(&released, &far.checkout(&project, "app.bst")?)?;

        // The artifact that was not retained is rebuilt.
        project.change_to(2)?;
        let other = Machine::new(trial, &bst, "other", &Remotes::artifacts(&two))?;
        ensure!(
            !other.try_pull(&project, "app.bst", Deps::All)?,
            "nothing was evicted"
        );
        let gone = until("the refs to be withdrawn", STEP_TIMEOUT, || {
            let gone = weir(&["ref", "explain", "--element", "app.bst"])?;
            Ok(gone.contains("removed").then_some(gone))
        })?;
        ensure!(gone.contains("evicted to free space"), "{gone}");
        other
            .build(&project, "app.bst")?
            .ensure_none_failed("Push")?;
        let shown = weir(&["ref", "show", "--element", "app.bst", "--pinned"])?;
        ensure!(shown.contains("forever: release 1"), "{shown}");
        Ok(())
    });
}
