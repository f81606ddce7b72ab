//! `weir cluster-ca rotate` and `weir cluster-ca switch` under load.
//!
//! Protects: no request fails while the cluster CA is replaced, and clients can move to the new CA
//! on their own schedule.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        support::{run_weir, sample, weir_fails},
    },
    workloads::{
        buildstream::{
            Auth, BuildStream, Deps, Machine, Project, Release, Remote, Remotes, SourceKind,
        },
        client::BlockingClient,
    },
};

const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const ROTATE: [&str; 2] = ["cluster-ca", "rotate"];

/// Runs `action` while a client uploads, pushes and reads through a node, without retries.
fn under_load<T>(url: &str, action: impl FnOnce() -> Result<T>) -> Result<T> {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let load = scope.spawn(|| {
            let client = BlockingClient::at(url)?;
            for seed in (0..).take_while(|_| !is_done.load(Relaxed)) {
                let digest = client.upload(sample(seed, 200_000))?;
                client.push(&format!("urn:load:{seed}"), digest)?;
                client.read_all(&[digest])?;
            }
            anyhow::Ok(())
        });
        let result = action();
        is_done.store(true, Relaxed);
        load.join().expect("the load does not panic")?;
        result
    })
}

#[test]
fn builds_continue_through_rotations_and_clients_move_to_the_new_ca() {
    Trial::run_exclusive("ca-clients", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 2021)?;
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let config = fs::read_to_string(fleet.node(0).config())?;
        let config = config.replace("[tls]\n", "[tls]\nnames = ['localhost']\n");
        fs::write(fleet.node(0).config(), config)?;
        let restart = |fleet: &mut Fleet| {
            fleet.stop(0)?;
            fleet.start_node(0)?;
            fleet.wait_members()
        };
        restart(&mut fleet)?;
        let url = fleet.node(0).client.replace("http://", "https://");
        let print_ca = |fleet: &Fleet, name: &str| {
            let file = trial.dir().join(name);
            fs::write(&file, run_weir(fleet, 0, &["client-config", "--print-ca"])?)?;
            anyhow::Ok(file.display().to_string())
        };
        let machine = |name: &str, ca: &str| {
            let auth = Some(Auth {
                server_ca: ca.into(),
                own: None,
            });
            let remote = Remote::all(&url);
            let artifacts = vec![Remote { auth, ..remote }];
            let sources = Vec::new();
            Machine::new(trial, &bst, name, &Remotes { artifacts, sources })
        };
        let old = print_ca(&fleet, "old.pem")?;
        let builder = machine("builder", &old)?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Push", 3, 0)?;
        let released = builder.checkout(&project, "app.bst")?;
        let keys = trial.dir().join("keys").display().to_string();
        fs::write(&keys, builder.keys(&project, "app.bst")?.join("\n"))?;
        run_weir(&fleet, 1, &["ref", "pin", "--keys", &keys])?;
        let pull = |name: &str, ca: &str| {
            let reader = machine(name, ca)?;
            reader.pull(&project, "app.bst", Deps::All)?;
            tree::same(&released, &reader.checkout(&project, "app.bst")?)
        };

        trial.step("two rotations");
        for node in [1, 0] {
            let output = under_load(&fleet.node(2).client, || run_weir(&fleet, node, &ROTATE))?;
            ensure!(output.contains("weir cluster-ca switch"), "{output}");
            ensure!(!output.contains("Closing connections"), "{output}");
        }
        restart(&mut fleet)?;
        pull("unchanged", &old)?;
        ensure!(run_weir(&fleet, 1, &["status"])?.contains("a former cluster CA"));

        trial.step("clients move");
        weir_fails(
            &fleet,
            1,
            &["cluster-ca", "switch", &old],
            "does not contain the current",
        )?;
        let both = print_ca(&fleet, "both.pem")?;
        let whoami = |ca| ["whoami", &url, "--ca", ca];
        fleet.weir(0, &whoami(&both), STEP_TIMEOUT)?;
        run_weir(&fleet, 1, &["cluster-ca", "switch", &both])?;
        fleet.weir_rejected(0, &whoami(&old), "not trusted", STEP_TIMEOUT)?;
        pull("moved", &both)?;
        let new = print_ca(&fleet, "new.pem")?;
        fleet.weir(0, &whoami(&new), STEP_TIMEOUT)?;
        ensure!(fs::read_to_string(&new)?.matches("BEGIN").count() == 1);
        ensure!(!run_weir(&fleet, 1, &["status"])?.contains("cluster CA"));
        fleet.check_logs("# clients")
    });
}
