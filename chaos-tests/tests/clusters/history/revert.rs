//! Protects: a revert undoes exactly what one writer changed since a given time, blocks the
//! reverted artifacts from being pushed again, and can be repeated from any intermediate state.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::support::{ensure_contains, put_and_get, weir_fails},
};

use super::{Site, TIMEOUT, secret, words};

const REVERT: &str = "revert --by token:bad --since 1h --yes";

fn summary(site: &Site, line: &str) -> Result<Value> {
    site.json(line)?.pop().context("no summary")
}

#[test]
fn only_the_current_changes_of_the_writer_are_undone_and_blocked_until_lifted() {
    Trial::run("revert-refs", TIMEOUT, |trial| {
        let site = Site::start(trial)?;
        // Each push is TOKEN:CONTENT.
        let cases = [
            ("urn:created", "bad:x", None),
            ("urn:replaced", "good:a bad:x bad:y", Some("a")),
            ("urn:relayed", "good:a bad:x good:x", Some("a")),
            ("urn:healed", "good:a bad:x good:b", Some("b")),
            ("urn:returned", "good:a bad:x bad:a", Some("a")),
        ];
        for (uri, pushes, _) in cases {
            for (token, content) in pushes.split(' ').filter_map(|part| part.split_once(':')) {
                site.push(token, uri, content)?;
            }
        }
        site.push("good", "urn:same", "a")?;
        site.push("bad", "urn:same", "a")?;
        site.push("good", "urn:removed", "a")?;
        site.run(&format!("ref rm urn:removed --token {}", secret("bad")))?;
        put_and_get(&site.fleet, &secret("bad"))?;
        site.client.put_value("other", "value".into())?;

        let mut plan = summary(&site, "revert --by token:bad --since 1h")?;
        site.expect("urn:created", Some("x"))?;
        let counts = [
            "restored_refs",
            "removed_refs",
            "removed_values",
            "blocked_pushes",
        ];
        ensure!(
            counts.map(|count| plan[count].as_u64()) == [4, 1, 1, 6].map(Some),
            "{plan}"
        );
        plan["applied"] = true.into();
        ensure!(summary(&site, REVERT)? == plan);
        for (uri, _, expected) in cases {
            site.push("good", uri, "x")?;
            site.expect(uri, expected)?;
        }
        site.expect("urn:same", Some("a"))?;
        site.expect("urn:removed", Some("a"))?;
        ensure!(site.json("ac list")?.len() == 1);

        site.run("ref rm urn:replaced")?;
        ensure_contains(&site.run(REVERT)?, "nothing matches")?;
        ensure!(site.json("revert --by token:bad --lift --dry-run")?.len() == 6);
        ensure_contains(
            &site.run("revert --by token:bad --lift")?,
            "6 blocks were lifted",
        )?;
        site.push("good", "urn:created", "x")?;
        site.run(REVERT)?;
        site.expect("urn:created", Some("x"))
    });
}

#[test]
fn pins_return_to_their_state_before_the_leak_also_after_an_interruption() {
    Trial::run("revert-pins", TIMEOUT, |trial| {
        let site = Site::start(trial)?;
        let names = ["older", "shortened", "unpinned", "replaced", "interrupted"];
        for name in names {
            site.push("bad", &format!("urn:{name}"), "a")?;
            site.run_as(
                "bad",
                &format!("ref pin urn:{name} --name {name} --note kept"),
            )?;
        }
        let before = site.json("ref pins")?;
        let since = site.next_second()?;
        site.run_as("bad", "ref pin urn:older --name added")?;
        site.run_as(
            "bad",
            "ref pin urn:shortened --name shortened --until 1h --force",
        )?;
        site.run_as("bad", "ref unpin --name unpinned")?;
        for name in ["replaced", "interrupted"] {
            site.run_as("bad", &format!("ref unpin --name {name}"))?;
            site.push("bad", &format!("urn:{name}"), "x")?;
            site.run_as("bad", &format!("ref pin urn:{name} --name {name}"))?;
        }
        // A revert leaves this state if it stops between two of its commands.
        site.run("ref unpin --name interrupted")?;

        let revert = format!("revert --by token:bad --since {since} --yes");
        site.run(&revert)?;
        let after = site.json("ref pins")?;
        ensure!(after == before, "{after:?}");
        for name in names {
            site.expect(&format!("urn:{name}"), Some("a"))?;
        }
        ensure_contains(&site.run(&revert)?, "nothing matches")?;
        site.run("ref unpin --name *ed")?;
        ensure_contains(&site.run(&revert)?, "nothing matches")
    });
}

#[test]
fn a_ref_that_somebody_else_pinned_is_skipped_and_an_incomplete_one_is_not_restored() {
    Trial::run("revert-skips", TIMEOUT, |trial| {
        let site = Site::start(trial)?;
        for (uri, content) in [("urn:pinned", "a"), ("urn:lost", "purged")] {
            site.push("good", uri, content)?;
            site.push("bad", uri, "x")?;
        }
        site.run("ref pin urn:pinned --name 1.0")?;
        site.run(&format!("blob purge {} --yes", secret("purged")))?;
        weir_fails(
            &site.fleet,
            0,
            &words(REVERT),
            "urn:pinned: it is pinned by somebody else",
        )?;
        site.expect("urn:pinned", Some("x"))?;
        ensure!(site.json("ref list urn:lost")?.is_empty());
        site.run("ref unpin --name 1.0")?;
        site.run(REVERT)?;
        site.expect("urn:pinned", Some("a"))
    });
}

#[test]
fn reverting_one_writer_never_restores_the_reverted_value_of_another() {
    Trial::run("revert-two", TIMEOUT, |trial| {
        let site = Site::start(trial)?;
        for (uri, tokens) in [("urn:a", "good bad worse"), ("urn:b", "good worse bad")] {
            tokens
                .split(' ')
                .try_for_each(|token| site.push(token, uri, token))?;
        }
        site.run(REVERT)?;
        site.run("revert --by token:worse --since 1h --yes")?;
        site.expect("urn:a", Some("good"))?;
        site.expect("urn:b", Some("good"))
    });
}
