//! `weir proxy` in front of a node.
//!
//! Protects: few bytes cross the link; a stored blob is served only if the node confirms it; no
//! state of the directory gives wrong bytes or fails a read; and a command gets the address, and
//! decides the exit code.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use rand::{SeedableRng, rngs::SmallRng};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        link::{Link, LinkShape},
        local_proxy::{Launch, LocalProxy, damage},
        ports, random,
        support::{ensure_contains, one_node, run_weir, sample, set_rules, write_file},
        wait::{eventually, until},
    },
    workloads::{
        artifact_builder::{ArtifactBuilder, ArtifactMessage, Entry, numbered},
        client::BlockingClient,
        load::content::Digest,
    },
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const IMAGE_BYTES: u64 = 6 << 20;

/// A node behind a link that counts bytes.
struct Distant {
    fleet: Fleet,
    link: Link,
    url: String,
}

impl Distant {
    fn start(trial: &Trial) -> Result<Self> {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let link = Link::new(LinkShape::default())?;
        let node = fleet.node(0).client.trim_start_matches("http://");
        let url = format!("http://{}", link.to(node.parse()?)?);
        Ok(Self { fleet, link, url })
    }

    fn launch(&self) -> Result<Launch> {
        Launch::new(self.fleet.trial(), &self.url)
    }

    fn direct(&self) -> Result<BlockingClient> {
        BlockingClient::of(self.fleet.node(0))
    }

    /// Runs `work`, and returns the bytes that crossed the link in both directions.
    fn bytes_of<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<u64> {
        let total = || self.link.bytes().iter().sum::<u64>();
        let before = total();
        work().map(|_| total() - before)
    }

    /// Reads a blob until it comes from the proxy's disk, or from its memory.
    fn wait_until_kept(&self, proxy: &LocalProxy, blob: Digest) -> Result<()> {
        until("the proxy to keep the blob", STEP_TIMEOUT, || {
            let bytes = self.bytes_of(|| Ok(client_of(proxy)?.download(blob)?))?;
            Ok((bytes < blob.size / 10).then_some(()))
        })
    }

    fn calls(&self, method: &str) -> Result<u64> {
        let label = format!("method=\"{method}\"");
        Ok(self
            .fleet
            .metric(0, "weir_requests_seconds_count", &label)
            .unwrap_or(0.0) as u64)
    }
}

fn client_of(proxy: &LocalProxy) -> Result<BlockingClient> {
    BlockingClient::at(&proxy.url)
}

/// Returns an image that compresses to about half, and differs from the others in one place.
fn image(night: u8) -> Bytes {
    let mut bytes = random::compressible(1, IMAGE_BYTES as usize);
    bytes.insert(3 << 20, night);
    bytes.into()
}

#[test]
fn only_missing_chunks_cross_the_link_and_they_are_compressed() {
    Trial::run("proxy-bytes", TIMEOUT, |trial| {
        let distant = Distant::start(trial)?;
        let laptop = distant.launch()?.start()?;
        for (night, limit) in [(0, IMAGE_BYTES * 2 / 3), (1, IMAGE_BYTES / 8)] {
            let runner = distant.launch()?.start()?;
            let blob = Digest::of(&image(night));
            let pushed = distant.bytes_of(|| Ok(client_of(&runner)?.write(image(night))?))?;
            distant.direct()?.download(blob)?;
            let pulled = distant.bytes_of(|| Ok(client_of(&laptop)?.download(blob)?))?;
            ensure!(
                pushed.max(pulled) < limit,
                "night {night}: {pushed} up, {pulled} down"
            );
        }
        let client = client_of(&laptop)?;
        let offset = (4 << 20) + 17;
        let rest = client
            .call(async |connection| connection.read(Digest::of(&image(1)), offset, 0).await)?;
        ensure!(rest == image(1)[offset as usize..]);
        let whole = distant
            .direct()?
            .write(random::compressible(3, 5 << 20).into())?;
        let streamed = distant.bytes_of(|| Ok(client.download(whole)?))?;
        ensure!(streamed < whole.size * 2 / 3, "{streamed} bytes");
        distant.wait_until_kept(&laptop, whole)?;
        let file = Bytes::from(random::compressible(2, 500_000));
        let batch = distant.bytes_of(|| Ok(client.upload(file.slice(1..))?))?;
        let stream = distant.bytes_of(|| Ok(client.write(file.clone())?))?;
        ensure!(batch.max(stream) < 350_000, "{batch} and {stream} bytes");
        distant
            .direct()?
            .read_all(&[Digest::of(&file), Digest::of(&file[1..])])?;
        let summary = laptop.stop()?;
        ensure_contains(&summary, "weir proxy saved")?;
        ensure_contains(&summary, " MiB: builds transferred")
    });
}

