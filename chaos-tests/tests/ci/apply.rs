//! Protects: a configuration from version control can be applied repeatedly. It changes nothing
//! unless all of it is valid and its risks are confirmed, and it never revives a token.

use std::{sync::mpsc, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    faults::http_proxy::Response,
    harness::{
        fleet::{Fleet, Options},
        object_storage::SharedStorage,
        support::{
            ensure_contains, one_node, put_and_get, report, run_weir, weir_fails, write_file,
            write_rules_with_token,
        },
    },
};

/// Timeout that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(600);

const RETENTION: &str = "[[retention.rule]]\nname = 'month'\nkeep = '30d'\n";

fn apply(fleet: &Fleet, document: &str, flags: &[&str]) -> Result<String> {
    let file = write_file(fleet.trial(), "cluster.toml", document)?;
    run_weir(fleet, 0, &[&["apply", &file], flags].concat())
}

fn current(fleet: &Fleet) -> Result<String> {
    run_weir(fleet, 0, &["apply", "--print"])
}

fn ensure_rejected(fleet: &Fleet, document: &str, reason: &str) -> Result<()> {
    let before = current(fleet)?;
    let file = write_file(fleet.trial(), "cluster.toml", document)?;
    weir_fails(fleet, 0, &["apply", &file], reason)?;
    ensure!(current(fleet)? == before, "a part was applied: {document}");
    Ok(())
}

fn ensure_unchanged(fleet: &Fleet, document: &str) -> Result<()> {
    ensure_contains(&apply(fleet, document, &["--json"])?, r#""applied":false"#)
}

#[test]
fn a_document_is_applied_only_if_it_is_valid_and_its_risks_are_confirmed() {
    Trial::run("apply", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        ensure_unchanged(&fleet, &current(&fleet)?)?;
        run_weir(
            &fleet,
            0,
            &["access", "set", &write_rules_with_token(trial, "ci")?],
        )?;
        let access = "# CI pushes.\n[[access.rule]]\nwho = 'token:ci'\nmay = 'push'\n\
                      [[access.rule]]\nwho = 'anyone'\nmay = 'pull'\n";
        let url = &fleet.node(0).client;
        let upstream = format!("[[upstream]]\nname = 'sdk'\nurl = '{url}'\ninstance = 'sdk'\n");
        let whole = format!(
            "{access}{RETENTION}[settings]\nlease = '6h'\n{upstream}no_check = true\nrate = '5 MB'\n"
        );

        trial.step("an invalid part, and a dry run");
        ensure_rejected(&fleet, &whole.replace("'6h'", "'6'"), "settings: lease")?;
        ensure_rejected(&fleet, &whole.replace(":ci", ":cd"), "there is no token")?;
        // The node detects that the upstream is its own cluster.
        ensure_rejected(&fleet, &whole.replace("true", "false"), "upstream sdk: ")?;
        ensure_rejected(&fleet, &format!("{whole}{upstream}"), "two upstreams")?;
        let oversized = format!("{whole}upstream_token_file = '/{}'", "a".repeat(40_000));
        ensure_rejected(&fleet, &oversized, "exceed")?;
        let before = current(&fleet)?;
        ensure_contains(
            &apply(&fleet, &whole, &["--dry-run", "--yes"])?,
            "+ lease = 6h",
        )?;
        ensure!(current(&fleet)? == before);

        trial.step("the document, repeatedly");
        ensure_contains(&apply(&fleet, &whole, &[])?, "access rules: changed")?;
        ensure!(put_and_get(&fleet, "ci")? == [200, 200]);
        let printed = current(&fleet)?;
        ensure!(
            printed.contains("# CI pushes.") && !printed.contains("sha256"),
            "{printed}"
        );
        let respelled = whole.replace("'push'", "'Write'").replace("30d", "30 days");
        for same in [&whole, &printed, RETENTION, &respelled] {
            ensure_unchanged(&fleet, same)?;
        }

        trial.step("changes that need confirmation");
        for (document, risk) in [
            (
                whole.replace("'pull'", "'store'"),
                "anonymous callers may store",
            ),
            (whole.replace("30d", "29d"), "protects less"),
            (whole.replace("6h", "5h"), "shorter lease"),
            (format!("{whole}drop_absent = true"), "removes the copies"),
            (
                format!("{whole}upstream_token_file = '/a'"),
                "cluster's credentials",
            ),
            (
                "settings.downloads.allow = 'https://a.example'".into(),
                "more origins",
            ),
            ("settings.refs.index_only = '*'".into(), "retain no blobs"),
        ] {
            ensure_rejected(&fleet, &document, risk)?;
        }
        apply(&fleet, "upstream = []\n[retention]", &["--yes"])?;
        let printed = current(&fleet)?;
        ensure!(
            !printed.contains("sdk") && !printed.contains("month"),
            "{printed}"
        );
        ensure_contains(&printed, "token:ci")
    });
}

