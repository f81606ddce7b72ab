//! Access rules for real clients.
//!
//! Protects: everybody pulls and CI pushes, as the manual says, by a token or on a port of its
//! own; who may not push is told so, and still pulls.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use tonic::Code;
use weir_chaos_tests::{
    Trial,
    buildstream::{BuildStream, Credentials, Deps, Machine, Project, Release, SourceKind},
    client::BlockingClient,
    fleet::Fleet,
    ports,
    process::Process,
    program,
    wait::until,
};

use crate::{
    support::sample,
    tls::{one_node, server},
};

/// A bound for a hang: a trial runs `bst` some six times.
const LIMIT: Duration = Duration::from_secs(600);
const STEP_LIMIT: Duration = Duration::from_secs(30);

/// Creates the token `ci`; the file that has it.
fn new_token(fleet: &Fleet) -> Result<PathBuf> {
    let create = ["access", "token", "ci", "--node", &fleet.node(0).admin];
    let token = fleet.node(0).dir.join("token");
    // Below what it tells people.
    let printed = fleet.weir(0, &create, STEP_LIMIT)?;
    let (secret, file) = (
        printed.lines().last().unwrap_or_default(),
        token.to_string_lossy(),
    );
    fleet.weir(
        0,
        &["token", "--token", secret, "--write", &file],
        STEP_LIMIT,
    )?;
    Ok(token)
}

/// Gives the cluster these access rules beside its tokens.
fn set_rules(fleet: &Fleet, rules: &str) -> Result<()> {
    let admin = ["--node", &fleet.node(0).admin];
    let printed = fleet.weir(0, &[&["access"], &admin[..]].concat(), STEP_LIMIT)?;
    let document = printed.find("# revision").map(|start| &printed[start..]);
    let document = document.context("a document has its revision")?;
    let tokens = document.split("[[rule]]").next().unwrap_or_default();
    let file = fleet.node(0).dir.join("access.toml");
    fs::write(&file, format!("{tokens}\n{rules}"))?;
    let file = file.display().to_string();
    let words = [&["access", "set", &file], &admin[..]].concat();
    fleet.weir(0, &words, STEP_LIMIT).map(drop)
}

const EVERYBODY_PULLS: &str = "[[rule]]\nwho = 'token:ci'\nmay = 'push'\n\
                               [[rule]]\nwho = 'anyone'\nmay = 'pull'\n";

#[test]
fn everybody_pulls_and_ci_pushes_with_a_token() {
    Trial::run("rights-bst2", LIMIT, |trial| {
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
        let ci = Machine::new(trial, &bst, "ci", &server(&fleet, own))?;
        ci.build(&project, "app.bst")?.insist("Push", 3, 0)?;
        let guest = Machine::new(trial, &bst, "guest", &server(&fleet, None))?;
        guest.pull(&project, "app.bst", Deps::All)?;

        // A build that may not push fails, with the number of PERMISSION_DENIED.
        project.change()?;
        let Err(refused) = guest.build(&project, "app.bst") else {
            bail!("a guest has pushed");
        };
        let refused = format!("{refused:#}");
        let mut lines = refused.lines();
        let says =
            lines.any(|line| line.contains("Failed to upload blob") && line.ends_with(": 7"));
        ensure!(says, "{refused}");

        // With this rule it goes on, and nothing is kept.
        set_rules(&fleet, &format!("{EVERYBODY_PULLS}denied = 'skip'\n"))?;
        guest.push(&project, "app.bst", Deps::None)?;
        let other = Machine::new(trial, &bst, "other", &server(&fleet, None))?;
        ensure!(!other.try_pull(&project, "app.bst", Deps::None)?);
        fleet.check_logs(&secret)
    });
}

#[test]
fn a_second_port_for_clients_may_allow_more() {
    Trial::run("rights-ports", LIMIT, |trial| {
        let [address] = ports::free()?;
        let mut options = one_node(false);
        let extra = format!("listen.client_extra=[\"{address}\"]");
        options.settings.push(extra);
        let fleet = Fleet::on_loopback(trial, options)?;
        let port = address.port();
        let rules = format!(
            "[[rule]]\nwho = 'anyone'\nport = {port}\nmay = 'push'\n\
             [[rule]]\nwho = 'anyone'\nmay = 'pull'\n"
        );
        set_rules(&fleet, &rules)?;
        let public = BlockingClient::of(fleet.node(0))?;
        let inside = BlockingClient::at(&format!("http://{address}"))?;
        let refusal = public.upload(sample(1, 100)).expect_err("it may pull only");
        ensure!(refusal.code == Code::PermissionDenied, "{refusal}");
        let digest = inside.upload(sample(1, 100))?;
        inside.push("urn:test:inside", digest)?;
        ensure!(public.fetch("urn:test:inside")? == digest);
        Ok(())
    });
}

/// `buildbox-casd` asks `weir` for the token, and uploads with it what a client gives it.
#[test]
fn casd_gets_its_token_from_weir() {
    Trial::run("rights-casd", LIMIT, |trial| {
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
        let begun = until("casd to answer", STEP_LIMIT, || {
            match client.upload(data.clone()) {
                Err(refusal) if refusal.code == Code::Unavailable => Ok(None),
                answer => Ok(Some(answer)),
            }
        });
        begun??;
        let status = fleet.status(0)?;
        ensure!(status["nodes"][0]["blobs"] == 1, "{status}");
        Ok(())
    });
}
