//! `weir ref export`, and `weir import` of the exported directory.
//!
//! Protects: refs arrive in another cluster unchanged, or the operator is told that they did not.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use prost::Message;
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        runtime::single_threaded,
        support::{one_node, run_weir, sample, weir_fails},
    },
    workloads::{
        artifact_builder::{Entry, encode_directory},
        client::BlockingClient,
        load::content::Digest,
    },
};
use weir_core::{DigestFunction, Keyspace};
use weir_metadata::refs::artifact_name;
use weir_proto::{
    asset::{PushBlobRequest, push_client::PushClient},
    buildstream::v2::Artifact,
    reapi::{
        self, BatchUpdateBlobsRequest, batch_update_blobs_request,
        content_addressable_storage_client::ContentAddressableStorageClient as Cas,
    },
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(120);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `weir import`, and returns its JSON report.
fn import(fleet: &Fleet, archive: &str) -> Result<Value> {
    let words = ["import", archive, &fleet.node(0).client, "--json"];
    let printed = fleet.weir(0, &words, COMMAND_TIMEOUT)?;
    let start = printed
        .find("{\n")
        .or(printed.find("{\""))
        .context("no JSON")?;
    let mut documents = serde_json::Deserializer::from_str(&printed[start..]).into_iter();
    Ok(documents.next().context("no JSON")??)
}

fn destination_options() -> Options {
    Options {
        directory: "elsewhere",
        ..one_node(false)
    }
}

/// Pushes the ref `urn:LEN`, which points to a sample blob of that length.
fn push(fleet: &Fleet, instance: &str, function: DigestFunction, len: usize) -> Result<()> {
    let data = sample(1, len);
    let digest = weir_core::Digest::of_within(&data, Keyspace::SHARED.hashed_by(function));
    let digest = Some(reapi::Digest {
        hash: digest.hash_hex(),
        size_bytes: len as i64,
    });
    let upload = BatchUpdateBlobsRequest {
        instance_name: instance.into(),
        requests: vec![batch_update_blobs_request::Request {
            digest: digest.clone(),
            data,
            ..Default::default()
        }],
        digest_function: function as i32,
    };
    let push = PushBlobRequest {
        instance_name: instance.into(),
        uris: vec![format!("urn:{len}")],
        blob_digest: digest,
        digest_function: function as i32,
        ..Default::default()
    };
    let url = &fleet.node(0).client;
    single_threaded()?.block_on(async {
        let mut cas = Cas::connect(url.clone()).await?;
        cas.batch_update_blobs(upload).await?;
        let mut refs = PushClient::connect(url.clone()).await?;
        refs.push_blob(push).await?;
        anyhow::Ok(())
    })
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn an_interrupted_export_can_be_imported_and_resumed() {
        Trial::run("export-cut-off", TIMEOUT, |trial| {
            let fleet = Fleet::on_loopback(trial, one_node(false))?;
            let client = BlockingClient::of(fleet.node(0))?;
            client.push("urn:a", client.upload(sample(1, 100))?)?;
            let dir = trial.dir().join("archive");
            let archive = dir.display().to_string();
            // A directory with this name makes every export fail before it completes.
            fs::create_dir_all(dir.join("refs.part"))?;
            for _ in 0..2 {
                ensure!(run_weir(&fleet, 0, &["ref", "export", &archive, "urn:*"]).is_err());
                let list = dir.join("refs.jsonl");
                ensure!(list.exists(), "no refs are listed");
                fs::write(&list, fs::read_to_string(&list)? + "{\"kind")?;
                let output = import(&fleet, &archive)?;
                ensure!(output["refs"] == 1 && output["refs_set"] == 1, "{output}");
            }
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn blobs_of_an_isolated_instance_are_imported_only_into_that_instance() {
        Trial::run("export-isolated", TIMEOUT, |trial| {
            let destination = Fleet::on_loopback(trial, destination_options())?;
            let rules = trial.dir().join("access.toml");
            fs::write(&rules, "[[instance]]\nname = 'secret'\ncas = 'isolated'\n")?;
            run_weir(
                &destination,
                0,
                &["access", "set", &rules.display().to_string()],
            )?;
            let fleet = Fleet::on_loopback(trial, one_node(false))?;
            push(&fleet, "", DigestFunction::Sha256, 100)?;
            push(&fleet, "secret", DigestFunction::Sha256, 200)?;
            run_weir(&fleet, 0, &["ref", "pin", "urn:100"])?;
            let archive = trial.dir().join("archive").display().to_string();
            run_weir(&fleet, 0, &["ref", "export", &archive, "urn:*"])?;

            let blobs = format!("{archive}/cas");
            let away = trial.dir().join("away");
            fs::rename(&blobs, &away)?;
            ensure!(
                import(&destination, &archive).is_err(),
                "the import succeeded without blobs"
            );
            fs::rename(away, blobs)?;

            let output = import(&destination, &archive)?;
            ensure!(output["refs"] == 2 && output["refs_set"] == 2, "{output}");
            ensure!(output["pins_dropped"] == 1, "{output}");
            let shared = BlockingClient::of(destination.node(0))?;
            shared.read(Digest::of(&sample(1, 100)))?;
            ensure!(shared.read(Digest::of(&sample(1, 200))).is_err());
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn refs_of_both_digest_functions_are_copied() {
        Trial::run("export-functions", TIMEOUT, |trial| {
            let fleet = Fleet::on_loopback(trial, one_node(false))?;
            // Small blobs are imported in batches, and large ones as streams.
            for (function, len) in DigestFunction::ALL.into_iter().zip([100, 200]) {
                push(&fleet, "", function, len)?;
                push(&fleet, "", function, len + (1 << 20))?;
            }
            let archive = trial.dir().join("archive").display().to_string();
            run_weir(&fleet, 0, &["ref", "export", &archive, "urn:*"])?;
            let destination = Fleet::on_loopback(trial, destination_options())?;
            let output = import(&destination, &archive)?;
            ensure!(output["refs"] == 4 && output["refs_set"] == 4, "{output}");
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_repeated_export_replaces_a_damaged_file() {
        Trial::run("export-damaged", TIMEOUT, |trial| {
            let fleet = Fleet::on_loopback(trial, one_node(false))?;
            push(&fleet, "", DigestFunction::Sha256, 100)?;
            let archive = trial.dir().join("archive").display().to_string();
            let export = ["ref", "export", &archive, "urn:*"];
            run_weir(&fleet, 0, &export)?;
            let hash = Digest::of(&sample(1, 100)).hex();
            let file = format!("{archive}/cas/objects/{}/{}", &hash[..2], &hash[2..]);
            fs::write(&file, sample(2, 100))?;
            run_weir(&fleet, 0, &export)?;
            ensure!(
                fs::read(&file)? == sample(1, 100),
                "the file is still damaged"
            );
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn an_artifact_that_was_pushed_without_a_file_is_neither_exported_nor_pinned() {
        Trial::run("export-incomplete", TIMEOUT, |trial| {
            let fleet = Fleet::on_loopback(trial, one_node(false))?;
            let client = BlockingClient::of(fleet.node(0))?;
            let file = sample(1, 100);
            let files =
                client.upload(encode_directory(&[("a", Entry::File(Digest::of(&file)))]))?;
            let artifact = Artifact {
                files: Some(files.to_wire()),
                low_diversity_meta: Some(client.upload(sample(2, 10))?.to_wire()),
                // BuildStream's artifacts can refer to build trees that it does not have.
                buildtree: Some(Digest::of(b"a build tree").to_wire()),
                ..Artifact::default()
            };
            let artifact = client.upload(artifact.encode_to_vec().into())?;
            let uri = format!("{}project/app/0a1b", artifact_name::PREFIX);
            client.push_with_trees(&uri, artifact, &[files])?;
            let archive = trial.dir().join("archive").display().to_string();
            let export = ["ref", "export", &archive, "urn:*"];
            weir_fails(&fleet, 0, &export, &Digest::of(&file).hex())?;
            let listed = fs::read_to_string(format!("{archive}/refs.jsonl"))?;
            ensure!(listed.is_empty(), "{listed}");
            for command in ["pin", "verify"] {
                weir_fails(&fleet, 0, &["ref", command, &uri], &Digest::of(&file).hex())?;
            }

            client.upload(file.clone())?;
            run_weir(&fleet, 0, &export)?;
            let destination = Fleet::on_loopback(trial, destination_options())?;
            let output = import(&destination, &archive)?;
            ensure!(output["partial_refs"] == 1, "{output}");
            let reader = BlockingClient::of(destination.node(0))?;
            ensure!(reader.fetch(&uri)? == artifact && reader.read(Digest::of(&file))? == file);
            Ok(())
        });
    }
}