#[test]
fn a_purge_erases_the_chunks_that_a_proxy_has_uploaded() {
    Trial::run("proxy-purge", TIMEOUT, |trial| {
        let distant = Distant::start(trial)?;
        let proxy = distant.launch()?.start()?;
        let blob = client_of(&proxy)?.write(image(0))?;
        run_weir(&distant.fleet, 0, &["blob", "purge", &blob.hex(), "--yes"])?;
        let pushed = distant.bytes_of(|| Ok(client_of(&proxy)?.write(image(1))?))?;
        ensure!(pushed > IMAGE_BYTES / 3, "only {pushed} bytes were missing");
        Ok(())
    });
}

#[test]
fn a_client_gets_the_errors_of_the_node() {
    Trial::run("proxy-errors", TIMEOUT, |trial| {
        let distant = Distant::start(trial)?;
        let proxy = distant.launch()?.start()?;
        let client = client_of(&proxy)?;
        let direct = distant.direct()?;
        let present = direct.upload(sample(1, 1_000))?;
        for size in [1_000, 3 << 20] {
            let absent = Digest::of(&sample(2, size));
            ensure!(
                client
                    .download(absent)
                    .is_err_and(|error| error.is_absence())
            );
            let read =
                client.call(async |connection| connection.batch_read(&[present, absent]).await)?;
            ensure!(read[0].is_ok() && read[1].as_ref().is_err_and(|error| error.is_absence()));
            let name = format!("uploads/u/blobs/{}/{size}", absent.hex());
            let wrong =
                client.call(async |connection| connection.write(&name, sample(3, size), 0).await);
            ensure!(wrong.is_err() && direct.find_missing(&[absent])? == [absent]);
        }
        ensure!(
            client
                .fetch("urn:absent")
                .is_err_and(|error| error.is_absence())
        );
        let mut doctor = Command::new(distant.launch()?.program);
        let checked = doctor
            .env_clear()
            .args(["doctor", &proxy.url, "--push"])
            .output()?;
        ensure!(checked.status.success(), "{checked:?}");
        client.put_value("key", sample(4, 6 << 20))?;
        ensure!(client.get_value("key")? == direct.get_value("key")?);
        Ok(())
    });
}

#[test]
fn a_stored_blob_is_served_only_if_the_node_confirms_it_for_the_current_token() {
    Trial::run("proxy-truth", TIMEOUT, |trial| {
        let mut distant = Distant::start(trial)?;
        let direct = distant.direct()?;
        let [small, purged] = [1, 2].map(|seed| direct.upload(sample(seed, 100_000)));
        let small = small?;
        let purged = purged?;
        let large = direct.write(image(0))?;
        let token = |name: &str| {
            let hash = Digest::of(name.as_bytes()).hex();
            format!("[[token]]\nname = '{name}'\nsha256 = '{hash}'\n")
        };
        let rule = "[[rule]]\nwho = 'token:reader'\nmay = 'pull'\n";
        set_rules(&distant.fleet, &(token("reader") + &token("other") + rule))?;
        let file = write_file(trial, "token", "reader")?;
        let mut proxy = distant.launch()?.with("--token-file", &file).start()?;
        for blob in [small, purged, large] {
            distant.wait_until_kept(&proxy, blob)?;
        }
        ensure!(client_of(&proxy)?.upload(sample(3, 1_000)).is_err());

        fs::write(&file, "other")?;
        until("the new token to be used", STEP_TIMEOUT, || {
            Ok(client_of(&proxy)?.find_missing(&[small]).err())
        })?;
        let is_served =
            |proxy: &LocalProxy, blob| anyhow::Ok(client_of(proxy)?.download(blob).is_ok());
        ensure!(!is_served(&proxy, small)? && !is_served(&proxy, large)?);

        fs::write(&file, "reader")?;
        run_weir(
            &distant.fleet,
            0,
            &["blob", "purge", &purged.hex(), "--yes"],
        )?;
        proxy.restart(|_| Ok(()))?;
        ensure!(is_served(&proxy, small)? && !is_served(&proxy, purged)?);
        distant.fleet.kill(0);
        ensure!(!is_served(&proxy, large)?);
        distant.fleet.start_all(&[0])?;
        eventually("the proxy to reconnect", STEP_TIMEOUT, || {
            Ok(client_of(&proxy)?.download(large)?)
        })
        .map(drop)
    });
}