#[test]
fn an_old_document_restores_the_keys_of_an_issuer_only_if_that_is_confirmed() {
    Trial::run("apply-keys", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let keys = |id: &str| {
            let x = id.repeat(42) + "A";
            format!(
                r#"{{"keys": [{{"kty": "OKP", "crv": "Ed25519", "kid": "{id}", "x": "{x}"}}]}}"#
            )
        };
        let document = format!(
            "[[access.jwt]]\nname = 'ci'\nissuer = 'i'\naudience = 'weir'\nkeys = '{}'\n\
             [[access.rule]]\nwho = 'token:ci:*'\nmay = 'push'\n",
            keys("1")
        );
        apply(&fleet, &document, &[])?;
        run_weir(
            &fleet,
            0,
            &[
                "access",
                "keys",
                "ci",
                &write_file(trial, "keys.json", &keys("2"))?,
            ],
        )?;
        ensure_unchanged(&fleet, &current(&fleet)?)?;
        ensure_rejected(&fleet, &document, r#"(removed: ["2"], added: ["1"])"#)?;

        let file = write_file(trial, "old.toml", &document)?;
        let (_, result) = report(&fleet, 0, &["apply", &file, "--yes"])?;
        let part = &result["parts"][0];
        ensure!(
            result["applied"] == true && part["removed"] != part["added"],
            "{result}"
        );
        Ok(())
    });
}

#[test]
fn nothing_is_applied_if_the_bucket_fails_or_a_change_is_concurrent() {
    SharedStorage::run_trial("apply-archive", TIMEOUT, |trial, bucket| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let (proxy, proxied) = bucket.behind_proxy()?;
        let url = bucket.url();
        let endpoint = proxied.endpoint();
        let keys = bucket.credentials_file().display().to_string();
        let document = format!(
            "{RETENTION}[archive]\nurl = '{url}'\nendpoint = '{endpoint}'\ncredentials = '{keys}'\n"
        );
        ensure_rejected(
            &fleet,
            &document.replace(&keys, "/missing.ini"),
            "/missing.ini",
        )?;
        ensure_contains(
            &apply(&fleet, &document, &["--dry-run"])?,
            "archive: would change",
        )?;
        ensure!(bucket.list("")?.is_empty(), "a dry run wrote to the bucket");
        proxy.intercept(|request| {
            (request.method == "PUT").then(|| Response {
                status: 403,
                body: Vec::new(),
            })
        });
        ensure_rejected(&fleet, &document, "No other part was changed")?;

        trial.step("another operator changes a setting while the bucket is checked");
        let (arrive, arrived) = mpsc::channel();
        let (release, released) = mpsc::channel::<()>();
        proxy.intercept(move |_| {
            // Requests pass as soon as the test has dropped its sender.
            let _ = (arrive.send(()), released.recv());
            None
        });
        let file = write_file(trial, "slow.toml", &document)?;
        let slow = fleet.spawn_weir(0, &["apply", &file, "--node", &fleet.node(0).admin])?;
        arrived.recv_timeout(TIMEOUT)?;
        apply(&fleet, "settings.lease = '9h'", &[])?;
        drop(release);
        ensure_contains(&slow.end(TIMEOUT)?.1, "nothing was applied")?;

        trial.step("a working bucket");
        let printed = apply(&fleet, &document, &[])?;
        let (_, status) = report(&fleet, 0, &["archive", "status"])?;
        ensure_contains(&printed, status["fingerprint"].as_str().context("no key")?)?;
        ensure_contains(&printed, "retention rules: changed")?;
        ensure_unchanged(&fleet, &format!("{document}scrub = '1GiB'"))?;
        ensure_unchanged(&fleet, &current(&fleet)?)?;
        ensure_rejected(&fleet, &format!("{document}grace = '1d'"), "shorter grace")
    });
}

#[test]
fn a_rules_file_revives_no_token_even_in_a_restored_cluster() {
    Trial::run("apply-revoked", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let run = |words: &[&str]| run_weir(&fleet, 0, words);
        let file = |token| write_rules_with_token(trial, token);
        ensure_contains(
            &run(&["access", "set", &file("leaver")?, "--dry-run"])?,
            "would change",
        )?;
        ensure_contains(&run(&["access", "set", &file("leaver")?])?, "are changed")?;
        run(&["client-token", "revoke", "leaver"])?;
        run(&["access", "set", &file("leaked")?])?;
        ensure_contains(
            &run(&["access", "set", &file("leaked")?])?,
            "nothing changes",
        )?;
        ensure!(put_and_get(&fleet, "leaked")? == [200, 200]);
        run(&["client-token", "create", "leaked", "--replace"])?;
        apply(
            &fleet,
            "access.rule = [{ who = 'token:*', may = 'push' }]",
            &[],
        )?;

        let backup = trial.dir().join("backup.json").display().to_string();
        run(&["backup", &backup])?;
        let options = Options {
            directory: "restored",
            ..one_node(false)
        };
        let restored = Fleet::restored(trial, options, &["--restore", &backup])?;
        for fleet in [&fleet, &restored] {
            for token in ["leaver", "leaked"] {
                let reason = format!("revoked or replaced: {token}");
                weir_fails(fleet, 0, &["access", "set", &file(token)?], &reason)?;
                ensure!(put_and_get(fleet, token)? == [401, 401]);
            }
        }
        Ok(())
    });
}
