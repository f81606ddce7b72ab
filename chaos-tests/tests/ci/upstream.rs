//! Mirrors of upstream caches.
//!
//! Protects: what a client has pulled through a mirror outlives the upstream and causes no further
//! blob request to it; a mirror uses its own credentials; an upstream that hangs fails no build.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree::{self, Tree},
    harness::{
        casd::Casd,
        fleet::{Fleet, Options},
        random,
        support::{
            ensure_contains, one_node, report, run_weir, sample, set_rules, tls_remotes,
            weir_fails, write_file,
        },
        wait::{eventually, until},
    },
    workloads::{
        buildstream::{
            BuildStream, Credentials, Deps, Machine, Part, Project, Release, Remotes, SourceKind,
        },
        client::BlockingClient,
        load::content::Digest,
        synthetic_artifact::SyntheticArtifact,
    },
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The name of the upstream in every test.
const NAME: &str = "origin";

/// The only element of [`image_project`].
const IMAGE: &str = "image.bst";

#[test]
fn a_junction_that_was_built_through_a_mirror_outlives_the_upstream() {
    Trial::run("upstream-junction", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let mut origin = single_node(trial, "origin", false)?;
        let sdk = Sdk::publish(trial, &bst, &origin.node(0).client)?;
        let project = sdk.project.write_parent()?;
        let mirror = Fleet::on_loopback(trial, Options::plain())?;
        add_upstream(&mirror, &origin.node(0).client, &[])?;

        let builder = puller(&mirror, 0, &bst, "builder")?;
        let queues = builder.bst(&project, &["build", "--deps", "all", "product.bst"])?;
        queues.ensure_counts("Pull", 3, 1)?;
        queues.ensure_counts("Build", 1, 3)?;
        wait_mirrored(&mirror, &sdk.keys)?;
        builder.point_at(&Remotes::artifacts(&mirror.node(0).client))?;
        builder.push(&project, "product.bst", Deps::None)?;
        let product = builder.checkout(&project, "product.bst")?;
        let pushed = origin.refs(0)?;
        let is_forwarded = pushed.iter().any(|row| row.uri.contains("product"));
        ensure!(!is_forwarded, "a push has reached the upstream");

        let pull_everything = |node, name| {
            let reader = puller(&mirror, node, &bst, name)?;
            let pull = ["artifact", "pull", "--deps", "all", "product.bst"];
            reader.bst(&project, &pull)?.ensure_counts("Pull", 4, 0)?;
            anyhow::Ok(reader)
        };
        let requests = total(&mirror, "blob_requests")?;
        ensure!(requests > 0, "blob requests are not counted");
        pull_everything(1, "later")?;
        let later = total(&mirror, "blob_requests")? - requests;
        ensure!(later == 0, "a later pull made {later} blob requests");

        trial.step("the upstream is destroyed");
        origin.kill(0);
        origin.erase(0)?;
        let reader = pull_everything(2, "clean")?;
        tree::same(&sdk.files, &reader.checkout(&project, "sdk.bst:app.bst")?)?;
        tree::same(&product, &reader.checkout(&project, "product.bst")?)
    });
}

#[test]
fn a_mirror_of_weir_fetches_compressed_bytes_and_only_missing_chunks() {
    Trial::run("upstream-chunks", TIMEOUT, |trial| {
        let origin = single_node(trial, "origin", false)?;
        let mirror = single_node(trial, "mirror", false)?;
        add_upstream(&mirror, &origin.node(0).client, &[])?;
        let origin_client = BlockingClient::of(origin.node(0))?;
        let mirror_client = BlockingClient::of(mirror.node(0))?;
        // Returns the bytes fetched from the upstream, as a percentage of the blob's size.
        let mirror_blob = |bytes: Vec<u8>| {
            let size = bytes.len() as u64;
            let before = total(&mirror, "bytes")?;
            let blob = origin_client.write(bytes.into())?;
            ensure!(Digest::of(&mirror_client.download(blob)?) == blob);
            until("the blob to be stored", STEP_TIMEOUT, || {
                Ok(mirror_client
                    .find_missing(&[blob])?
                    .is_empty()
                    .then_some(()))
            })?;
            let percent = (total(&mirror, "bytes")? - before) * 100 / size;
            trial.step(format!("{percent}% of {size} bytes were fetched"));
            anyhow::Ok(percent)
        };
        let mut packages: Vec<_> = (0..40)
            .map(|seed| random::compressible(seed, 500_000))
            .collect();
        for new in [
            random::compressible(50, 100_000),
            random::compressible(51, 900_000),
            packages.concat(),
        ] {
            ensure!(
                (45..70).contains(&mirror_blob(new)?),
                "the transfer is not compressed"
            );
        }
        packages[17] = random::compressible(52, 501_001);
        ensure!(
            mirror_blob(packages.concat())? < 5,
            "known chunks were fetched"
        );
        Ok(())
    });
}