#[test]
fn no_state_of_the_directory_fails_a_read() {
    Trial::run("proxy-directory", TIMEOUT, |trial| {
        let mut random = SmallRng::seed_from_u64(random::seed(trial));
        let distant = Distant::start(trial)?;
        let blobs =
            [image(0), sample(1, 200_000)].map(|bytes| anyhow::Ok(distant.direct()?.write(bytes)?));
        let blobs = blobs.into_iter().collect::<Result<Vec<_>>>()?;
        let read_all = |proxy: &LocalProxy| {
            blobs
                .iter()
                .try_for_each(|digest| Ok(client_of(proxy)?.download(*digest).map(drop)?))
        };
        let wait_until_on_disk = |proxy: &mut LocalProxy| {
            until("the blobs to survive kill -9", STEP_TIMEOUT, || {
                proxy.restart(|_| Ok(()))?;
                Ok((distant.bytes_of(|| read_all(proxy))? < 50_000).then_some(()))
            })
        };
        let mut proxy = distant.launch()?.start()?;
        wait_until_on_disk(&mut proxy)?;

        trial.step("a second proxy uses the same directory");
        let mut second = distant.launch()?;
        second.dir = proxy.dir().to_owned();
        read_all(&second.start()?)?;

        trial.step("the files are damaged");
        proxy.restart(|dir| damage(dir, &mut random).map(drop))?;
        ensure!(
            distant.bytes_of(|| read_all(&proxy))? > 1 << 20,
            "nothing was damaged"
        );
        wait_until_on_disk(&mut proxy)?;

        trial.step("the directory is deleted");
        // The removal fails if the proxy adds a file meanwhile.
        until("the removal", STEP_TIMEOUT, || {
            Ok(fs::remove_dir_all(proxy.dir()).ok())
        })?;
        read_all(&proxy)?;
        until("a new directory", STEP_TIMEOUT, || {
            Ok(proxy.dir().exists().then_some(()))
        })?;

        trial.step("the directory cannot be created");
        proxy
            .restart(|dir| Ok(fs::remove_dir_all(dir).and_then(|()| fs::write(dir, "a file"))?))?;
        read_all(&proxy)?;
        ensure_contains(&proxy.output(), "keeps no blobs")
    });
}

#[test]
fn an_artifact_is_read_ahead_only_as_far_as_the_client_shows_that_it_needs_it() {
    Trial::run("proxy-read-ahead", TIMEOUT, |trial| {
        let distant = Distant::start(trial)?;
        let mut builder = ArtifactBuilder::default();
        let files = Vec::from_iter((0..8).map(|seed| builder.blob(sample(seed, 2_000))));
        let mut directories = Vec::new();
        for file in &files {
            let below = directories.last().copied().map(Entry::Directory);
            let entries = numbered(below.into_iter().chain([Entry::File(*file)]));
            directories.push(builder.directory(&entries));
        }
        let root = directories[files.len() - 1];
        let log = builder.blob("a log");
        let artifact = builder.artifact(&ArtifactMessage::new(root, &[log]));
        let direct = distant.direct()?;
        let uri = "urn:fdc:buildstream.build:2020:artifact:os/app/1";
        direct.call(async |connection| connection.batch_update(&builder.blobs).await)?;
        direct.push_with_trees(uri, artifact, &[root])?;

        let proxy = distant.launch()?.start()?;
        let client = client_of(&proxy)?;
        let wait_for = |reads: u64, trees: u64| {
            eventually("the proxy to read ahead", STEP_TIMEOUT, || {
                let calls = [distant.calls("BatchReadBlobs")?, distant.calls("GetTree")?];
                ensure!(calls == [reads, trees], "{calls:?}");
                Ok(())
            })
        };
        ensure!(client.fetch(uri)? == artifact);
        wait_for(1, 0)?;
        client.read(artifact)?;
        wait_for(2, 1)?;
        client.read(root)?;
        wait_for(3, 1)?;
        client.read_all(&[directories, files, vec![log]].concat())?;
        wait_for(3, 1)
    });
}

