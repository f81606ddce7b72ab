//! The recipes for GitHub Actions and GitLab in the manual, against a mock issuer.
//!
//! Protects: a job pushes without a stored secret, through a rotation of the issuer's key, an
//! outage and a restart; its token is renewed while it runs; an expired token still pulls.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        oidc_issuer::Issuer,
        process::{self, Process},
        program,
        support::{one_node, put_and_get, run_weir, set_rules},
        wait::until,
    },
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The page of the manual with the rules for a CI service, and the key-value space of its public
/// project.
struct Recipe {
    service: &'static str,
    page: &'static str,
    space: &'static str,
}

const GITHUB: Recipe = Recipe {
    service: "github",
    page: "docs/operations/access.md",
    space: "kv/sdk",
};

const GITLAB: Recipe = Recipe {
    service: "gitlab",
    page: "docs/operations/team.md",
    space: "kv/os",
};

/// Sets the rules of a recipe, with the mock issuer as the source of its keys. The project's space
/// is replaced with the one that `put_and_get` uses.
fn follow_recipe(trial: &Trial, fleet: &Fleet, recipe: &Recipe, subject: &str) -> Result<Issuer> {
    let guide = fs::read_to_string(program::workspace().join(recipe.page))?;
    let mut blocks = guide
        .split("```toml\n")
        .filter_map(|rest| rest.split("```").next());
    let entry = format!("[[jwt]]\nname = \"{}\"", recipe.service);
    let rules = blocks.find(|block| block.contains(&entry));
    let rules = rules.context("the manual has no such recipe")?;
    // Rules for people are omitted, because setting them would contact the real provider.
    let parts = rules.split("\n\n");
    let for_jobs = parts.filter(|part| !part.contains("[login]") && !part.contains("person:"));
    let rules = Vec::from_iter(for_jobs).join("\n\n");
    let entry = "\n[[instance]]\nname = 'kv/test'\ncas = 'isolated'\n";
    let rules = rules.replace(recipe.space, "kv/test") + entry;
    let entry = &rules.parse::<toml::Table>()?["jwt"][0];
    let value = |key: &str| entry[key].as_str().context("the recipe is missing a key");
    let issuer = Issuer::start(trial, value("issuer")?, subject)?;
    set_rules(
        fleet,
        &rules.replace(value("keys_url")?, &issuer.keys_url()),
    )?;
    Ok(issuer)
}

fn job(trial: &Trial, variables: &[(&str, String)], words: &[&str]) -> Result<Command> {
    let mut command = Command::new(program::weir(trial)?);
    command
        .args(words)
        .env_clear()
        .envs(variables.iter().cloned());
    command
        .env("PATH", "/usr/bin:/bin")
        .current_dir(trial.dir());
    Ok(command)
}

#[test]
fn a_gitlab_job_pushes_through_a_key_rotation_an_outage_and_a_restart() {
    Trial::run("rights-gitlab", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
        let main = "project_path:infra/os:ref_type:branch:ref:main";
        let issuer = follow_recipe(trial, &fleet, &GITLAB, main)?;
        issuer.state.lock().claims =
            json!({"project_id": "21", "ref_protected": "true", "pipeline_source": "push"});
        let token = || issuer.state.lock().token("weir");
        ensure!(put_and_get(&fleet, &token()?)? == [200, 200]);

        issuer.state.lock().key = 2;
        let rotated = token()?;
        // The new key works immediately, unless the first request came before the node's first key
        // fetch.
        until("the new key", STEP_TIMEOUT, || {
            Ok((put_and_get(&fleet, &rotated)? == [200, 200]).then_some(()))
        })?;
        issuer.state.lock().is_down = true;
        fleet.stop(0)?;
        fleet.start_all(&[0])?;
        ensure!(put_and_get(&fleet, &rotated)? == [200, 200]);
        until("the outage in the status", STEP_TIMEOUT, || {
            let status = run_weir(&fleet, 0, &["status"])?;
            Ok(status
                .contains("last known keys: cannot fetch")
                .then_some(()))
        })?;
        let (_, metrics) = fleet.get(0, "/metrics")?;
        ensure!(metrics.contains("weir_task_failing{task=\"issuer-keys\"} 1"));

        let mut fork = issuer.state.lock().claims.clone();
        (fork["project_id"], fork["job_project_id"]) = ("99".into(), "21".into());
        ensure!(put_and_get(&fleet, &issuer.job_token(fork)?)? == [403, 200]);

        // Unprotected branches pull, whatever their names.
        issuer.state.lock().claims["ref_protected"] = "false".into();
        for branch in ["fix-größe", "a b", &"long/".repeat(100)] {
            issuer.state.lock().subject = main.replace("main", branch);
            ensure!(put_and_get(&fleet, &token()?)? == [403, 200], "{branch}");
        }
        issuer.state.lock().subject = "größe".into();
        let words = ["whoami", &fleet.node(0).client, "--token", &token()?];
        let printed = fleet.weir(0, &words, STEP_TIMEOUT)?;
        ensure!(
            printed.contains("token:gitlab:gr\\u00f6\\u00dfe"),
            "{printed}"
        );
        issuer.state.lock().subject = main.into();
        issuer.state.lock().lifetimes = vec![-120];
        ensure!(put_and_get(&fleet, &token()?)? == [401, 200]);

        let rules = run_weir(&fleet, 0, &["access"])?;
        let file = trial.dir().join("typo.toml");
        fs::write(&file, rules.replace("/keys", "/kyes"))?;
        let printed = run_weir(&fleet, 0, &["access", "set", &file.to_string_lossy()])?;
        ensure!(
            printed.contains("warning: jwt \"gitlab\": cannot fetch keys from"),
            "{printed}"
        );
        fleet.check_logs(&rotated)
    });
}

