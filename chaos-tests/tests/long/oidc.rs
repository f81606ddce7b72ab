//! BuildStream in GitHub Actions, against a mock issuer.
//!
//! Protects: a build that outlives its token still pushes. The test takes more than a minute,
//! because BuildStream reads the token file at most once a minute.

use std::{fs, os::unix::fs::PermissionsExt, time::Duration};

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        oidc_issuer::Issuer,
        program,
    },
    workloads::buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
};

const TIMEOUT: Duration = Duration::from_secs(600);

#[test]
fn buildstream_pushes_after_its_first_token_has_expired() {
    Trial::run("oidc-bst2", TIMEOUT, |trial| {
        let mut bst = BuildStream::install(trial, Release::Two)?;
        let options = Options {
            nodes: 1,
            tls: true,
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        // A subject can include an environment name, which may contain spaces and non-ASCII
        // letters.
        let issuer = Issuer::start(trial, "ci", "repo:acme/os:environment:Größere Builds")?;
        let rules = trial.dir().join("access.toml");
        let text = format!(
            "jwt = [{{ name = 'github', issuer = 'ci', audience = 'weir', leeway_seconds = 0, keys_url = '{}' }}]\n\
             rule = [{{ who = 'token:github:repo:acme/*', may = 'push' }}, {{ who = 'anyone', may = 'pull' }}]",
            issuer.keys_url()
        );
        fs::write(&rules, text)?;
        let words = [
            "access",
            "set",
            &rules.to_string_lossy(),
            "--node",
            &fleet.node(0).admin,
        ];
        fleet.weir(0, &words, TIMEOUT)?;

        let token = trial.dir().join("token");
        let step = trial.dir().join("step");
        let variables = issuer
            .job_variables()
            .map(|(name, value)| format!("{name}='{value}'"));
        let script = format!(
            "#!/bin/sh\nexec env {} {:?} client-token write {token:?} -- {:?} \"$@\"\n",
            variables.join(" "),
            program::weir(trial)?,
            bst.bst,
        );
        fs::write(&step, script)?;
        fs::set_permissions(&step, fs::Permissions::from_mode(0o755))?;
        bst.bst = step;
        let job = Machine::new(
            trial,
            &bst,
            "job",
            &Remotes::artifacts(&fleet.node(0).client),
        )?;
        job.paste(&format!(
            "artifacts:\n  servers:\n  - url: {}\n    push: true\n    auth:\n      server-cert: {:?}\n      \
             access-token: {token:?}\n      access-token-reload-interval: 1\n",
            fleet.node(0).client,
            fleet.certificate("ca.pem"),
        ))?;

        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 2009)?;
        for element in ["base.bst", "src.bst"] {
            job.build(&project, element)?.ensure_counts("Push", 1, 0)?;
        }
        let app = dir.join("elements/app.bst");
        let quick = fs::read_to_string(&app)?;
        let slow = quick.replacen("-commands:\n", "-commands:\n  - busybox sleep 65\n", 1);
        ensure!(slow != quick);
        fs::write(app, slow)?;
        issuer.state.lock().lifetimes = vec![45, 300];
        job.build(&project, "app.bst")?.ensure_none_failed("Push")?;
        job.forget()?;
        job.pull(&project, "app.bst", Deps::All)
    });
}