#[test]
fn artifacts_that_were_pulled_or_pinned_from_buildbox_casd_outlive_it() {
    Trial::run("upstream-casd", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let casd = Casd::start(trial, &bst)?;
        let sdk = Sdk::publish(trial, &bst, &casd.url)?;
        let mirror = single_node(trial, "mirror", false)?;
        add_upstream(&mirror, &casd.url, &[])?;

        puller(&mirror, 0, &bst, "first")?.pull(&sdk.project, "app.bst", Deps::All)?;
        wait_mirrored(&mirror, &sdk.keys)?;

        trial.step("a named instance, which buildbox-casd rejects, is served too");
        let named = Machine::new(trial, &bst, "named", &Remotes::none())?;
        let url = &mirror.node(0).client;
        named.paste(&format!(
            "artifacts:\n  servers:\n  - url: {url}\n    instance-name: os\n"
        ))?;
        let pull = ["artifact", "pull", "--deps", "all", "app.bst"];
        named
            .bst(&sdk.project, &pull)?
            .ensure_counts("Pull", 3, 0)?;

        trial.step("another mirror pins the keys without a pull");
        let pinned = single_node(trial, "pinned", false)?;
        add_upstream(&pinned, &casd.url, &[])?;
        let file = write_file(trial, "keys", &sdk.keys.join("\n"))?;
        let pin = ["ref", "pin", "--name", "1.0", "--keys", &file];
        weir_fails(&pinned, 0, &pin, "only by its name")?;
        // Only the last key is given with its element. Its artifact names the other elements.
        fs::write(&file, sdk.keys.join("\n") + " app.bst")?;
        let uri = mirror.refs(0)?.remove(0).uri;
        let project = uri
            .rsplit([':', '/'])
            .nth(2)
            .context("the URI has no project")?;
        ensure_contains(
            &run_weir(&pinned, 0, &[&pin[..], &["--project", project]].concat())?,
            "3 artifacts were copied",
        )?;

        drop(casd);
        ensure_contains(&run_weir(&pinned, 0, &pin)?, "3 refs are pinned")?;
        for (fleet, name) in [(&mirror, "clean"), (&pinned, "release")] {
            let reader = puller(fleet, 0, &bst, name)?;
            reader.pull(&sdk.project, "app.bst", Deps::All)?;
            tree::same(&sdk.files, &reader.checkout(&sdk.project, "app.bst")?)?;
        }
        Ok(())
    });
}

