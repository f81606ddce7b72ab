//! `weir import`.
//!
//! Protects: an import from another cache server copies everything that the server had, and the
//! command can be repeated.

mod buildstream;
mod incomplete;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        runtime::single_threaded,
        support::{one_node, sample},
    },
    workloads::{
        artifact_builder::{Entry, encode_directory},
        client::BlockingClient,
        load::content::Digest,
    },
};
use weir_proto::buildstream::v2::{
    GetReferenceRequest, reference_storage_client::ReferenceStorageClient,
};

/// Timeout that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(120);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the path of a blob in the layout of buildbox-casd.
fn object(dir: &Path, digest: Digest) -> PathBuf {
    let hash = digest.hex();
    let (two, rest) = hash.split_at(2);
    dir.join("cas/objects").join(two).join(rest)
}

fn write(file: &Path, data: &[u8]) -> Result<()> {
    fs::create_dir_all(file.parent().context("the path has no parent directory")?)?;
    Ok(fs::write(file, data)?)
}

fn put(dir: &Path, data: &[u8]) -> Result<Digest> {
    let digest = Digest::of(data);
    write(&object(dir, digest), data)?;
    Ok(digest)
}

/// Runs `weir import`, and returns its exit code and what it printed.
fn import(fleet: &Fleet, dir: &Path, flags: &[&str]) -> Result<(Option<i32>, String)> {
    let words = ["import", &dir.display().to_string(), &fleet.node(0).client];
    let begun = fleet.spawn_weir(0, &[&words, flags].concat())?;
    let (status, printed) = begun.end(COMMAND_TIMEOUT)?;
    Ok((status.code(), printed))
}

#[test]
fn blobs_and_refs_of_other_cache_servers_are_imported() {
    Trial::run("import", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let dir = trial.dir().join("other");
        let sizes = (1..600)
            .map(|number| number * 100)
            .chain([5 << 20, 1 << 20]);
        let blobs: Vec<Bytes> = (0..)
            .zip(sizes)
            .map(|(seed, len)| sample(seed, len))
            .collect();
        let mut names = Vec::new();
        for data in &blobs {
            names.push(put(&dir, data)?);
        }
        // A blob in the layout of bazel-remote.
        let data = Bytes::from(vec![7; 3 << 20]);
        let digest = Digest::of(&data);
        let hash = digest.hex();
        let file = format!("cas.v2/{}/{hash}-{}-x7Y", &hash[..2], data.len());
        write(&dir.join(file), &zstd::encode_all(&*data, 1)?)?;
        names.push(digest);
        // An artifact in the layout of BuildStream 1.
        let tree = put(&dir, &encode_directory(&[("a", Entry::File(names[0]))]))?;
        let head = dir.join("cas/refs/heads/project/app/0a1b");
        write(&head, &tree.to_wire().encode_to_vec())?;
        // A damaged blob.
        let damaged = put(&dir, b"damaged")?;
        write(&object(&dir, damaged), b"DAMAGED")?;
        // Two blobs that cannot be decompressed.
        for len in [100, 2 << 20] {
            let hash = Digest::of(&vec![8; len]).hex();
            let file = format!("cas.v2/{}/{hash}-{len}-x7Y", &hash[..2]);
            write(&dir.join(file), b"DAMAGED")?;
        }

        let url = &fleet.node(0).client;
        let words = ["import", &dir.display().to_string(), url];
        let count = names.len() + 4;
        let said = fleet.weir(0, &words, COMMAND_TIMEOUT)?;
        for expected in [
            format!("{count} blobs"),
            format!(" {} (", count - 3),
            "3 are damaged".to_owned(),
            "1 of 1 refs".to_owned(),
        ] {
            ensure!(said.contains(&expected), "no {expected:?} in {said}");
        }
        let again = fleet.weir(0, &words, COMMAND_TIMEOUT)?;
        ensure!(again.contains(", 0 (0 B) uploaded"), "{again}");

        let client = BlockingClient::of(fleet.node(0))?;
        for name in names {
            // Larger blobs do not fit into one response. The second import has shown that they are
            // present.
            if name.size <= 3 << 20 {
                client.read(name)?;
            }
        }
        let found = single_threaded()?.block_on(async {
            let mut refs = ReferenceStorageClient::connect(url.clone()).await?;
            let request = GetReferenceRequest {
                key: "project/app/0a1b".into(),
                ..GetReferenceRequest::default()
            };
            anyhow::Ok(refs.get_reference(request).await?.into_inner().digest)
        })?;
        ensure!(found == Some(tree.to_wire()), "the ref names {found:?}");
        Ok(())
    });
}
