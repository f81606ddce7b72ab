//! A stranger's tour of clusters that were created, joined, restored, recovered, upgraded and
//! rolled back, each with no option that is not required.
//!
//! Protects: an anonymous client, another local user, the monitoring token and another instance's
//! token get no byte of a private artifact and no name, through any call or route (P13).

mod tour;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        dev::DevCluster,
        fleet::{Fleet, Options},
        last_release, program,
        skip::skip,
        support::{contains, ensure_contains, http_status, run_weir, weir_fails, write_file},
        wait::eventually,
    },
    workloads::client::BlockingClient,
};
use weir_core::Digest;

use self::tour::{Knowledge, Origin, responses};

/// Timeout of a trial. It includes building the last release, unless an earlier test has done so.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(2_400);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const CONTENT: &str = "the content of a private file";
const VALUE: &str = "a-private-value";
const KNOWN_URI: &str = "urn:known";
const SECRET_NAME: &str = "unannounced-product";

/// The tokens of a cluster.
struct Cache {
    /// A token that may pull in the private instance.
    member: String,
    /// The tokens that must get nothing.
    outsiders: Vec<String>,
    /// `false` after a restore from a file, which has no blobs.
    has_blobs: bool,
}

mod slow {
    use super::*;

    fn run(name: &'static str, body: fn(&Trial) -> Result<()>) {
        if rustix::process::geteuid().is_root() {
            Trial::run(name, TRIAL_TIMEOUT, body);
        } else {
            skip("it needs root, to connect as another user");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_new_cluster_stays_private_through_a_join_a_restore_and_a_recovery() {
        run("strangers", |trial| {
            let mut fleet = empty_fleet(trial, Options::plain())?;
            run_on(&fleet, 0, "init", &[])?;
            fleet.start_node(0)?;
            let mut cache = Cache::fill(&fleet)?;
            cache.add_outsiders(&fleet)?;
            cache.check(&fleet, 0, true)?;

            trial.step("a node joins");
            let joined = join(&mut fleet)?;
            cache.check(&fleet, joined, true)?;

            trial.step("a backup is merged, and the cluster is recovered on one node");
            let backup = trial.dir().join("backup.json").display().to_string();
            run_weir(&fleet, 0, &["backup", &backup])?;
            run_weir(&fleet, 0, &["restore", &backup])?;
            fleet.kill_all(&[0, joined])?;
            run_on(&fleet, 0, "recover", &["--yes"])?;
            fleet.start_node(0)?;
            cache.check(&fleet, 0, true)?;

            trial.step("a new cluster starts from the backup");
            let restored = restore(&mut fleet, &backup)?;
            cache.has_blobs = false;
            cache.check(&fleet, restored, true)
        });
    }

    /// The image and the chart create their clusters in this way.
    #[test]
    #[ignore = "slow"]
    fn a_cluster_that_creates_itself_is_private() {
        run("strangers-create", |trial| {
            let mut fleet = empty_fleet(trial, Options::plain())?;
            fleet.start_with(0, &["--create"])?;
            let mut cache = Cache::fill(&fleet)?;
            cache.add_outsiders(&fleet)?;
            cache.check(&fleet, 0, true)
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_development_cluster_serves_only_its_own_user() {
        run("strangers-dev", |trial| {
            let cluster = DevCluster::start(trial)?;
            let node = &cluster.nodes()[0];
            store(&node.client, None)?;
            check_strangers([&node.client, &node.admin], &[], true)?;
            let value = "/kv/private/key";
            for (host, expected) in [("localhost", 200), ("other.example", 421)] {
                let status = http_status(&node.client, &format!("GET {value}"), host, None, "")?;
                ensure!(status == expected, "{host}: {status}");
            }
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_cluster_that_only_its_option_closed_stays_closed_through_an_upgrade_and_a_rollback() {
        run("strangers-upgrade", |trial| {
            let old = last_release::program(trial)?;
            let new = program::weir(trial)?;
            let options = Options {
                program: Some(old.clone()),
                ..Options::plain()
            };
            let mut fleet = empty_fleet(trial, options)?;
            run_on(&fleet, 0, "init", &["--secure"])?;
            fleet.start_with(0, &["--private"])?;
            let mut cache = Cache::fill(&fleet)?;
            let backup = trial.dir().join("backup.json").display().to_string();
            run_weir(&fleet, 0, &["backup", &backup])?;

            trial.step("the node is upgraded");
            fleet.stop(0)?;
            fleet.set_program(0, Some(&new));
            fleet.start_with(0, &["--private"])?;
            cache.check(&fleet, 0, true)?;
            eventually("the rules to be closed", STEP_TIMEOUT, || {
                let printed = run_weir(&fleet, 0, &["access", "explain", "anonymous"])?;
                ensure_contains(&printed, "may do nothing")
            })?;
            let monitoring = ["client-token", "create", "early", "--may", "monitor"];
            weir_fails(&fleet, 0, &monitoring, "weir finalize")?;

            trial.step("the node is rolled back, without the option");
            fleet.stop(0)?;
            fleet.set_program(0, Some(&old));
            fleet.start_node(0)?;
            // That release takes every local user for the operator.
            cache.check(&fleet, 0, false)?;

            trial.step("the upgrade is finalized");
            fleet.stop(0)?;
            fleet.set_program(0, Some(&new));
            fleet.start_node(0)?;
            eventually("weir finalize", STEP_TIMEOUT, || {
                run_weir(&fleet, 0, &["finalize"])
            })?;
            cache.check(&fleet, 0, true)?;

            trial.step("a new cluster starts from a backup of the last release");
            fleet.stop(0)?;
            let restored = restore(&mut fleet, &backup)?;
            cache.has_blobs = false;
            cache.check(&fleet, restored, true)
        });
    }
}

/// Returns a fleet with one node that has not been created yet.
fn empty_fleet(trial: &Trial, options: Options) -> Result<Fleet> {
    let mut fleet = Fleet::on_loopback(
        trial,
        Options {
            nodes: 0,
            ..options
        },
    )?;
    fleet.make()?;
    Ok(fleet)
}

/// Runs a command that takes a node's configuration.
fn run_on(fleet: &Fleet, node: usize, command: &str, options: &[&str]) -> Result<String> {
    let mut words = fleet.with_config(command, node);
    words.extend(options.iter().map(|option| (*option).to_owned()));
    fleet.weir(node, &words, STEP_TIMEOUT)
}

fn join(fleet: &mut Fleet) -> Result<usize> {
    let node = fleet.make()?;
    run_on(fleet, node, "join", &["--node", &fleet.node(0).admin])?;
    fleet.start_node(node)?;
    Ok(node)
}

fn restore(fleet: &mut Fleet, backup: &str) -> Result<usize> {
    let node = fleet.make()?;
    fleet.set_program(node, Some(&program::weir(&fleet.trial().clone())?));
    run_on(fleet, node, "init", &["--restore", backup])?;
    fleet.start_node(node)?;
    Ok(node)
}

/// Stores a blob under two names in the instance `private`, and a value in its key-value space.
fn store(url: &str, token: Option<&str>) -> Result<()> {
    let user = token
        .map(|token| format!("user:{token}@"))
        .unwrap_or_default();
    let client =
        BlockingClient::of_instance_at(&url.replace("://", &format!("://{user}")), "private")?;
    eventually("the pushes", STEP_TIMEOUT, || {
        let blob = client.upload(CONTENT.into())?;
        client.push(KNOWN_URI, blob)?;
        client.push(&format!("urn:{SECRET_NAME}"), blob)?;
        let status = http_status(url, "PUT /kv/private/key", "localhost", token, VALUE)?;
        ensure!(status == 200, "the value was not stored: {status}");
        Ok(())
    })
}

fn knowledge() -> Knowledge<'static> {
    Knowledge {
        instances: &["private", "other"],
        blob: Digest::of(CONTENT.as_bytes()),
        uri: KNOWN_URI,
        key: "key",
    }
}

/// Returns what a tour of these ports finds: each secret, with a request that returned it.
fn found(
    ports: [&str; 2],
    origin: Origin,
    token: Option<&str>,
) -> Result<Vec<(&'static str, String)>> {
    let mut found = Vec::new();
    for port in ports {
        for (request, response) in responses(port, origin, token, &knowledge())? {
            let secrets = [CONTENT, VALUE, SECRET_NAME].into_iter();
            let secrets = secrets.filter(|secret| contains(&response, secret.as_bytes()));
            found.extend(secrets.map(|secret| (secret, format!("{port}{request}"))));
        }
    }
    Ok(found)
}

fn check_strangers(ports: [&str; 2], tokens: &[String], as_other_user: bool) -> Result<()> {
    let tokens = tokens.iter().map(|token| Some(&**token)).chain([None]);
    let remote = tokens.map(|token| (Origin::OtherMachine, token));
    for (origin, token) in remote.chain(as_other_user.then_some((Origin::OtherUser, None))) {
        let found = found(ports, origin, token)?;
        ensure!(
            found.is_empty(),
            "{origin:?} with {token:?} gets {found:#?}"
        );
    }
    Ok(())
}

impl Cache {
    fn fill(fleet: &Fleet) -> Result<Self> {
        let create = |name, may| fleet.create_token(0, name, &["--may", may]);
        eventually("the first node", STEP_TIMEOUT, || {
            run_weir(fleet, 0, &["ready", "--quorum"])
        })?;
        store(&fleet.node(0).client, Some(&create("ci", "push")?))?;
        Ok(Self {
            member: create("member", "pull")?,
            outsiders: Vec::new(),
            has_blobs: true,
        })
    }

    /// Creates the monitoring token, and follows the advice that lets it create another instance's.
    fn add_outsiders(&mut self, fleet: &Fleet) -> Result<()> {
        let limited = ["--may", "push", "--instance", "other"];
        let rejection = fleet.create_token(0, "other", &limited).err();
        let advice = format!(
            "{:#}",
            rejection.context("the token can read shared blobs")?
        );
        let (_, entry) = advice
            .split_once("add to the access rules:")
            .context(advice.clone())?;
        let rules = run_weir(fleet, 0, &["access"])? + entry;
        let file = write_file(fleet.trial(), "isolated.toml", &rules)?;
        run_weir(fleet, 0, &["access", "set", &file])?;
        self.outsiders = vec![
            fleet.create_token(0, "other", &limited)?,
            fleet.create_token(0, "prometheus", &["--may", "monitor"])?,
        ];
        let admin = &fleet.node(0).admin;
        let admin = format!("http://{}", admin.trim_start_matches("http://"));
        let metrics = responses(
            &admin,
            Origin::OtherMachine,
            Some(&self.outsiders[1]),
            &knowledge(),
        )?;
        let has_metrics = metrics
            .iter()
            .any(|(_, bytes)| contains(bytes, b"weir_store_blobs"));
        ensure!(has_metrics, "the monitoring token gets no metrics");
        Ok(())
    }

    /// Checks that a member finds the secrets through a node, and that no stranger does.
    fn check(&self, fleet: &Fleet, node: usize, as_other_user: bool) -> Result<()> {
        let node = fleet.node(node);
        let admin = format!("http://{}", node.admin.trim_start_matches("http://"));
        let ports = [&*node.client, &admin];
        let expected = if self.has_blobs {
            &[SECRET_NAME, CONTENT, VALUE][..]
        } else {
            &[SECRET_NAME]
        };
        eventually("a member's tour", STEP_TIMEOUT, || {
            let found = found(ports, Origin::OtherMachine, Some(&self.member))?;
            let has_all = expected
                .iter()
                .all(|text| found.iter().any(|(secret, _)| secret == text));
            ensure!(has_all, "a member finds only {found:#?}");
            Ok(())
        })?;
        check_strangers(ports, &self.outsiders, as_other_user)
    }
}
