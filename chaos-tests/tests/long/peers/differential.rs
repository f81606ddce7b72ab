//! Each case runs twice, directly and through Weir.
//!
//! Protects: through Weir, a client gets the same bytes and at least the same hits as it would get
//! directly; a request that Weir cannot serve fails visibly for that client.

use std::{
    any::Any,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    faults::rig::namespace::loopback_only,
    harness::{
        casd::Casd,
        fleet::{Fleet, Options},
        process::run,
        program, random,
        skip::skip,
        support::{one_node, run_weir},
    },
    workloads::{
        bazel::{self, Version},
        buildstream::{BuildStream, Deps, Machine, Part, Project, Release, Remote, Remotes},
    },
};

use self::{Case::*, Server::*};
use super::{
    bazel::{Bazel, COMMAND_TIMEOUT, Files},
    origin::{FAILING, Origins, WITH_HEADERS},
    servers::{self, LARGE_MESSAGES, Peers, SMALL_MESSAGES},
};

/// Timeout of a trial, including the installation.
const TIMEOUT: Duration = Duration::from_secs(2_400);

/// The cases that each server supports directly. bazel-remote stores no refs, and buildbox-casd
/// downloads nothing.
const TABLE: [(Server, &[Case]); 4] = [
    (Weir, &[Actions, Downloads, Artifacts]),
    (BuildboxCasd, &[Actions, Artifacts]),
    (BazelRemote, &[Actions, Downloads]),
    (Buildbarn, &[Actions, Downloads, Artifacts]),
];

/// A build with random outputs, so only a hit has the same bytes. Together they exceed a batch.
const BUILD: &str = r#"
[genrule(
    name = "make%d" % i,
    outs = ["file%d" % i],
    cmd = "head -c %d /dev/urandom > $@" % size,
) for i, size in enumerate([0, 10, 3000000] + [300000] * 9)]
"#;
const ACTIONS: usize = 12;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Server {
    Weir,
    BuildboxCasd,
    BazelRemote,
    Buildbarn,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Case {
    /// Bazel's action cache.
    Actions,
    /// Bazel's remote downloader.
    Downloads,
    /// BuildStream's artifacts.
    Artifacts,
}

/// A server, and a Weir node that uses it as its upstream and has downloads disabled.
struct Pair<'a> {
    direct: Urls,
    through: Urls,
    _peers: Option<Peers<'a>>,
    _servers: Vec<Box<dyn Any>>,
}

struct Urls {
    storage: String,
    assets: String,
}

struct Rig<'a> {
    trial: &'a Trial,
    bst: BuildStream,
    origins: Origins,
    ca: PathBuf,
}

#[test]
fn bazel_7() {
    bazel_rows("differential-bazel-7", Version::Seven);
}

#[test]
fn bazel_8() {
    bazel_rows("differential-bazel-8", Version::Eight);
}

#[test]
fn bazel_9() {
    bazel_rows("differential-bazel-9", Version::Nine);
}

#[test]
fn buildstream() {
    report_missing_servers();
    Trial::run("differential-buildstream", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let _network = loopback_only()?;
        let rig = Rig::start(trial, bst)?;
        for server in rig.servers_with(&[Artifacts]) {
            rig.compare_artifacts(server, &rig.pair(server, LARGE_MESSAGES)?)?;
        }
        Ok(())
    });
}

/// Reports the test as skipped in part if only Weir and buildbox-casd can be compared.
fn report_missing_servers() {
    if let Err(missing) = servers::programs() {
        skip(&missing.to_string());
    }
}

fn bazel_rows(name: &'static str, version: Version) {
    report_missing_servers();
    Trial::run(name, TIMEOUT, move |trial| {
        let installed = bazel::install(trial, version)?;
        let bst = BuildStream::install(trial, Release::Two)?;
        let _network = loopback_only()?;
        let rig = Rig::start(trial, bst)?;
        let bazel = Bazel::new(trial, &installed, BUILD)?;
        bazel.trust(&rig.ca)?;

        trial.step("downloads from the origins");
        let alone = bazel.download(&rig.origins.downloads("alone"), &[])?;
        let cases = rig.origins.downloads("weir");
        for name in cases
            .as_object()
            .into_iter()
            .flat_map(|object| object.keys())
        {
            let should_fail = FAILING.contains(&name.as_str());
            ensure!(
                alone.contains_key(name) != should_fail,
                "unexpected result for {name} without a cache"
            );
        }
        let downloader = rig.weir("downloader", true)?;
        let through = bazel.download(&cases, &Urls::of(&downloader).downloader())?;
        compare_files(&alone, &through, alone.keys())?;
        drop(downloader);

        for server in rig.servers_with(&[Actions, Downloads]) {
            // These two have no API version in common, so they do not work together directly.
            if (version, server) == (Version::Seven, BuildboxCasd) {
                continue;
            }
            let pair = rig.pair(server, SMALL_MESSAGES)?;
            if server.has(Actions) {
                rig.compare_actions(&bazel, server, &pair)?;
            }
            if server.has(Downloads) {
                rig.compare_downloads(&bazel, server, &pair, &alone)?;
            }
        }
        Ok(())
    });
}

