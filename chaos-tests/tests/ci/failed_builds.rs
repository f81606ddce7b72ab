//! Failed builds and weak keys, with real BuildStream.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::Fleet,
        support::{documents, ensure_contains, one_node, run_weir, sample, set_rules, weir_fails},
    },
    workloads::{
        buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
        client::BlockingClient,
        load::content::Digest,
    },
};

const TIMEOUT: Duration = Duration::from_secs(600);

const APP: &str = "app.bst";

/// This element fails on a machine with a low limit of open files. Its output depends on `src.bst`.
const APP_ELEMENT: &str = r#"kind: manual
build-depends: [base.bst, src.bst]
variables:
  strip-binaries: ""
config:
  install-commands:
  - if [ $(ulimit -Hn) -lt 1000 ]; then echo "only $(ulimit -Hn) open files"; exit 137; fi
  - sha256sum /src/changed > "%{install-root}/app"
"#;
const FEW_OPEN_FILES: u32 = 900;
const FAILURE_LOG: &str = "only 900 open files";

/// One node, and a project that machines build through it.
struct Site {
    fleet: Fleet,
    bst: BuildStream,
    project: Project,
}

#[test]
fn a_late_failure_does_not_replace_a_success() {
    Trial::run("bst2-late-failure", TIMEOUT, |trial| {
        let site = Site::start(trial)?;
        let project = &site.project;
        let runner = site.machine("runner")?;
        let faulty = site.faulty_machine()?;
        faulty.point_at(&Remotes::none())?;
        site.build_fails(&faulty, "--strict")?;
        runner.build(project, APP)?;
        faulty.point_at(&site.remotes())?;
        faulty.push(project, APP, Deps::None)?;

        site.machine("developer")?
            .build(project, APP)?
            .ensure_counts("Build", 0, 1)?;
        ensure!(
            site.failed_refs()? == 0,
            "the failure replaced the success under a key"
        );
        Ok(())
    });
}

#[test]
fn a_failure_is_cached_with_its_log_and_healed_by_a_retry() {
    Trial::run("bst2-retry", TIMEOUT, |trial| {
        cache_and_heal(trial, "--strict")
    });
}

#[test]
fn a_failure_is_cached_and_healed_in_non_strict_mode() {
    Trial::run("bst2-retry-non-strict", TIMEOUT, |trial| {
        cache_and_heal(trial, "--no-strict")
    });
}

fn cache_and_heal(trial: &Trial, mode: &str) -> Result<()> {
    let site = Site::start(trial)?;
    let project = &site.project;
    let runner = site.machine("runner")?;
    // Even the strictest rule lets a success replace a failure.
    site.fleet
        .set_retention("[[rule]]\nname = 'all'\nkeep = 'forever'\nimmutable = true\n")?;
    site.build_fails(&site.faulty_machine()?, mode)?;
    ensure!(
        site.failed_refs()? == 2,
        "the failure is not under both keys"
    );
    weir_fails(&site.fleet, 0, &["ref", "pin", "--element", APP], "failed")?;

    // This machine could build the element, so the failure and its log come from the cache.
    site.build_fails(&runner, mode)?;
    runner.bst(project, &[mode, "build", "--retry-failed", APP])?;
    ensure!(
        site.failed_refs()? == 0,
        "the retry has not healed both keys"
    );
    if mode == "--no-strict" {
        // With a changed dependency, only the weak key finds the artifact.
        project.change_to(1)?;
    }
    let developer = site.machine("developer")?;
    developer
        .bst(project, &[mode, "build", APP])?
        .ensure_counts("Build", 0, 1)
}

