//! BuildStream 2 over TLS, with certificates from `weir certs`.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::Fleet,
        support::{one_node, tls_remotes},
        wait::until,
    },
    workloads::buildstream::{
        BuildStream, Credentials, Deps, Machine, Project, Release, Remotes, SourceKind,
    },
};

/// Timeout of a trial, which runs `bst` about four times.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn buildstream_pushes_and_pulls_over_tls() {
    Trial::run("tls-bst2", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 2007)?;
        let fleet = Fleet::on_loopback(trial, one_node(true))?;
        fleet.certs(&["client", "ci"])?;
        let [certificate, key] = ["ci.crt", "ci.key"].map(|file| fleet.certificate(file));
        let own = Credentials::Certificate(certificate, key);

        let builder = Machine::new(trial, &bst, "builder", &tls_remotes(&fleet, Some(own)))?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Push", 3, 0)?;
        let built = builder.checkout(&project, "app.bst")?;
        let reader = Machine::new(trial, &bst, "reader", &tls_remotes(&fleet, None))?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&built, &reader.checkout(&project, "app.bst")?)?;

        // Without the CA, BuildStream must reject the node's certificate, and the node logs the
        // cause.
        let remote = Remotes::artifacts(&fleet.node(0).client);
        let stranger = Machine::new(trial, &bst, "stranger", &remote)?;
        ensure!(stranger.pull(&project, "app.bst", Deps::All).is_err());
        wait_for_log(&fleet, "trust this node's certificate")
    });
}

fn wait_for_log(fleet: &Fleet, what: &str) -> Result<()> {
    let log = fleet.node(0).log();
    until(format!("the log to contain {what:?}"), STEP_TIMEOUT, || {
        Ok(fs::read_to_string(&log)?.contains(what).then_some(()))
    })
}
