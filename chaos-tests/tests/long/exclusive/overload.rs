//! BuildStream 2 against nodes that a thousand concurrent uploads overload.

use std::time::Duration;

use weir_chaos_tests::{
    Trial,
    checkers::tree,
    faults::nemesis,
    harness::{
        fleet::{Fleet, Options},
        runtime::single_threaded,
    },
    workloads::buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
};

/// Timeout of a trial, which starts a cluster and runs `bst` about ten times.
const TIMEOUT: Duration = Duration::from_secs(600);

/// BuildStream does not retry, so a single rejected call under overload would fail a build.
#[test]
fn overload_does_not_fail_a_build() {
    Trial::run_exclusive("bst2-busy", TIMEOUT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = Project::for_trial(trial, SourceKind::Local, 2007)?;
        let mut options = Options::plain();
        options
            .settings
            .push(format!("api.memory_bytes={}", 16 << 20));
        let fleet = Fleet::on_loopback(trial, options)?;
        let urls = fleet.urls();
        let builder = Machine::new(trial, &bst, "builder", &Remotes::artifacts(&urls[0]))?;
        let reader = Machine::new(trial, &bst, "reader", &Remotes::artifacts(&urls[2]))?;
        let building = std::thread::spawn(move || {
            builder
                .build(&project, "app.bst")?
                .ensure_counts("Push", 3, 0)?;
            reader.pull(&project, "app.bst", Deps::All)?;
            let built = builder.checkout(&project, "app.bst")?;
            tree::same(&built, &reader.checkout(&project, "app.bst")?)
        });
        // The rounds are limited, so that a hanging build cannot fill the disk.
        for seed in (0..12).take_while(|_| !building.is_finished()) {
            trial.step("a thousand uploads at once");
            single_threaded()?.block_on(nemesis::upload_at_once(seed, urls.clone()))?;
        }
        building.join().expect("the build thread panicked")
    });
}
