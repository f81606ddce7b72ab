//! Protects: "Set up a team" works on the deployment of the guide, with real BuildStream and Bazel.
//! A mock stands in for GitLab.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weir_chaos_tests::{
    Trial,
    harness::oidc_issuer::Issuer,
    workloads::bazel::{self, Version},
};

use crate::{
    EXAMPLE, LIMIT, copy_from_checkout,
    deployment::with_machines,
    first_year::{GUIDE, follow},
    read_page,
};

pub(crate) const PAGE: &str = "docs/operations/team.md";

/// Stands in for the person and the browser during `weir login`.
const DEVELOPER_PROFILE: &str = r#"
weir() {
    [ "$1" = login ] || { command weir "$@"; return; }
    : >login.log
    {
        until link=$(grep -o 'http.*/authorize.*' login.log); do sleep 0.1; done
        curl -fsS "$(curl -fsS "$link")" | sed -n 's/.*id="code">\([^<]*\).*/\1/p'
    } | command weir "$@" 2>login.log
    cat login.log
}
"#;

const BAZELRC: &str = "startup --batch
common --repo_contents_cache=
build --spawn_strategy=local --symlink_prefix=/ --tls_certificate=/etc/ssl/certs/ca-certificates.crt
";

#[test]
fn the_rules_of_a_team_take_at_most_sixty_lines() -> Result<()> {
    let blocks = read_page(PAGE)?
        .blocks
        .into_iter()
        .filter(|it| it.language == "toml");
    let lines: usize = blocks.map(|it| it.text.lines().count()).sum();
    ensure!((1..=60).contains(&lines), "{lines} lines");
    Ok(())
}

#[test]
fn a_team_is_set_up_as_its_page_says() {
    Trial::run("docs-team", LIMIT, |trial| {
        let bazel = bazel::install(trial, Version::Nine)?;
        with_machines(trial, None, None, |runner| {
            let gitlab = Issuer::start_provider(trial)?;
            gitlab.state.lock().lifetimes = vec![3_600];
            gitlab.state.lock().claims =
                json!({"groups": ["acme"], "email": "dev@example.com", "email_verified": true});
            fs::write(
                runner.home("developer")?.join(".profile"),
                DEVELOPER_PROFILE,
            )?;
            for (job, namespace, project, source) in [
                ("main", 7, 21, "push"),
                ("private-main", 7, 22, "push"),
                ("merge-request", 7, 21, "merge_request_event"),
                ("fork", 8, 99, "push"),
            ] {
                let token = gitlab.job_token(json!({
                    "sub": job, "namespace_id": namespace, "project_id": project, "user_id": "1001",
                    "pipeline_source": source, "ref_protected": source == "push", "runner_id": 12,
                }))?;
                let (home, path) = (runner.home(job)?, bazel.display());
                let profile = format!(
                    "export WEIR_TOKEN={token} CI_PROJECT_ID={project} GITLAB_USER_ID=1001 PATH={path}:$PATH"
                );
                let build = format!(
                    "[genrule(name = n, outs = [n + '.txt'], cmd = 'echo %s > $@' % n)
                      for n in ['part%d' % i for i in range(9)] + ['{job}']]"
                );
                for (name, text) in [
                    (".profile", &*profile),
                    ("BUILD", &build),
                    ("MODULE.bazel", ""),
                    (".bazelignore", ".cache"),
                    (".bazelrc", BAZELRC),
                ] {
                    fs::write(home.join(name), text)?;
                }
                copy_from_checkout(EXAMPLE, &home)?;
            }
            let guide = read_page(GUIDE)?
                .blocks
                .into_iter()
                .take_while(|it| it.section != "Grow to three machines");
            for mut block in guide.chain(read_page(PAGE)?.blocks) {
                block.text = block
                    .text
                    .replace("https://gitlab.example.com", gitlab.url())
                    .replace("APPLICATION_ID", "weir-login");
                follow(runner, &block).context(block.section)?;
            }
            Ok(())
        })
    });
}
