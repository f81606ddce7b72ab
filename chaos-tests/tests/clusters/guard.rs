//! Protects: a risky change needs `--yes` by whichever command it comes, a dry run changes nothing,
//! a restore keeps the cluster's tokens, and secrets reach neither other hosts nor other users.

use std::{
    fs,
    io::Write,
    os::unix::fs::PermissionsExt,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        program,
        support::{ensure_contains, one_node, put_and_get, run_weir, weir_fails, write_file},
        wait::eventually,
    },
    workloads::client::BlockingClient,
};

const TIMEOUT: Duration = Duration::from_secs(240);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const UNCONFIRMED: &str = "repeat the command with --yes";

#[test]
fn every_command_asks_before_a_risky_change() {
    Trial::run("guard", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let client = BlockingClient::of(fleet.node(0))?;
        for uri in ["urn:release:1", "urn:release:2"] {
            client.push(uri, client.upload(uri.into())?)?;
        }
        fleet.set_retention("[[rule]]\nname = 'releases'\nkeep = 'forever'")?;
        run_weir(&fleet, 0, &["ref", "pin", "urn:release:2", "--name", "2.0"])?;
        let backup = trial.dir().join("backup.json").display().to_string();
        run_weir(&fleet, 0, &["backup", &backup])?;
        let public = write_file(
            trial,
            "public.toml",
            "[[rule]]\nwho = 'anyone'\nmay = 'pull'",
        )?;
        let month = write_file(
            trial,
            "month.toml",
            "[[rule]]\nname = 'month'\nkeep = '30d'",
        )?;
        let token = write_file(trial, "hq.token", "secret")?;
        let state = || -> Result<_> {
            let commands = [&["apply", "--print"][..], &["ref", "show", "*"]];
            commands
                .map(|command| run_weir(&fleet, 0, command))
                .into_iter()
                .collect::<Result<Vec<_>>>()
        };

        let upstream = ["upstream", "add", "hq", "https://127.0.0.1:1", "--no-check"];
        for words in [
            &["restore", &backup, "--configuration"][..],
            &["ref", "unpin", "--name", "*"],
            &["ref", "rm", "urn:release:*"],
            &["retention", "set", &month],
            &["settings", "set", "replicas=1", "write_quorum=1"],
            &["access", "set", &public],
            &[&upstream[..], &["--upstream-token-file", &token]].concat(),
        ] {
            trial.step(words.join(" "));
            let before = state()?;
            weir_fails(&fleet, 0, words, UNCONFIRMED)?;
            run_weir(&fleet, 0, &[words, &["--dry-run"]].concat())?;
            ensure!(state()? == before, "something has changed");
            run_weir(&fleet, 0, &[words, &["--yes"]].concat())?;
            ensure!(
                words[0] == "restore" || state()? != before,
                "nothing has changed"
            );
        }

        trial.step("names that no client can send");
        let pasted = "[[rule]]\nwho = 'anyone'\ninstance = 'os\u{200b}'\nmay = 'pull'";
        let pasted = write_file(trial, "pasted.toml", pasted)?;
        weir_fails(
            &fleet,
            0,
            &["access", "set", &pasted, "--yes"],
            "invisible character",
        )?;
        let spaced = "[[rule]]\nname = 'r'\nkeep = 'forever'\nelement = 'gcc.bst '";
        let spaced = write_file(trial, "spaced.toml", spaced)?;
        weir_fails(
            &fleet,
            0,
            &["retention", "set", &spaced, "--yes"],
            "trailing space",
        )?;

        trial.step("a printed setting adds to its list");
        for name in ["team-a", "team-b", "team-a"] {
            fleet.set(&format!("refs.index_only+={name}"))?;
        }
        ensure_contains(
            &run_weir(&fleet, 0, &["settings", "--json"])?,
            "\"team-a,team-b\"",
        )
    });
}

#[test]
fn secrets_stay_with_their_cache_and_their_owner() {
    Trial::run("secrets", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let leaked = fleet.create_token(0, "leaked", &["--may", "push"])?;
        let token = fleet.create_token(0, "ci", &["--may", "push"])?;
        let backup = trial.dir().join("backup.json");
        let name = backup.display().to_string();
        run_weir(&fleet, 0, &["backup", &name])?;
        let mode = fs::metadata(&backup)?.permissions().mode();
        ensure!(mode & 0o077 == 0, "the backup has the mode {mode:o}");

        trial.step("a restore does not revive a token");
        run_weir(&fleet, 0, &["client-token", "revoke", "leaked"])?;
        run_weir(&fleet, 0, &["restore", &name])?;
        eventually("the revocation", STEP_TIMEOUT, || {
            ensure!(put_and_get(&fleet, &leaked)? == [401, 401]);
            Ok(())
        })?;

        trial.step("variables belong to the host in WEIR_NODE");
        let weir = program::weir(trial)?;
        let url = &*fleet.node(0).client;
        let file = write_file(trial, "ci.token", &token)?;
        let run = |own: &str, words: &[&str], input: &str| -> Result<String> {
            let mut command = Command::new(&weir);
            command
                .args(words)
                .env("WEIR_NODE", own)
                .env("WEIR_TOKEN_FILE", &file);
            let mut child = command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()?;
            child
                .stdin
                .take()
                .context("no input")?
                .write_all(input.as_bytes())?;
            Ok(String::from_utf8(child.wait_with_output()?.stdout)?)
        };
        let own = "http://localhost:8982";
        let other = "https://cache.example";
        ensure_contains(&run(own, &["whoami", url], "")?, "token:ci")?;
        ensure_contains(&run(other, &["whoami", url], "")?, "anonymous")?;
        ensure_contains(
            &run(other, &["whoami", url, "--token-file", &file], "")?,
            "token:ci",
        )?;
        for (uri, is_given) in [
            ("https://cache.example:8980/service", true),
            ("https://other.example/x@cache.example", false),
            ("http://cache.example/cas", false),
        ] {
            let response = run(other, &["get"], &format!("{{\"uri\": \"{uri}\"}}"))?;
            ensure_contains(&response, "headers")?;
            ensure!(response.contains(&token) == is_given, "{uri}: {response}");
        }

        trial.step("weir doctor fails for a file that only Weir can read");
        run_weir_doctor(&fleet, &file)?;
        let marked = write_file(trial, "marked.token", &format!("\u{feff}{token}\r\n"))?;
        let failure = run_weir_doctor(&fleet, &marked)
            .err()
            .context("it has passed")?;
        ensure_contains(&failure.to_string(), "build tools cannot use")
    });
}

fn run_weir_doctor(fleet: &Fleet, token_file: &str) -> Result<String> {
    let words = ["doctor", &fleet.node(0).client, "--token-file", token_file];
    fleet.weir(0, &words, STEP_TIMEOUT)
}