#[test]
fn a_mirror_reads_separate_index_and_storage_servers_with_tls_and_its_own_token() {
    const TOKEN: &str = "a-made-up-token-for-the-upstream";
    Trial::run("upstream-tls", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = image_project(trial, 4_802)?;
        let index = single_node(trial, "index", true)?;
        let storage = single_node(trial, "storage", true)?;
        index.set("refs.index_only=*")?;
        let token = write_file(trial, "token", TOKEN)?;
        let rules = format!(
            "[[token]]\nname = 'ci'\nsha256 = '{}'\n[[rule]]\nwho = 'token:ci'\nmay = 'push'\n",
            Digest::of(TOKEN.as_bytes()).hex()
        );
        let mut remotes = Remotes::none();
        let mut authorities = String::new();
        for (fleet, part) in [(&index, Part::Index), (&storage, Part::Storage)] {
            set_rules(fleet, &rules)?;
            let own = Credentials::Token(Path::new(&token).into());
            let mut remote = tls_remotes(fleet, Some(own)).artifacts.remove(0);
            remote.part = part;
            remotes.artifacts.push(remote);
            authorities += &fs::read_to_string(fleet.certificate("ca.pem"))?;
        }
        let builder = Machine::new(trial, &bst, "builder", &remotes)?;
        builder
            .build(&project, IMAGE)?
            .ensure_counts("Push", 1, 0)?;

        let mirror = single_node(trial, "mirror", false)?;
        let ca = write_file(trial, "authorities.pem", &authorities)?;
        let add = |more: &[&str]| {
            let storage = &storage.node(0).client;
            let flags = [&["--storage-url", storage, "--upstream-ca", &ca], more].concat();
            add_upstream(&mirror, &index.node(0).client, &flags)
        };
        let reader = puller(&mirror, 0, &bst, "reader")?;
        add(&["--no-check"])?;
        let is_pulled = reader.try_pull(&project, IMAGE, Deps::None)?;
        ensure!(!is_pulled, "the upstream served a pull without a token");

        add(&["--replace", "--upstream-token-file", &token])?;
        reader.pull(&project, IMAGE, Deps::None)?;
        let built = builder.checkout(&project, IMAGE)?;
        tree::same(&built, &reader.checkout(&project, IMAGE)?)?;
        wait_mirrored(&mirror, &[builder.key(&project, IMAGE)?])?;

        let backup = run_weir(&mirror, 0, &["backup", "-"])?;
        ensure!(!backup.contains(TOKEN), "the token is in the backup");
        mirror.check_logs(TOKEN)
    });
}

#[test]
fn a_frozen_upstream_is_a_miss_and_the_build_succeeds() {
    Trial::run("upstream-frozen", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = image_project(trial, 4_803)?;
        let mut origin = single_node(trial, "origin", false)?;
        let artifact = SyntheticArtifact::new("urn:upstream", [sample(1, 1_000)]);
        artifact.push(&BlockingClient::of(origin.node(0))?)?;
        let mirror = single_node(trial, "mirror", false)?;
        let url = &origin.node(0).client;
        run_weir(
            &mirror,
            0,
            &["upstream", "add", NAME, url, "--lookup-timeout", "1s"],
        )?;

        origin.pause(0)?;
        let client = BlockingClient::of(mirror.node(0))?;
        let fetched = client.fetch(&artifact.uri);
        let is_miss = fetched
            .as_ref()
            .is_err_and(|error| error.is_absence() || error.is_unconfirmed_miss());
        ensure!(is_miss, "{fetched:?}");
        ensure!(
            total(&mirror, "failures")? > 0,
            "the timeout is not counted"
        );
        let remotes = Remotes::artifacts(&mirror.node(0).client);
        let queues = Machine::new(trial, &bst, "builder", &remotes)?.build(&project, IMAGE)?;
        queues.ensure_counts("Pull", 0, 1)?;
        queues.ensure_counts("Build", 1, 0)?;
        queues.ensure_counts("Push", 1, 0)?;

        origin.resume(0)?;
        // The mirror notices the recovery without any client request.
        eventually("the upstream to be up", 2 * STEP_TIMEOUT, || {
            ensure_contains(
                &mirror.get(0, "/metrics")?.1,
                "weir_upstream_up{upstream=\"origin\"} 1",
            )
        })?;
        eventually("the upstream to be used again", 2 * STEP_TIMEOUT, || {
            artifact.pull(&client)
        })
    });
}

