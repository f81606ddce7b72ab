//! Purges of blobs, with real BuildStream 2.
//!
//! Protects: a purged file is erased from every data directory, including that of a node that was
//! down; neither repair nor a later build restores it, and that build succeeds; a pinned release
//! stays complete.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        support::{run_weir, sample},
        wait::until,
    },
    workloads::{
        buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
        client::BlockingClient,
        load::content::Digest,
    },
};

const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Text that occurs only in the secrets. The rest of a secret is random, so nodes store it
/// uncompressed.
const MARKER: &str = "MADE-UP-SECRET";

/// Returns the files below a directory that contain the marker.
fn files_with_marker(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files_with_marker(&path)?);
            continue;
        }
        match fs::read(&path) {
            Ok(bytes) if String::from_utf8_lossy(&bytes).contains(MARKER) => found.push(path),
            // A running node may have removed the file since it was listed.
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
    }
    Ok(found)
}

#[test]
fn a_leaked_secret_is_erased_from_every_disk() {
    Trial::run("purge", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 2043)?;
        let mut options = Options::plain();
        options.settings.push("store.segment_bytes=1048576".into());
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let remotes = [0, 2].map(|node| Remotes::artifacts(&fleet.node(node).client));
        let data = [0, 1, 2].map(|node| fleet.node(node).data_outside());
        let builder = Machine::new(trial, &bst, "builder", &remotes[0])?;
        let build_and_pin = |fleet: &Fleet, keys_from: usize| {
            builder
                .build(&project, "app.bst")?
                .ensure_none_failed("Push")?;
            let keys = trial.dir().join("keys");
            fs::write(
                &keys,
                builder.keys(&project, "app.bst")?[keys_from..].join("\n"),
            )?;
            run_weir(
                fleet,
                0,
                &["ref", "pin", "--keys", &keys.display().to_string()],
            )
        };
        build_and_pin(&fleet, 0)?;
        let released = builder.checkout(&project, "app.bst")?;

        trial.step("two secrets leak into a pinned artifact, and one into a value");
        let short = [MARKER.as_bytes(), &sample(1, 40)].concat();
        let long = [MARKER.as_bytes(), &sample(2, 2 << 20)].concat();
        let paths = ["key", "keystore"].map(|name| dir.join("files/src").join(name));
        fs::write(&paths[0], &short)?;
        fs::write(&paths[1], &long)?;
        build_and_pin(&fleet, 2)?;
        let client = BlockingClient::of(fleet.node(0))?;
        client.put_value("leak", short.clone().into())?;
        for data in &data {
            until("both secrets on each disk", STEP_TIMEOUT, || {
                Ok((files_with_marker(data)?.len() >= 2).then_some(()))
            })?;
        }
        fleet.kill(2);
        fleet.wait_other_leader(2)?;

        trial.step("purge while a node is down");
        let pasted = format!("SHA256:{}", Digest::of(&short).to_string().to_uppercase());
        let file = paths[1].display().to_string();
        let admin = fleet.node(0).admin.clone();
        let purge = |flags: &[&'static str]| {
            [&["blob", "purge", &pasted, &file, "--node", &admin], flags].concat()
        };
        let output = fleet.weir(0, &purge(&[]), STEP_TIMEOUT)?;
        trial.step(&output);
        ensure!(
            output.contains("/app/") && output.contains("/src/") && !output.contains("/base/"),
            "{output}"
        );
        fleet.weir_rejected(0, &purge(&["--yes"]), "--include-pinned", STEP_TIMEOUT)?;
        ensure!(client.read(Digest::of(&short))? == short);
        let (status, output) = fleet
            .spawn_weir(0, &purge(&["--yes", "--include-pinned"]))?
            .end(STEP_TIMEOUT)?;
        trial.step(&output);
        let pending = format!("{}: pending", fleet.node(2).name);
        ensure!(
            status.code() == Some(3) && output.contains(&pending),
            "{status}: {output}"
        );
        for data in &data[..2] {
            let found = files_with_marker(data)?;
            ensure!(found.is_empty(), "{found:?}");
        }
        ensure!(files_with_marker(&data[2])?.len() >= 2);
        ensure!(
            client
                .get_value("leak")
                .is_err_and(|rejection| rejection.is_absence())
        );

        trial.step("the node returns");
        fleet.start_node(2)?;
        until("the erasure on all nodes", STEP_TIMEOUT, || {
            let output = run_weir(&fleet, 0, &["blob", "purges"])?;
            Ok((output.matches("erased on all nodes").count() == 2).then_some(()))
        })?;

        trial.step("a build pushes the secrets again");
        builder.push(&project, "app.bst", Deps::None)?;
        let reader = Machine::new(trial, &bst, "reader", &remotes[1])?;
        ensure!(!reader.try_pull(&project, "app.bst", Deps::None)?);

        trial.step("the release is complete");
        paths.iter().try_for_each(fs::remove_file)?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&released, &reader.checkout(&project, "app.bst")?)?;
        run_weir(&fleet, 0, &["scrub", "--now", "--wait"])?;
        fleet.wait_settled()?;
        fleet.stop_all(&[0, 1, 2])?;
        // A search for the marker would miss a compressed copy.
        let held = fleet.blobs(&[0, 1, 2])?.concat();
        for secret in [&short, &long].map(|secret| Digest::of(secret)) {
            ensure!(held.iter().all(|blob| blob.hash != secret.hash), "{secret}");
        }
        for data in &data {
            let found = files_with_marker(data)?;
            ensure!(found.is_empty(), "{found:?}");
        }
        Ok(())
    });
}