#[test]
fn browsers_and_operators_are_not_served() {
    Trial::run("proxy-routes", TIMEOUT, |trial| {
        let distant = Distant::start(trial)?;
        let proxy = distant.launch()?.start()?;
        let address = proxy.url.trim_start_matches("http://");
        for (target, header, expected) in [
            ("PUT /kv/a/b", "host: localhost", "200"),
            ("GET /kv/a/b", "host: page.example", "421"),
            ("GET /kv/a/b", "host: 192.0.2.1", "403"),
            (
                "GET /kv/a/b",
                "host: localhost\r\nsec-fetch-site: cross-site",
                "403",
            ),
            ("GET /status", "host: localhost", "404"),
        ] {
            let mut stream = TcpStream::connect(address)?;
            let mut response = String::new();
            write!(
                stream,
                "{target} HTTP/1.1\r\n{header}\r\ncontent-length: 1\r\nconnection: close\r\n\r\nx"
            )?;
            stream.read_to_string(&mut response)?;
            ensure!(
                response.split(' ').nth(1) == Some(expected),
                "{target}: {response}"
            );
        }
        Ok(())
    });
}

#[test]
fn a_command_runs_with_the_address_even_if_the_cache_is_down() {
    Trial::run("proxy-command", TIMEOUT, |trial| {
        let [nobody] = ports::free()?;
        let launch = Launch::new(trial, &format!("http://{nobody}"))?;
        let weir = launch.program.display();
        for (script, code, text) in [
            (
                format!("{weir} client-config bazel --proxy; exit 7"),
                7,
                format!("grpc://127.0.0.1:{}", launch.port),
            ),
            ("kill -9 $$".into(), 137, "transferred nothing".into()),
            // The proxy passes the signal on, and waits for the command.
            (
                "trap 'echo handled; exit 3' TERM; kill $PPID; while :; do sleep 0.1; done".into(),
                3,
                "handled".into(),
            ),
            (
                "grep THP_enabled /proc/self/status".into(),
                0,
                "THP_enabled:\t1".into(),
            ),
        ] {
            let output = launch
                .command()
                .args(["--", "/bin/sh", "-c", &script])
                .output()?;
            let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
            ensure!(output.status.code() == Some(code), "{script}: {printed}");
            ensure_contains(&printed, &text)?;
        }
        let absent = launch.command().args(["--", "/no/such/program"]).output()?;
        ensure!(absent.status.code() == Some(127));

        // A build would otherwise push to the default instance unnoticed.
        let mut with_instance = launch.command();
        let rejected =
            (with_instance.args(["--instance", "release", "--", "/bin/true"])).output()?;
        ensure!(!rejected.status.success());
        ensure_contains(&String::from_utf8(rejected.stderr)?, "weir client-config")?;

        let mut looped = launch.clone();
        looped.arguments = vec![format!("http://localhost:{}", launch.port).into()];
        let looped = looped.command().args(["--", "/bin/true"]).output()?;
        ensure_contains(
            &String::from_utf8(looped.stderr)?,
            "the proxy's own address",
        )?;

        let proxy = launch.clone().start()?;
        let error = client_of(&proxy)?.fetch("urn:a").err().context("a hit")?;
        ensure_contains(&error.to_string(), "cannot reach the cache")?;
        let taken = launch.command().output()?;
        ensure_contains(
            &String::from_utf8(taken.stderr)?,
            "choose another port with --port",
        )
    });
}
