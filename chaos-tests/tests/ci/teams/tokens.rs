//! Protects: only a valid sign-in gives a token, and tokens expire, are revoked and are restored.

use anyhow::{Result, anyhow, ensure};
use serde_json::json;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        oidc_issuer::Issuer,
        stepped_time::{DAY, SteppedTime},
        support::{
            ensure_contains, one_node, put_and_get, report, run_weir, set_rules, weir_fails,
            write_file,
        },
        wait::eventually,
    },
};

use super::{STEP_TIMEOUT, TIMEOUT, Visitor, create_token, sign_in, trusting};

const RULES: &str = "
rule = [
  { who = 'token:*', may = 'admin' },
  { who = 'person:staff:*', claims = { groups = 'os' }, may = 'push' },
  { who = 'anyone', may = 'pull' },
]";

#[test]
fn a_person_signs_in_through_any_node_until_revoked() {
    Trial::run("sign-in", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let provider = Issuer::start_provider(trial)?;
        set_rules(&fleet, &(trusting(&fleet, &provider) + RULES))?;
        let claims = json!({"groups": ["os"], "email": "dev@example.com", "email_verified": true});
        provider.state.lock().claims = claims.clone();
        let valid = |fleet: &Fleet| {
            eventually("a sign-in", STEP_TIMEOUT, || {
                sign_in(fleet, &provider, str::to_owned)?.map_err(|page| anyhow!(page))
            })
        };
        let tokens = [valid(&fleet)?, valid(&fleet)?];

        let page = |outcome: Result<String, String>| outcome.err().unwrap_or_default();
        for (suffix, reason) in [
            ("x", "another attempt"),
            ("&iss=https://other.example", "another issuer"),
            ("&error=access_denied", "reports access_denied"),
        ] {
            ensure_contains(
                &page(sign_in(&fleet, &provider, |text| {
                    format!("{text}{suffix}")
                })?),
                reason,
            )?;
        }
        for (claim, value, reason) in [
            ("nonce", json!("other"), "wrong nonce"),
            ("aud", json!("weir"), "another audience"),
            ("aud", json!(["weir-login", "other"]), "another client"),
            ("iss", json!("https://other.example"), "another issuer"),
            ("exp", json!(1), "has expired"),
            (
                "groups",
                json!(["sales"]),
                "no access rule lets person:staff:1001 sign in",
            ),
            ("email", json!("g".repeat(20_000)), "claims exceed 16 KiB"),
        ] {
            provider.state.lock().claims[claim] = value;
            ensure_contains(&page(sign_in(&fleet, &provider, str::to_owned)?), reason)?;
            provider.state.lock().claims = claims.clone();
        }
        let renewal = Visitor::of(&fleet, 0)?
            .with_token(&tokens[0])
            .get("/ui/callback?code=1")?;
        ensure!(renewal.status() == 403);

        provider.state.lock().is_down = true;
        fleet.kill_all(&[0, 1, 2])?;
        fleet.start_all(&[0, 1, 2])?;
        fleet.wait_settled()?;
        ensure!(put_and_get(&fleet, &tokens[0])? == [200, 200]);
        ensure_contains(
            &page(sign_in(&fleet, &provider, str::to_owned)?),
            "cannot sign in now",
        )?;
        ensure_contains(
            &run_weir(&fleet, 1, &["access", "explain", "person:staff:1001"])?,
            "may push: rule 2",
        )?;
        run_weir(&fleet, 0, &["client-token", "revoke", "dev@example.com"])?;
        for token in &tokens {
            ensure!(put_and_get(&fleet, token)? == [401, 401]);
            fleet.check_logs(token)?;
        }
        Ok(())
    });
}

#[test]
fn a_token_omits_unused_groups_but_a_later_rule_on_groups_still_restricts_it() {
    const DEVELOPER: &str = "https://gitlab.org/claims/groups/developer";
    Trial::run("sign-in-groups", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let provider = Issuer::start_provider(trial)?;
        let document = |first: &str| {
            let last = format!(
                "{{ who = 'person:staff:*', claims = {{ '{DEVELOPER}' = 'acme' }}, may = 'push' }}"
            );
            format!("{}\nrule = [{first}{last}]", trusting(&fleet, &provider))
        };
        let run = |words: &[&str]| run_weir(&fleet, 0, words);
        let token_of = |subject: &str, last_group: &str| {
            let groups =
                (1..400).map(|number| format!("acme/department-{number:03}/product-line/team"));
            provider.state.lock().claims = json!({
                "sub": subject, "email": format!("{subject}@example.com"), "email_verified": false,
                "groups": Vec::from_iter(groups.chain([last_group.into()])), DEVELOPER: ["acme"],
            });
            sign_in(&fleet, &provider, str::to_owned)?.map_err(|page| anyhow!(page))
        };
        set_rules(&fleet, &document(""))?;
        let employee = token_of("employee", "staff")?;
        let temp = token_of("temp", "temps")?;
        ensure!(put_and_get(&fleet, &temp)? == [200, 200]);
        let (_, listed) = report(&fleet, 0, &["client-token", "list"])?;
        ensure!(
            listed[0]["claims"] == json!({DEVELOPER: ["acme"], "sub": ["employee"]}),
            "{listed}"
        );
        let claim = format!("{DEVELOPER}=acme");
        ensure_contains(
            &run(&["access", "explain", "person:staff:7", "--claim", &claim])?,
            "may push",
        )?;

        trial.step("a rule lets a group only pull");
        let rule = "{ who = 'person:staff:*', claims = { groups = 'temps' }, may = 'pull' }, ";
        let file = write_file(trial, "new.toml", &document(rule))?;
        ensure_contains(
            &run(&["access", "set", &file])?,
            "until they sign in again, some people lose push",
        )?;
        for token in [&employee, &temp] {
            eventually("the new rule", STEP_TIMEOUT, || {
                ensure!(put_and_get(&fleet, token)? == [401, 200]);
                Ok(())
            })?;
        }
        let denial = Visitor::of(&fleet, 0)?
            .with_token(&employee)
            .send("PUT /kv/test/key", "value")?;
        ensure_contains(denial.body(), "sign in again")?;
        ensure_contains(
            &run(&["access", "explain", "person:staff:employee"])?,
            "must sign in again",
        )?;
        ensure_contains(
            &run(&["client-token", "list"])?,
            "pull until the next sign-in (rule 1)",
        )?;
        let employee = token_of("employee", "staff")?;
        let temp = token_of("temp", "temps")?;
        ensure!(
            put_and_get(&fleet, &employee)? == [200, 200]
                && put_and_get(&fleet, &temp)? == [403, 200]
        );

        trial.step("an unverified address revokes its tokens");
        run(&["client-token", "revoke", "Temp@example.com"])?;
        eventually("the revocation", STEP_TIMEOUT, || {
            ensure!(put_and_get(&fleet, &temp)? == [401, 401]);
            Ok(())
        })?;
        ensure!(put_and_get(&fleet, &employee)? == [200, 200]);
        Ok(())
    });
}