#[test]
fn upstreams_are_restored_from_a_backup() {
    Trial::run("upstream-backup", TIMEOUT, |trial| {
        let origin = single_node(trial, "origin", false)?;
        let artifact = SyntheticArtifact::new("urn:upstream", [sample(1, 1_000)]);
        artifact.push(&BlockingClient::of(origin.node(0))?)?;
        let mut mirror = single_node(trial, "mirror", false)?;
        let options = ["--build-trees", "--refresh", "7m", "--rate", "9MiB"];
        add_upstream(&mirror, &origin.node(0).client, &options)?;
        let list = |fleet: &Fleet| anyhow::Ok(report(fleet, 0, &["upstream", "list"])?.1);
        let before = list(&mirror)?;
        let file = trial.dir().join("backup.json").display().to_string();
        run_weir(&mirror, 0, &["backup", &file])?;

        trial.step("into a running cluster");
        run_weir(&mirror, 0, &["upstream", "remove", NAME])?;
        let fetched = BlockingClient::of(mirror.node(0))?.fetch(&artifact.uri);
        ensure!(fetched.is_err(), "a removed upstream is still queried");
        run_weir(&mirror, 0, &["restore", &file, "--configuration"])?;
        ensure!(list(&mirror)? == before, "{} was {before}", list(&mirror)?);

        trial.step("into a new cluster");
        mirror.kill(0);
        mirror.erase(0)?;
        mirror.init_with(0, &["--restore", &file])?;
        mirror.start_all(&[0])?;
        ensure!(list(&mirror)? == before, "{} was {before}", list(&mirror)?);
        artifact.pull(&BlockingClient::of(mirror.node(0))?)
    });
}

/// A project of three elements whose artifacts are in an upstream. Its sources are gone, so a
/// client can neither build it nor find its files anywhere else.
struct Sdk {
    project: Project,
    keys: Vec<String>,
    /// The contents of `app.bst`.
    files: Tree,
}

impl Sdk {
    fn publish(trial: &Trial, bst: &BuildStream, url: &str) -> Result<Self> {
        let dir = trial.dir().join("product/sdk");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Archive, 4_801)?;
        let publisher = Machine::new(trial, bst, "publisher", &Remotes::artifacts(url))?;
        publisher.source_track(&project, "src.bst")?;
        publisher
            .build(&project, "app.bst")?
            .ensure_counts("Push", 3, 0)?;
        project.unpublish()?;
        fs::remove_dir_all(dir.join("files/src"))?;
        Ok(Self {
            keys: publisher.keys(&project, "app.bst")?,
            files: publisher.checkout(&project, "app.bst")?,
            project,
        })
    }
}

fn image_project(trial: &Trial, seed: u64) -> Result<Project> {
    let images = [("image".to_owned(), random::bytes(seed, 100_000))];
    Project::write_images(&trial.dir().join("project"), &images)
}

fn single_node(trial: &Trial, directory: &'static str, tls: bool) -> Result<Fleet> {
    Fleet::on_loopback(
        trial,
        Options {
            directory,
            ..one_node(tls)
        },
    )
}

/// Adds the upstream with a timeout that a busy machine does not reach.
fn add_upstream(mirror: &Fleet, url: &str, flags: &[&str]) -> Result<()> {
    let add = ["upstream", "add", NAME, url, "--lookup-timeout", "15s"];
    run_weir(mirror, 0, &[&add, flags].concat())?;
    // A read makes each node catch up with the leader.
    mirror
        .members()
        .into_iter()
        .try_for_each(|node| mirror.refs(node).map(drop))
}

/// Returns a machine that never pushes. A push would upload what the mirror failed to copy.
fn puller(mirror: &Fleet, node: usize, bst: &BuildStream, name: &str) -> Result<Machine> {
    let machine = Machine::new(mirror.trial(), bst, name, &Remotes::none())?;
    let url = &mirror.node(node).client;
    machine.paste(&format!("artifacts:\n  servers:\n  - url: {url}\n"))?;
    Ok(machine)
}

/// Waits until the mirror has published a ref from the upstream for each cache key.
fn wait_mirrored(mirror: &Fleet, keys: &[String]) -> Result<()> {
    let identity = format!("upstream:{NAME}");
    keys.iter().try_for_each(|key| {
        until(format!("{key} to be mirrored"), STEP_TIMEOUT, || {
            let mut rows = mirror.refs(0)?.into_iter();
            Ok(rows
                .find(|row| row.uri.contains(key) && row.pushed_by == identity)
                .map(drop))
        })
    })
}

/// Returns the sum over all nodes of a counter in `weir upstream list`.
fn total(mirror: &Fleet, counter: &str) -> Result<u64> {
    let counts = mirror.members().into_iter().map(|node| {
        let (_, list) = report(mirror, node, &["upstream", "list"])?;
        let count = list[0][counter].as_u64();
        count.with_context(|| format!("no {counter} in {list}"))
    });
    counts.sum()
}