#[test]
fn a_pin_by_element_does_not_pin_the_weak_key() {
    Trial::run("bst2-weak-key", TIMEOUT, |trial| {
        let site = Site::start(trial)?;
        let project = &site.project;
        let runner = site.machine("runner")?;
        runner.build(project, APP)?;
        run_weir(
            &site.fleet,
            0,
            &["ref", "pin", "--element", APP, "--name", "first"],
        )?;
        project.change_to(1)?;
        runner.build(project, APP)?;
        let newest = runner.checkout(project, APP)?;

        project.change_to(2)?;
        let dir = trial.dir().join("checkout");
        let words = [
            "--no-strict",
            "artifact",
            "checkout",
            APP,
            "--directory",
            &dir.to_string_lossy(),
        ];
        site.machine("developer")?.bst(project, &words)?;
        tree::same(&newest, &tree::read(&dir)?)?;
        run_weir(&site.fleet, 0, &["ref", "verify", "--pin", "first"]).map(drop)
    });
}

#[test]
fn only_build_trees_publish_sources_and_the_printed_configuration_has_none() {
    Trial::run("bst2-sources", TIMEOUT, |trial| {
        let site = Site::start(trial)?;
        let secret = sample(7, 200);
        fs::create_dir(site.project.dir.join("files/app"))?;
        fs::write(site.project.dir.join("files/app/main.c"), &secret)?;
        let element = format!("{APP_ELEMENT}sources:\n- kind: local\n  path: files/app\n");
        fs::write(site.project.dir.join("elements").join(APP), element)?;
        set_rules(&site.fleet, "[[rule]]\nwho = 'anyone'\nmay = 'pull'")?;
        let printed = run_weir(&site.fleet, 0, &["client-config", "--push"])?;
        set_rules(&site.fleet, "[[rule]]\nwho = 'anyone'\nmay = 'push'")?;

        let client = BlockingClient::of(site.fleet.node(0))?;
        let check = |parts: Value| {
            let listed = documents(&site.fleet, &["ref", "list", "--with-sources"])?;
            ensure!(
                listed
                    .first()
                    .map_or(&Value::Null, |row| &row["source_parts"])
                    == &parts,
                "{listed:?}"
            );
            ensure!(client.read(Digest::of(&secret)).is_ok() == parts.is_array());
            run_weir(&site.fleet, 0, &["ref", "rm", "--element", APP])
        };
        let good = site.machine("good")?;
        let faulty = site.faulty_machine()?;
        good.build(&site.project, APP)?;
        check(Value::Null)?;
        faulty.paste(&printed)?;
        site.build_fails(&faulty, "--strict")?;
        check(Value::Null)?;

        let all = json!(["sources", "buildtree", "buildroot"]);
        faulty.forget()?;
        faulty.point_at(&site.remotes())?;
        site.build_fails(&faulty, "--strict")?;
        check(all.clone())?;
        good.forget()?;
        good.with_build_trees().build(&site.project, APP)?;
        check(all).map(drop)
    });
}

impl Site {
    fn start(trial: &Trial) -> Result<Site> {
        let bst = BuildStream::install(trial, Release::Two)?;
        let project = Project::for_trial(trial, SourceKind::Local, 2006)?;
        fs::write(project.dir.join("elements").join(APP), APP_ELEMENT)?;
        // The project's usual sources would only slow these tests down.
        fs::remove_dir_all(project.dir.join("files/src/small"))?;
        fs::remove_file(project.dir.join("files/src/large"))?;
        project.change()?;
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        Ok(Site {
            fleet,
            bst,
            project,
        })
    }

    fn remotes(&self) -> Remotes {
        Remotes::artifacts(&self.fleet.node(0).client)
    }

    fn machine(&self, name: &str) -> Result<Machine> {
        Machine::new(self.fleet.trial(), &self.bst, name, &self.remotes())
    }

    fn faulty_machine(&self) -> Result<Machine> {
        Ok(self.machine("faulty")?.with_max_open_files(FEW_OPEN_FILES))
    }

    /// Fails unless the build fails and prints the log of the faulty machine.
    fn build_fails(&self, machine: &Machine, mode: &str) -> Result<()> {
        let built = machine.bst(&self.project, &[mode, "build", APP]);
        ensure!(built.is_err(), "the build succeeded unexpectedly");
        ensure_contains(&machine.last_output()?, FAILURE_LOG)
    }

    fn failed_refs(&self) -> Result<usize> {
        Ok(documents(&self.fleet, &["ref", "list", "--failed"])?.len())
    }
}
