//! The history of changes, and reverts.
//!
//! Protects: the history records the caller of every change, and no secrets; replaced values can be
//! downloaded.

mod revert;

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        runtime::single_threaded,
        support::{documents, ensure_contains, one_node, run_weir, weir_fails, write_file},
        wait::until,
    },
    workloads::{
        client::BlockingClient,
        load::{connection::channel, content::Digest},
        requests,
    },
};
use weir_proto::asset::push_client::PushClient;

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// One node on which everyone may push, with the tokens `bad`, `worse` and `good`.
struct Site {
    fleet: Fleet,
    client: BlockingClient,
}

fn secret(name: &str) -> String {
    Digest::of(name.as_bytes()).hex()
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

impl Site {
    fn start(trial: &Trial) -> Result<Self> {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let tokens = ["bad", "worse", "good"].map(|name| {
            let hash = secret(&secret(name));
            format!("[[token]]\nname = '{name}'\nsha256 = '{hash}'\n")
        });
        let rules = tokens.concat() + "[[rule]]\nwho = 'anyone'\nmay = 'push'\n";
        run_weir(
            &fleet,
            0,
            &["access", "set", &write_file(trial, "rules", &rules)?],
        )?;
        let client = BlockingClient::of(fleet.node(0))?;
        Ok(Self { fleet, client })
    }

    fn push(&self, token: &str, uri: &str, content: &'static str) -> Result<()> {
        let blob = self.client.upload(content.into())?;
        let mut request = tonic::Request::new(requests::push(&[uri], blob));
        let header = format!("Bearer {}", secret(token)).parse()?;
        request.metadata_mut().insert("authorization", header);
        single_threaded()?.block_on(async {
            let channel = channel(&self.fleet.node(0).client, STEP_TIMEOUT)?;
            PushClient::new(channel).push_blob(request).await?;
            Ok(())
        })
    }

    /// Fails unless a ref has this content, or is absent for `None`.
    fn expect(&self, uri: &str, content: Option<&str>) -> Result<()> {
        let found = match self.client.fetch(uri) {
            Err(error) if error.is_absence() => None,
            digest => Some(self.client.read(digest?)?),
        };
        ensure!(
            found.as_deref() == content.map(str::as_bytes),
            "{uri} is {found:?}, not {content:?}"
        );
        Ok(())
    }

    fn run(&self, line: &str) -> Result<String> {
        run_weir(&self.fleet, 0, &words(line))
    }

    /// Runs a command on the client port.
    fn run_as(&self, token: &str, line: &str) -> Result<String> {
        let line = format!(
            "{line} --node {} --token {}",
            self.fleet.node(0).client,
            secret(token)
        );
        self.fleet.weir(0, &words(&line), STEP_TIMEOUT)
    }

    fn json(&self, line: &str) -> Result<Vec<Value>> {
        documents(&self.fleet, &words(line))
    }

    /// Waits until the cluster's clock is past all changes so far, and returns that time.
    fn next_second(&self) -> Result<String> {
        let now = || {
            self.run("join-token create")?;
            let newest = self.json("history")?.pop().context("no entry")?;
            anyhow::Ok(newest["at"].as_str().context("no time")?.to_owned())
        };
        let before = now()?;
        until("the next second", STEP_TIMEOUT, || {
            Ok(Some(now()?).filter(|after| *after > before))
        })
    }
}

#[test]
fn changes_by_handlers_streams_and_spawned_tasks_record_their_caller_and_no_secret() {
    Trial::run("history-authors", TIMEOUT, |trial| {
        let site = Site::start(trial)?;
        site.push("good", "urn:a", "one")?;
        site.push("good", "urn:b", "one")?;
        site.run_as("bad", "ref pin urn:a --name 1.0")?;
        let purged = secret("a password");
        for line in [
            "client-token revoke worse",
            "ref rm urn:b",
            &format!("blob purge {purged} --yes"),
        ] {
            site.run(&format!("{line} --token {}", secret("bad")))?;
        }
        let entries = site.json("history --by token:bad")?;
        let events = Vec::from_iter(
            entries
                .iter()
                .filter_map(|value| value["subject"].as_str().or(value["event"].as_str())),
        );
        ensure!(
            events == ["pinned", "access rules", "removed", "purges of blobs"],
            "{events:?}"
        );
        ensure!(entries.iter().all(|value| value["address"].is_string()));
        ensure!(
            entries[1]["old"] == r#"token 2 = { name = "worse", sha256 = "(hidden)" }"#,
            "{}",
            entries[1]
        );
        let all = site.run("history")?;
        ensure!(
            !all.contains(&secret(&secret("bad"))) && !all.contains(&purged),
            "{all}"
        );
        ensure_contains(&site.run("history --by bad")?, "--by token:bad")
    });
}

#[test]
fn a_replaced_value_is_downloaded_by_the_id_of_its_entry() {
    Trial::run("history-get", TIMEOUT, |trial| {
        let site = Site::start(trial)?;
        for content in ["one", "two", "three"] {
            site.push("good", "urn:a", content)?;
        }
        let entries = site.json("history urn:a")?;
        let file = trial.dir().join("old");
        ensure!(entries.len() == 2, "{entries:?}");
        for (entry, content) in entries.iter().zip(["one", "two"]) {
            let get = format!("ref get @{} --output {}", entry["id"], file.display());
            site.run_as("good", &get)?;
            ensure!(fs::read_to_string(&file)? == content);
            weir_fails(
                &site.fleet,
                0,
                &words(&format!("{get} --instance other")),
                "has no entry",
            )?;
        }
        Ok(())
    });
}

#[test]
fn commands_select_identities_as_access_rules_do_and_say_if_nothing_matches() {
    Trial::run("history-identities", TIMEOUT, |trial| {
        let site = Site::start(trial)?;
        site.push("good", "urn:a", "one")?;
        site.run_as("good", "ref pin urn:a --name 1.0")?;
        site.client.put_value("key", "value".into())?;
        ensure!(site.json("ref list --by anyone")?.len() == 1);
        ensure!(site.json("ac list --by anyone")?.len() == 1);
        site.run("ref unpin --name 1.0 --owner anyone")?;
        ensure_contains(
            &site.run("ac purge --by token:typo --yes")?,
            "no result or value matched",
        )?;
        ensure_contains(
            &site.run("revert --by token:typo --since 1h --yes")?,
            "nothing matches",
        )?;
        ensure_contains(
            &site.run("revert --by token:typo --lift")?,
            "no block matches",
        )
    });
}
