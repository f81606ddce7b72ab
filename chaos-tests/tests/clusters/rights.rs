//! Access rules for real clients.
//!
//! Protects: everybody pulls and CI pushes, as the manual says, by a token or on a port of its
//! own; who may not push is told so, and still pulls.

mod issuer;
mod oidc;

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    path::PathBuf,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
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

/// Runs a command against the admin port of the first node.
fn weir(fleet: &Fleet, words: &[&str]) -> Result<String> {
    fleet.weir(
        0,
        &[words, &["--node", &fleet.node(0).admin]].concat(),
        STEP_LIMIT,
    )
}

/// The HTTP statuses of writing and then reading one value with a token.
fn put_and_get(fleet: &Fleet, token: &str) -> Result<[u16; 2]> {
    let status = |method: &str| -> Result<u16> {
        let mut stream = TcpStream::connect(fleet.node(0).client.trim_start_matches("http://"))?;
        stream.set_read_timeout(Some(STEP_LIMIT))?;
        let body = if method == "PUT" { "value" } else { "" };
        let request = format!(
            "{method} /kv/test/key HTTP/1.1\r\nhost: weir\r\nauthorization: Bearer {token}\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes())?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        match line.split(' ').nth(1).context("no status")?.parse()? {
            200..300 => Ok(200),
            other => Ok(other),
        }
    };
    Ok([status("PUT")?, status("GET")?])
}

#[test]
fn client_tokens_are_created_listed_rotated_and_revoked_by_commands() {
    Trial::run("rights-tokens", LIMIT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let run = |line: &str| weir(&fleet, &Vec::from_iter(line.split(' ')));
        let json = |line: &str| {
            anyhow::Ok(serde_json::from_str::<Value>(&run(&format!(
                "{line} --json"
            ))?)?)
        };
        let create = |options: &str| {
            let created = json(&format!("access token create {options}"))?;
            anyhow::Ok(created["token"].as_str().context("no token")?.to_owned())
        };
        let refused = |line: &str, why: &str| match run(line) {
            Err(error) if error.to_string().contains(why) => Ok(()),
            other => bail!("{line}: {other:?}"),
        };
        refused("access token create ci --may push", "--others pull")?;
        let first = create("ci --may push --others pull")?;
        ensure!(put_and_get(&fleet, &first)? == [200, 200]);
        let laptops = create("laptops --may store")?;
        ensure!(put_and_get(&fleet, &laptops)? == [403, 200]);
        let listed = json("access token list")?;
        ensure!(
            listed[1]["name"] == "laptops" && listed[1]["rules"][0]["may"] == "store",
            "{listed}"
        );
        ensure!(json("access explain token:ci")?["may"] == "push");

        let second = create("ci --replace")?;
        ensure!(put_and_get(&fleet, &first)? == [401, 401]);
        refused("token revoke ci", "weir access token revoke")?;
        ensure!(put_and_get(&fleet, &second)? == [200, 200]);
        run("access token revoke ci")?;
        ensure!(put_and_get(&fleet, &second)? == [401, 401]);
        ensure!(put_and_get(&fleet, &laptops)? == [403, 200]);
        Ok(())
    });
}

#[test]
fn a_stale_copy_of_the_rules_is_refused_however_it_was_edited() {
    Trial::run("rights-revision", LIMIT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let file = trial.dir().join("rules.toml");
        let set = |command: &str, text: &str| {
            fs::write(&file, text)?;
            weir(&fleet, &[command, "set", &file.to_string_lossy()])
        };
        let pulls = "[[rule]]\nwho = 'anyone'\nmay = 'pull'\n";
        for (command, rules) in [("access", pulls), ("retention", "# no rules\n")] {
            set(command, rules)?;
            let copy = weir(&fleet, &[command])?;
            let edited = format!("# mine\n{copy}");
            set(command, &edited)?;
            ensure!(set(command, &edited)?.contains("nothing changes"));
            for before in ["\u{feff}", "\n", "# ours\n", rules] {
                let error = set(command, &format!("{before}{copy}")).expect_err("it is stale");
                ensure!(
                    error.to_string().contains("has the line `# revision "),
                    "{error}"
                );
            }
        }
        weir(&fleet, &["access", "token", "colleague"])?;
        let said = set("access", &pulls.repeat(2))?;
        ensure!(said.contains("does not have them: colleague"), "{said}");
        ensure!(said.contains("rule 2 never applies"), "{said}");
        Ok(())
    });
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
