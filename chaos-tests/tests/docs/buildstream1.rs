//! Protects: by following their page with real clients, users of `bst-artifact-server` can migrate
//! to the cache of the deployment guide, which is private and uses tokens.

/// This page runs only here, because it needs both the guide's deployment and BuildStream 1.
pub(crate) const PAGE: &str = "docs/buildstream-1.md";

mod long {
    use std::fs;

    use anyhow::{Context, Result};
    use weir_chaos_tests::{
        Trial,
        harness::support::ensure_contains,
        workloads::buildstream::{
            ArtifactServer, BuildStream, Machine, Project, Release, Remotes, SourceKind,
        },
    };

    use super::PAGE;
    use crate::{
        TIMEOUT,
        deployment::{Deployment, WORKSTATION, with_machines},
        first_year::{GUIDE, follow},
        read_page,
        runner::Runner,
    };

    #[test]
    #[ignore = "long"]
    fn buildstream_1_moves_to_the_cache_of_the_guide() {
        Trial::run("docs-bst1", TIMEOUT, |trial| {
            let old = BuildStream::install(trial, Release::OneFour)?;
            let new = BuildStream::install(trial, Release::One)?;
            with_machines(trial, None, None, |runner| move_in(runner, [&old, &new]))
        });
    }

    fn move_in(runner: &Runner<Deployment>, [old, new]: [&BuildStream; 2]) -> Result<()> {
        let trial = &runner.trial;
        let home = runner.home(WORKSTATION)?;
        trial.step("project of seed 1003");
        let dir = home.join("project");
        let project = Project::write(trial, &dir, Release::One, SourceKind::Local, 1003)?;
        let server = ArtifactServer::start(trial, new, &home.join("artifacts"))?;
        let builder = Machine::new(trial, new, "builder", &Remotes::artifacts(&server.url))?;
        builder
            .build(&project, "app.bst")?
            .ensure_counts("Push", 3, 0)?;

        let guide = read_page(GUIDE)?.blocks;
        let one_machine = guide
            .iter()
            .take_while(|block| block.section != "Keep what matters");
        let page = read_page(PAGE)?.blocks;
        for block in one_machine.chain(&page) {
            follow(runner, block)?;
        }
        let config = page.iter().find(|block| block.language == "yaml");
        let config = &config.context("the page has no configuration")?.text;
        let config = config.replace("/home/ci", &home.to_string_lossy());
        fs::write(home.join("bst1.conf"), config)?;

        // Python's gRPC has its own list of public CAs, and only the system's list has the test CA.
        let trust = "export GRPC_DEFAULT_SSL_ROOTS_FILE_PATH=/etc/ssl/certs/ca-certificates.crt";
        runner.run(WORKSTATION, &format!("echo {trust} >> .profile"))?;

        // Each command has an empty local cache.
        let bst = |bst: &BuildStream, words: &str, queue: &str| -> Result<()> {
            let script = format!(
                "XDG_CACHE_HOME=$(mktemp -d) {} --no-colors -c bst1.conf -C project {words}",
                bst.bst.display()
            );
            let output = runner.run(WORKSTATION, &script)?;
            ensure_contains(&Vec::from_iter(output.split_whitespace()).join(" "), queue)
        };
        for (variant, (pusher, puller)) in (1..).zip([(old, new), (new, old)]) {
            bst(pusher, "pull --deps all app.bst", "Pull Queue: processed 3")?;
            project.change_to(variant)?;
            bst(pusher, "build app.bst", "Push Queue: processed 2")?;
            bst(puller, "pull --deps all app.bst", "Pull Queue: processed 3")?;
            fs::remove_file(dir.join("files/src/changed"))?;
        }
        runner.run(WORKSTATION, "check-closed").map(drop)
    }
}
