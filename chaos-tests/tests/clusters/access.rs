//! Access rules and client tokens.
//!
//! Protects: tokens are created, rotated and revoked; a stale copy of the rules is rejected; a
//! second client port may allow more.

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use serde_json::Value;
use tonic::Code;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        ports,
        support::{one_node, put_and_get, run_weir, sample, set_rules},
    },
    workloads::client::BlockingClient,
};

/// Only a test that hangs reaches this timeout.
const TIMEOUT: Duration = Duration::from_secs(600);

#[test]
fn client_tokens_are_created_listed_rotated_and_revoked_by_commands() {
    Trial::run("rights-tokens", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let run = |line: &str| run_weir(&fleet, 0, &Vec::from_iter(line.split(' ')));
        let json = |line: &str| {
            anyhow::Ok(serde_json::from_str::<Value>(&run(&format!(
                "{line} --json"
            ))?)?)
        };
        let create = |options: &str| {
            let created = json(&format!("client-token create {options}"))?;
            anyhow::Ok(created["token"].as_str().context("no token")?.to_owned())
        };
        let first = create("ci --may push")?;
        ensure!(put_and_get(&fleet, &first)? == [200, 200]);
        let laptops = create("laptops --may store")?;
        ensure!(put_and_get(&fleet, &laptops)? == [403, 200]);
        let listed = json("client-token list")?;
        ensure!(
            listed[1]["name"] == "laptops" && listed[1]["rules"][0]["may"] == "store",
            "{listed}"
        );
        ensure!(json("access explain token:ci")?["may"] == "push");

        let second = create("ci --replace")?;
        ensure!(put_and_get(&fleet, &first)? == [401, 401]);
        ensure!(put_and_get(&fleet, &second)? == [200, 200]);
        run("client-token revoke ci")?;
        ensure!(put_and_get(&fleet, &second)? == [401, 401]);
        ensure!(put_and_get(&fleet, &laptops)? == [403, 200]);
        Ok(())
    });
}

#[test]
fn a_stale_copy_of_the_rules_is_rejected_however_it_was_edited() {
    Trial::run("rights-revision", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let file = trial.dir().join("rules.toml");
        let set = |command: &str, text: &str| {
            fs::write(&file, text)?;
            run_weir(&fleet, 0, &[command, "set", &file.to_string_lossy()])
        };
        let pulls = "[[rule]]\nwho = 'anyone'\nmay = 'pull'\n";
        for (command, rules) in [("access", pulls), ("retention", "# no rules\n")] {
            set(command, rules)?;
            let copy = run_weir(&fleet, 0, &[command])?;
            let edited = format!("# mine\n{copy}");
            set(command, &edited)?;
            ensure!(set(command, &edited)?.contains("nothing changes"));
            for before in ["\u{feff}", "\n", "# ours\n", rules] {
                let error =
                    set(command, &format!("{before}{copy}")).expect_err("the copy is stale");
                ensure!(
                    error.to_string().contains("has the line `# revision "),
                    "{error}"
                );
            }
        }
        run_weir(&fleet, 0, &["client-token", "create", "colleague"])?;
        set(
            "access",
            &format!("[[token]]\nname = 'own'\nsha256 = '{:064}'", 1),
        )?;
        let output = set("access", &pulls.repeat(2))?;
        ensure!(output.contains("does not have them: own"), "{output}");
        ensure!(
            output.contains("until you revoke them: colleague"),
            "{output}"
        );
        ensure!(output.contains("rule 2 never applies"), "{output}");
        Ok(())
    });
}

#[test]
fn a_second_port_for_clients_may_allow_more() {
    Trial::run("rights-ports", TIMEOUT, |trial| {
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
        let error = public
            .upload(sample(1, 100))
            .expect_err("this port allows only pulls");
        ensure!(error.code == Code::PermissionDenied, "{error}");
        let digest = inside.upload(sample(1, 100))?;
        inside.push("urn:test:inside", digest)?;
        ensure!(public.fetch("urn:test:inside")? == digest);
        Ok(())
    });
}