/// Fails if a file is wrong, or if a `required` file is missing.
fn compare_files<'a>(
    right: &Files,
    got: &Files,
    required: impl Iterator<Item = &'a String>,
) -> Result<()> {
    let wrong = got.keys().filter(|name| got.get(*name) != right.get(*name));
    let missing = required.filter(|name| !got.contains_key(*name));
    let wrong = Vec::from_iter(wrong);
    let missing = Vec::from_iter(missing);
    ensure!(
        wrong.is_empty() && missing.is_empty(),
        "wrong: {wrong:?}; missing: {missing:?}"
    );
    Ok(())
}

impl Server {
    fn has(self, case: Case) -> bool {
        TABLE
            .iter()
            .any(|(server, cases)| *server == self && cases.contains(&case))
    }
}

impl Urls {
    fn both(url: String) -> Self {
        let storage = url.clone();
        let assets = url;
        Self { storage, assets }
    }

    fn of(fleet: &Fleet) -> Self {
        Self::both(fleet.node(0).client.clone())
    }

    fn cache(&self) -> Vec<String> {
        vec![format!(
            "--remote_cache={}",
            self.storage.replacen("http", "grpc", 1)
        )]
    }

    /// Returns the flags for the remote downloader, without a local fallback, which would hide a
    /// miss.
    fn downloader(&self) -> Vec<String> {
        let url = self.assets.replacen("http", "grpc", 1);
        let flags = [
            format!("--experimental_remote_downloader={url}"),
            "--noexperimental_remote_downloader_local_fallback".into(),
            "--remote_retries=0".into(),
        ];
        [self.cache(), flags.into()].concat()
    }

    fn remotes(&self) -> Remotes {
        let parts = [(&self.assets, Part::Index), (&self.storage, Part::Storage)];
        Remotes {
            artifacts: parts
                .map(|(url, part)| Remote {
                    part,
                    ..Remote::all(url)
                })
                .into(),
            sources: Vec::new(),
        }
    }
}

impl<'a> Rig<'a> {
    fn start(trial: &'a Trial, bst: BuildStream) -> Result<Self> {
        let dir = trial.dir().join("origin");
        let mut issue = Command::new(program::weir(trial)?);
        issue
            .args(["certs", "server", "localhost", "127.0.0.1", "--dir"])
            .arg(&dir);
        run(
            trial,
            "weir certs",
            issue,
            &dir.with_extension("log"),
            COMMAND_TIMEOUT,
        )?;
        Ok(Self {
            trial,
            bst,
            origins: Origins::start(&dir.join("localhost.pem"))?,
            ca: dir.join("ca.pem"),
        })
    }

    /// Returns the available servers that support any of these cases.
    fn servers_with(&self, cases: &[Case]) -> Vec<Server> {
        let mut servers = TABLE.map(|(server, _)| server).to_vec();
        servers.retain(|server| cases.iter().any(|case| server.has(*case)));
        if servers::programs().is_err() {
            servers.retain(|server| [Weir, BuildboxCasd].contains(server));
        }
        servers
    }

    fn weir(&self, directory: &'static str, downloads: bool) -> Result<Fleet> {
        let mut options = Options {
            directory,
            ..one_node(false)
        };
        options
            .settings
            .push(format!("outbound.ca={}", self.ca.display()));
        let fleet = Fleet::on_loopback(self.trial, options)?;
        if downloads {
            fleet.set(&format!("downloads.allow={}", self.origins.urls.join(",")))?;
        }
        Ok(fleet)
    }

