//! Nightly images of an operating system, pushed by real BuildStream 2.
//!
//! Protects: images that differ in one package share their disk space, and stay complete through
//! the loss of a volume and a drain; a pinned one outlives those that share its chunks.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        random,
        support::{documents, run_weir},
        wait::until,
    },
    workloads::{
        buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes},
        client::displace,
        load::content::Digest,
    },
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

const NIGHTS: usize = 10;

/// An image has 20 MB, which is above the default of `api.chunk_above_bytes`.
const PACKAGES: usize = 40;
const PACKAGE_BYTES: usize = 500_000;

/// Capacity of each node. It is enough for two whole images, but not for three.
const CAPACITY_MIB: u64 = 56;

/// Returns the name and content of each night's image. An updated package grows, which shifts all
/// later packages.
fn images() -> Vec<(String, Vec<u8>)> {
    let package = |seed: usize, growth| random::compressible(seed as u64, PACKAGE_BYTES + growth);
    let mut packages: Vec<_> = (0..PACKAGES).map(|seed| package(seed, 0)).collect();
    let nights = (0..NIGHTS).map(|night| {
        packages[night * 7 % PACKAGES] = package(PACKAGES + night, 1_001);
        (format!("image-{night}"), packages.concat())
    });
    nights.collect()
}

/// Returns the nights whose images `weir ref list` lists with these options.
fn listed(fleet: &Fleet, options: &[&str]) -> Result<Vec<usize>> {
    let rows = documents(
        fleet,
        &[&["ref", "list", "--project", "os"], options].concat(),
    )?;
    let uris: String = rows.iter().filter_map(|row| row["uri"].as_str()).collect();
    let is_listed = |night: &usize| uris.contains(&format!("/image-{night}/"));
    Ok((0..NIGHTS).filter(is_listed).collect())
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn ten_images_fit_where_two_would_and_survive_a_lost_volume_and_a_drain() {
        Trial::run("nightly-images", TIMEOUT, |trial| {
            let bst = BuildStream::install(trial, Release::Two)?;
            let images = images();
            ensure!(3 * images[0].1.len() as u64 > CAPACITY_MIB << 20);
            let project = Project::write_images(&trial.dir().join("project"), &images)?;
            let digests: Vec<_> = images
                .into_iter()
                .map(|(_, image)| Digest::of(&image))
                .collect();
            let options = Options {
                settings: vec![
                    "store.segment_bytes=1048576".into(),
                    format!("store.capacity={}", CAPACITY_MIB << 20),
                ],
                cluster: vec!["lease=5s".into()],
                may_fill: true,
                ..Options::plain()
            };
            let mut fleet = Fleet::on_loopback(trial, options)?;
            let machine =
                |name: &str, url: &str| Machine::new(trial, &bst, name, &Remotes::artifacts(url));
            // Checks out an element with its dependencies, and verifies the images of these nights.
            let verify = |machine: &Machine, element: &str, nights: &[usize]| -> Result<()> {
                let dir = trial.dir().join(format!("checkout-{element}"));
                let to = dir.display().to_string();
                let checkout = ["artifact", "checkout", "--no-integrate", "--directory"];
                machine.bst(&project, &[&checkout[..], &[&to, element]].concat())?;
                for night in nights {
                    let image = fs::read(dir.join(format!("image-{night}")))?;
                    ensure!(Digest::of(&image) == digests[*night], "image-{night}");
                }
                Ok(())
            };

            let builder = machine("builder", &fleet.node(0).client)?;
            builder
                .build(&project, "image-0.bst")?
                .ensure_counts("Push", 1, 0)?;
            let pin = ["ref", "pin", "--element", "image-0.bst", "--name", "1.0"];
            run_weir(&fleet, 0, &pin)?;
            let one_by_one = ["--pushers", "1", "build", "all.bst"];
            builder
                .bst(&project, &one_by_one)?
                .ensure_counts("Push", NIGHTS as u32, 1)?;
            builder.remove()?;
            fleet.wait_settled()?;

            trial.step("a volume is lost and replaced");
            fleet.replace(1)?;
            fleet.wait_settled()?;

            trial.step("a node joins, and the one in its zone is drained");
            let zone = fleet.node(2).zone.clone();
            let added = fleet.add(&zone)?;
            fleet.drain(2)?;
            fleet.remove(2)?;
            fleet.kill(2);
            fleet.wait_settled()?;

            trial.step("only the nodes that got everything from repair serve the pull");
            let nights = listed(&fleet, &[])?;
            ensure!(nights.len() == NIGHTS, "only {nights:?} are listed");
            ensure!(listed(&fleet, &["--pinned"])? == [0]);
            fleet.stop(0)?;
            fleet.wait_other_leader(0)?;
            let reader = machine("reader", &fleet.node(added).client)?;
            let pulled = reader.bst(&project, &["artifact", "pull", "--deps", "all", "all.bst"])?;
            pulled.ensure_counts("Pull", NIGHTS as u32 + 1, 0)?;
            verify(&reader, "all.bst", &nights)?;
            reader.remove()?;
            fleet.start_all(&[0])?;

            trial.step("other builds displace all but the release");
            until("a retention pass", STEP_TIMEOUT, || {
                Ok((fleet.status(0)?["retention_pass_pending"] == false).then_some(()))
            })?;
            // Blobs that were read get a second chance, so the volumes have to fill twice. The
            // extra half makes up for uploads that a full node misses while the other two accept
            // them.
            displace(&fleet.node(0).client, 1, CAPACITY_MIB * 5 / 2)?;
            let reader = machine("late-reader", &fleet.node(1).client)?;
            reader.pull(&project, "image-0.bst", Deps::None)?;
            verify(&reader, "image-0.bst", &[0])?;
            let is_there = reader.try_pull(&project, "image-9.bst", Deps::None)?;
            ensure!(!is_there, "nothing was evicted");
            Ok(())
        });
    }
}
