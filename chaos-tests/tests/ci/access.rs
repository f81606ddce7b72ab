//! Access rules for BuildStream 2 and `buildbox-casd`, and on a node that joins.
//!
//! Protects: everybody pulls and CI pushes with a token, as the manual describes. A client that may
//! not push gets an error, and can still pull.

use std::{
    fs,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use tonic::Code;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        ports,
        process::Process,
        program,
        support::{one_node, sample, set_rules, tls_remotes},
        wait::until,
    },
    workloads::{
        buildstream::{BuildStream, Credentials, Deps, Machine, Project, Release, SourceKind},
        client::BlockingClient,
    },
};

/// Timeout that only a hang reaches. A trial runs `bst` about six times.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the token `ci`, and returns the file that contains it.
fn new_token(fleet: &Fleet) -> Result<PathBuf> {
    let create = [
        "client-token",
        "create",
        "ci",
        "--node",
        &fleet.node(0).admin,
    ];
    let token = fleet.node(0).dir.join("token");
    // The secret is on the last line, below the instructions.
    let printed = fleet.weir(0, &create, STEP_TIMEOUT)?;
    let secret = printed.lines().last().unwrap_or_default();
    let file = token.to_string_lossy();
    fleet.weir(
        0,
        &["client-token", "write", &file, "--token", secret],
        STEP_TIMEOUT,
    )?;
    Ok(token)
}

const EVERYBODY_PULLS: &str = "[[rule]]\nwho = 'token:ci'\nmay = 'push'\n\
                               [[rule]]\nwho = 'anyone'\nmay = 'pull'\n";

/// A joining node replays the log, whose first entries admit the local operator.
#[test]
fn a_joining_node_applies_no_earlier_rules() {
    Trial::run("rights-join", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
        let first = BlockingClient::of(fleet.node(0))?;
        let blob = first.upload(sample(1, 1_000))?;
        for number in 0..500 {
            first.push(&format!("urn:earlier:{number}"), blob)?;
        }
        let mut words = vec!["client-token", "create", "ci", "--may", "push"];
        words.extend(["--node", &fleet.node(0).admin]);
        fleet.weir(0, &words, STEP_TIMEOUT)?;

        let new = fleet.make()?;
        fleet.join(new)?;
        fleet.start_node(new)?;
        // The loop does not sleep, so that a request arrives before the node has the log.
        let deadline = Instant::now() + STEP_TIMEOUT;
        let url = &fleet.node(new).client;
        loop {
            match BlockingClient::at(url)?.download(blob) {
                Ok(_) => bail!("a client without a token has read a blob"),
                Err(error) if error.code == Code::Unauthenticated => return Ok(()),
                Err(error) => {
                    let may_retry = error.code == Code::Unavailable && Instant::now() < deadline;
                    ensure!(may_retry, "{error}");
                }
            }
        }
    });
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn everybody_pulls_and_ci_pushes_with_a_token() {
        Trial::run("rights-bst2", TIMEOUT, |trial| {
            let bst = BuildStream::install(trial, Release::Two)?;
            let dir = trial.dir().join("project");
            let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 2008)?;
            let mut options = one_node(true);
            options.settings.push("log.filter=debug".into());
            let fleet = Fleet::on_loopback(trial, options)?;
            let token = new_token(&fleet)?;
            set_rules(&fleet, EVERYBODY_PULLS)?;
            let secret = fs::read_to_string(&token)?;

            let own = Some(Credentials::Token(token));
            let ci = Machine::new(trial, &bst, "ci", &tls_remotes(&fleet, own))?;
            ci.build(&project, "app.bst")?.ensure_counts("Push", 3, 0)?;
            let guest = Machine::new(trial, &bst, "guest", &tls_remotes(&fleet, None))?;
            guest.pull(&project, "app.bst", Deps::All)?;

            // A build that may not push fails with code 7, PERMISSION_DENIED.
            project.change()?;
            let Err(error) = guest.build(&project, "app.bst") else {
                bail!("a guest was allowed to push");
            };
            let error = format!("{error:#}");
            let mut lines = error.lines();
            let ensure_contains =
                lines.any(|line| line.contains("Failed to upload blob") && line.ends_with(": 7"));
            ensure!(ensure_contains, "{error}");

            // With this rule the push succeeds, but the cluster stores nothing.
            set_rules(&fleet, &format!("{EVERYBODY_PULLS}denied = 'skip'\n"))?;
            guest.push(&project, "app.bst", Deps::None)?;
            let other = Machine::new(trial, &bst, "other", &tls_remotes(&fleet, None))?;
            ensure!(!other.try_pull(&project, "app.bst", Deps::None)?);
            fleet.check_logs(&secret)
        });
    }

    /// `buildbox-casd` gets the token from `weir`, and uses it to forward the uploads of a client.
    #[test]
    #[ignore = "long"]
    fn casd_gets_its_token_from_weir() {
        Trial::run("rights-casd", TIMEOUT, |trial| {
            let bst = BuildStream::install(trial, Release::Two)?;
            let fleet = Fleet::on_loopback(trial, one_node(true))?;
            let token = new_token(&fleet)?;
            set_rules(&fleet, EVERYBODY_PULLS)?;

            let [address] = ports::free()?;
            let helper = program::weir(trial)?;
            let mut casd = Command::new(bst.casd()?);
            casd.arg(format!("--credential-helper={}", helper.display()))
                .arg(format!("--cas-remote={}", fleet.node(0).client))
                .arg("--cas-server-cert")
                .arg(fleet.certificate("ca.pem"))
                .arg(format!("--bind={address}"))
                .arg(trial.dir().join("casd"))
                .env("WEIR_TOKEN_FILE", token);
            let log = trial.dir().join("casd.log");
            let _casd = Process::spawn(trial, "casd", casd, &log)?;
            let client = BlockingClient::at(&format!("http://{address}"))?;
            let data = sample(1, 1_000);
            let uploaded = until("casd to respond", STEP_TIMEOUT, || {
                match client.upload(data.clone()) {
                    Err(rejection) if rejection.code == Code::Unavailable => Ok(None),
                    response => Ok(Some(response)),
                }
            });
            uploaded??;
            let status = fleet.status(0)?;
            ensure!(status["nodes"][0]["blobs"] == 1, "{status}");
            Ok(())
        });
    }
}