    fn pair(&self, server: Server, message_bytes: u64) -> Result<Pair<'_>> {
        let mut running = Vec::<Box<dyn Any>>::new();
        let mut peers = None;
        let (ca, url): (&Path, _) = (&self.ca, |socket| format!("http://{socket}"));
        let (directory, direct) = match server {
            Weir => {
                let fleet = self.weir("upstream", true)?;
                let urls = Urls::of(&fleet);
                running.push(Box::new(fleet));
                ("mirror-of-weir", urls)
            }
            BuildboxCasd => {
                let casd = Casd::start(self.trial, &self.bst)?;
                let urls = Urls::both(casd.url.clone());
                running.push(Box::new(casd));
                ("mirror-of-casd", urls)
            }
            BazelRemote => {
                let socket = peers
                    .insert(Peers::new(self.trial, Some(ca))?)
                    .bazel_remote()?;
                ("mirror-of-bazel-remote", Urls::both(url(socket)))
            }
            Buildbarn => {
                let sockets = peers
                    .insert(Peers::new(self.trial, Some(ca))?)
                    .buildbarn(message_bytes)?;
                let [storage, assets] = sockets.map(url);
                ("mirror-of-buildbarn", Urls { storage, assets })
            }
        };
        let mirror = self.weir(directory, false)?;
        let add = [
            "upstream",
            "add",
            "old",
            &direct.assets,
            "--storage-url",
            &direct.storage,
        ];
        let added = run_weir(&mirror, 0, &add)?;
        let cache = format!("action cache: {}", direct.storage);
        ensure!(added.contains(&cache) == server.has(Actions), "{added}");
        let through = Urls::of(&mirror);
        running.push(Box::new(mirror));
        Ok(Pair {
            direct,
            through,
            _peers: peers,
            _servers: running,
        })
    }

    fn compare_actions(&self, bazel: &Bazel<'_>, server: Server, pair: &Pair<'_>) -> Result<()> {
        let build = |urls: &Urls| {
            let flags = [urls.cache(), vec!["--spawn_strategy=local".into()]].concat();
            let (files, strategies) = bazel.end_build(bazel.begin_build(&flags)?)?;
            anyhow::Ok((
                files,
                strategies.get("remote cache hit").copied().unwrap_or(0),
            ))
        };
        build(&pair.direct)?;
        let (direct, direct_hits) = build(&pair.direct)?;
        let (through, hits) = build(&pair.through)?;
        let outcome =
            format!("actions of {server:?}: {direct_hits} hits directly, {hits} through Weir");
        self.trial.step(&outcome);
        ensure!(
            [direct.len(), direct_hits, hits] == [ACTIONS; 3],
            "{outcome}"
        );
        compare_files(&direct, &through, direct.keys())
    }

    /// Compares downloads with those of Bazel alone, because some servers return wrong files
    /// directly.
    fn compare_downloads(
        &self,
        bazel: &Bazel<'_>,
        server: Server,
        pair: &Pair<'_>,
        alone: &Files,
    ) -> Result<()> {
        let download = |urls: &Urls, way: &str| {
            bazel.download(
                &self.origins.downloads(&format!("{server:?}-{way}")),
                &urls.downloader(),
            )
        };
        // Download through Weir first, while the upstream has no files yet.
        let through = download(&pair.through, "through")?;
        let mut direct = download(&pair.direct, "direct")?;
        direct.retain(|name, file| alone.get(name) == Some(file));
        let direct_hits = direct.len();
        let hits = through.len();
        self.trial.step(format!(
            "downloads of {server:?}: {direct_hits} right directly, {hits} through Weir"
        ));
        ensure!(
            direct.contains_key("sha256"),
            "the pair does not work directly"
        );
        let required = direct
            .keys()
            .filter(|name| !WITH_HEADERS.contains(&name.as_str()));
        compare_files(alone, &through, required)
    }

    fn compare_artifacts(&self, server: Server, pair: &Pair<'_>) -> Result<()> {
        self.trial.step(format!("artifacts of {server:?}"));
        let images = [("small", 1_000), ("large", 3_000_000)];
        let images = images.map(|(name, len)| (name.to_owned(), random::bytes(6_801, len)));
        let project =
            Project::write_images(&self.trial.dir().join(format!("{server:?}")), &images)?;
        let machine = |name: &str, urls: &Urls| {
            Machine::new(
                self.trial,
                &self.bst,
                &format!("{server:?}-{name}"),
                &urls.remotes(),
            )
        };
        machine("builder", &pair.direct)?
            .build(&project, "all.bst")?
            .ensure_counts("Push", 3, 0)?;
        let pull = |name, urls| {
            let machine = machine(name, urls)?;
            machine.pull(&project, "all.bst", Deps::All)?;
            machine.checkout(&project, "large.bst")
        };
        tree::same(
            &pull("direct", &pair.direct)?,
            &pull("through", &pair.through)?,
        )
    }
}