#[test]
fn the_token_of_a_github_job_is_renewed_while_the_job_runs() {
    Trial::run("rights-github", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let issuer = follow_recipe(
            trial,
            &fleet,
            &GITHUB,
            "repo:acme@123/os@456:ref:refs/heads/main",
        )?;
        let claims =
            |event| json!({"repository_id": "456", "ref": "refs/heads/main", "event_name": event});
        // A fork's pull request can start such a job, with the ref of its target.
        ensure!(put_and_get(&fleet, &issuer.job_token(claims("pull_request_target"))?)?[0] == 403);
        issuer.state.lock().claims = claims("push");
        let variables = issuer.job_variables();
        let log = trial.dir().join("job.log");
        let get = |variables: &[(&str, String)]| -> Result<Value> {
            let printed = process::run(
                trial,
                "get",
                job(trial, variables, &["get"])?,
                &log,
                STEP_TIMEOUT,
            )?;
            Ok(serde_json::from_str(
                printed.lines().last().unwrap_or_default(),
            )?)
        };
        let response = get(&variables)?;
        let header = response["headers"]["authorization"][0]
            .as_str()
            .context("no header")?;
        ensure!(put_and_get(&fleet, header.trim_start_matches("Bearer "))? == [200, 200]);
        // Neither a pull request from a fork nor a job that has not requested tokens gets one.
        for variables in [&variables[2..], &variables[..2]] {
            let response = get(variables)?;
            ensure!(response["headers"] == json!({}) && response["expires"].is_string());
        }
        let saved = trial.dir().join("saved.token");
        fs::write(&saved, "\u{feff}Bearer secret\r\n")?;
        let response = get(&[("WEIR_TOKEN_FILE", saved.display().to_string())])?;
        ensure!(
            response["headers"]["authorization"][0] == "Bearer secret",
            "{response}"
        );

        // The build ends when the file has a token other than the first.
        issuer.state.lock().lifetimes = vec![3];
        let build = "cp new/token first; while cmp -s first new/token; do sleep 0.1; done; exit 7";
        let words = [
            "client-token",
            "write",
            "new/token",
            "--",
            "sh",
            "-c",
            build,
        ];
        let mut build = Process::spawn(trial, "job", job(trial, &variables, &words)?, &log)?;
        ensure!(
            build.wait(STEP_TIMEOUT)?.code() == Some(7),
            "{}",
            build.tail()
        );
        let renewed = fs::read_to_string(trial.dir().join("new/token"))?;
        ensure!(put_and_get(&fleet, &renewed)? == [200, 200]);

        let log = trial.dir().join("fork.log");
        let mut fork = Process::spawn(trial, "job", job(trial, &variables[2..], &words)?, &log)?;
        ensure!(!fork.wait(STEP_TIMEOUT)?.success() && fork.output().contains("id-token: write"));
        Ok(())
    });
}