#[test]
fn concurrently_created_tokens_share_a_rule_and_are_restored() {
    Trial::run("many-tokens", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, Options::plain())?;
        let mut commands = Vec::new();
        for number in 0..24 {
            let may = ["push", "pull"][number % 2];
            let node = &fleet.node(number % 3).admin;
            let line = format!("client-token create t{number} --may {may} --node {node}");
            commands.push(fleet.spawn_weir(0, &Vec::from_iter(line.split(' ')))?);
        }
        let mut tokens = Vec::new();
        for command in commands {
            let (status, printed) = command.end(STEP_TIMEOUT)?;
            ensure!(status.success(), "{printed}");
            tokens.extend(printed.lines().last().map(str::to_owned));
        }
        let rules = run_weir(&fleet, 0, &["access"])?;
        ensure!(rules.matches("[[").count() == 3, "{rules}");
        ensure!(
            put_and_get(&fleet, &tokens[0])? == [200, 200]
                && put_and_get(&fleet, &tokens[1])? == [403, 200]
        );
        weir_fails(
            &fleet,
            0,
            &["client-token", "create", "t0"],
            "already exists",
        )?;

        let backup = trial.dir().join("backup.json").display().to_string();
        run_weir(&fleet, 0, &["backup", &backup])?;
        run_weir(&fleet, 0, &["client-token", "revoke", "t0"])?;
        let later = create_token(&fleet, 0, "t100 --may push")?;
        let (_, restored) = report(&fleet, 0, &["restore", &backup, "--configuration", "--yes"])?;
        ensure!(
            restored["revived_tokens"] == json!(["t0"])
                && restored["revoked_tokens"] == json!(["t100"])
        );
        ensure!(
            put_and_get(&fleet, &tokens[0])? == [200, 200]
                && put_and_get(&fleet, &later)? == [401, 401]
        );
        Ok(())
    });
}

#[test]
fn the_status_warns_before_a_token_in_use_expires() {
    Trial::run("token-expiry", TIMEOUT, |trial| {
        let time = Some(SteppedTime::new(trial)?);
        let fleet = Fleet::on_loopback(
            trial,
            Options {
                time,
                ..one_node(false)
            },
        )?;
        let token = create_token(&fleet, 0, "ci --may admin --expires 30d")?;
        create_token(&fleet, 0, "unused --may push --expires 30d")?;
        ensure!(put_and_get(&fleet, &token)? == [200, 200]);
        eventually("the last use", STEP_TIMEOUT, || {
            let (_, listed) = report(&fleet, 0, &["client-token", "list"])?;
            ensure!(listed[0]["last_used_at"].is_string() && listed[1]["last_used_at"].is_null());
            Ok(())
        })?;
        let status = || run_weir(&fleet, 0, &["status"]);
        ensure!(!status()?.contains("token:"));

        fleet.skip_time(21 * DAY)?;
        eventually("the warning", STEP_TIMEOUT, || {
            ensure_contains(&status()?, "token:ci expires at")
        })?;
        ensure!(!status()?.contains("token:unused"));
        let renewal = [
            "client-token",
            "create",
            "ci",
            "--replace",
            "--expires",
            "never",
            "--token",
            &token,
        ];
        eventually("a leader", STEP_TIMEOUT, || {
            weir_fails(&fleet, 0, &renewal, "cannot extend its own life")
        })?;

        fleet.skip_time(10 * DAY)?;
        ensure!(put_and_get(&fleet, &token)? == [401, 401]);
        eventually("the report", STEP_TIMEOUT, || {
            ensure_contains(&status()?, "token:ci expired at")
        })?;
        let token = create_token(&fleet, 0, "ci --replace")?;
        ensure!(put_and_get(&fleet, &token)? == [200, 200] && !status()?.contains("token:"));
        Ok(())
    });
}
