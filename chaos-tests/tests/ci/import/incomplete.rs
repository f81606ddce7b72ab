//! Protects: an import exits with 0 only if clients can pull every ref, and it sets no ref that
//! they cannot pull.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use prost::Message;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{ensure_contains, one_node, run_weir, sample, write_file},
    },
    workloads::{
        artifact_builder::{ArtifactMessage, Entry, encode_directory},
        client::BlockingClient,
        load::content::Digest,
        synthetic_artifact::SyntheticArtifact,
    },
};

use super::{TIMEOUT, import, object, put, write};

fn ensure_fails(fleet: &Fleet, dir: &Path, reason: &str) -> Result<()> {
    let (code, printed) = import(fleet, dir, &[])?;
    ensure!(code == Some(1), "{code:?}: {printed}");
    ensure_contains(&printed, reason)
}

fn uris(fleet: &Fleet) -> Result<Vec<String>> {
    Ok(fleet.refs(0)?.into_iter().map(|row| row.uri).collect())
}

#[test]
fn a_ref_of_an_export_is_not_set_while_a_file_is_missing_or_damaged() {
    Trial::run("import-incomplete", TIMEOUT, |trial| {
        let old = Fleet::on_loopback(trial, one_node(false))?;
        let whole = SyntheticArtifact::new("urn:whole", [sample(1, 100)]);
        let broken = SyntheticArtifact::new("urn:broken", [sample(2, 100), sample(3, 2 << 20)]);
        for artifact in [&whole, &broken] {
            artifact.push(&BlockingClient::of(old.node(0))?)?;
        }
        let dir = trial.dir().join("export");
        run_weir(&old, 0, &["ref", "export", &dir.to_string_lossy(), "*"])?;
        let options = Options {
            directory: "new",
            ..one_node(false)
        };
        let new = Fleet::on_loopback(trial, options)?;

        let large = Digest::of(&broken.files[1]);
        fs::remove_file(object(&dir, large))?;
        ensure_fails(&new, &dir, &large.hex())?;
        write(&object(&dir, large), &sample(4, 2 << 20))?;
        ensure_fails(&new, &dir, "urn:broken is not imported")?;
        ensure!(uris(&new)? == ["urn:whole"], "{:?}", uris(&new)?);

        put(&dir, &broken.files[1])?;
        let (code, printed) = import(&new, &dir, &[])?;
        ensure!(code == Some(0), "{printed}");
        broken.pull(&BlockingClient::of(new.node(0))?)
    });
}

#[test]
fn only_complete_artifacts_of_a_local_cache_that_the_cluster_keeps_count_as_imported() {
    Trial::run("import-local", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let dir = trial.dir().join("cache");
        let files = encode_directory(&[("a", Entry::File(put(&dir, b"a file")?))]);
        let log = b"a log";
        let artifact = ArtifactMessage {
            low_diversity_meta: Some(put(&dir, b"metadata")?.to_wire()),
            ..ArtifactMessage::new(Digest::of(&files), &[Digest::of(log)])
        };
        let artifact = artifact.encode_to_vec();
        let refs = dir.join("artifacts/refs/project");
        write(&refs.join("app/0a1b"), &artifact)?;
        // This artifact also sets field 7, `was_workspaced`.
        let from_workspace = [&artifact[..], &[7 << 3, 1]].concat();
        write(&refs.join("edited/0a1b"), &from_workspace)?;

        trial.step("blobs alone");
        let (code, printed) = import(&fleet, &dir, &["--blobs-only"])?;
        ensure!(code == Some(0), "{printed}");
        ensure_contains(&printed, "Only blobs were imported")?;

        trial.step("a directory and a log were evicted");
        for evicted in [&files[..], log] {
            ensure_fails(&fleet, &dir, &Digest::of(evicted).hex())?;
            put(&dir, evicted)?;
        }

        trial.step("the cluster acknowledges pushes and drops them");
        let set_rule = |rule: &str| {
            let rules = write_file(trial, "rules", &format!("[[rule]]\nwho = 'anyone'\n{rule}"))?;
            run_weir(&fleet, 0, &["access", "set", &rules])
        };
        set_rule("may = 'store'\ndenied = 'skip'")?;
        ensure_fails(&fleet, &dir, "has not kept the push")?;
        ensure!(uris(&fleet)?.is_empty(), "{:?}", uris(&fleet)?);

        set_rule("may = 'push'")?;
        let (code, printed) = import(&fleet, &dir, &[])?;
        ensure!(code == Some(0), "{printed}");
        ensure_contains(&printed, "1 refs were built from a workspace")?;
        let set = uris(&fleet)?;
        ensure!(set.len() == 1 && set[0].ends_with("/app/0a1b"), "{set:?}");

        trial.step("a ref's file is damaged");
        write(&refs.join("app/0a1b"), &artifact[..10])?;
        ensure_fails(&fleet, &dir, "it is not a ref")
    });
}
