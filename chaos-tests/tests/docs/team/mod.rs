//! Protects: one team can follow all guides in order on one cluster. After each block, everybody
//! has the permissions in the table of "Set up a team", the private project stays private, and the
//! instances of the projects hold no build of a merge request.
//!
//! BuildStream and Bazel are real, and all jobs share one runner. A mock stands in for GitLab.
//!
//! A block that leaves the rules unchanged is followed by a rotating fifth of the checks of
//! permissions.

mod checks;
mod gitlab;

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};

use self::{
    checks::{Checks, SECRET},
    gitlab::GitLab,
};
use crate::{
    EXAMPLE,
    blocks::Block,
    copy_from_checkout,
    deployment::{Deployment, WORKSTATION},
    first_year::{RELEASES, follow},
    read_page,
    runner::Runner,
};

pub(crate) const PAGE: &str = "docs/operations/team.md";
const ACCESS: &str = "docs/operations/access.md";

/// The pages that the team follows, in this order.
pub(crate) const PAGES: [&str; 5] = [
    PAGE,
    "docs/operations/upstream.md",
    RELEASES,
    ACCESS,
    "docs/operations/apply.md",
];

const BAZELRC: &str = "startup --batch
common --repo_contents_cache=
build --spawn_strategy=local --symlink_prefix=/ --tls_certificate=/etc/ssl/certs/ca-certificates.crt
";

/// Builds the runner's checkout of `os`, and pushes it to the server of `start-upstream`.
const PUSH_TO_UPSTREAM: &str = r#"cat >sdk.conf <<END
artifacts:
  servers:
  - url: https://sdk.example:11001
    push: true
    auth: {server-cert: $HOME/hq-ca.pem, access-token: $TRIAL/upstream/push.token}
END
XDG_CACHE_HOME=$(mktemp -d) bst --config sdk.conf -C ../shared-runner/builds/os/deploy/example build hello.bst"#;

struct Team<'a> {
    runner: &'a Runner<Deployment>,
    gitlab: GitLab<'a>,
    checks: Checks<'a>,
    /// The access rules at the last check.
    rules: String,
}

/// Follows the [`PAGES`] on a cluster that was set up with the deployment guide and Prometheus.
/// `bazel` is the directory of that program.
pub(crate) fn follow_guides(runner: &Runner<Deployment>, bazel: &Path) -> Result<()> {
    let mut team = Team {
        runner,
        gitlab: GitLab::start(runner, bazel)?,
        checks: Checks::new(runner)?,
        rules: String::new(),
    };
    let mut has_rules = false;
    for page in PAGES {
        for mut block in read_page(page)?.blocks {
            block.text = team.gitlab.translate(&block.text);
            let is_recipe =
                page == ACCESS && block.language == "toml" && block.notes("file").next().is_none();
            let is_command = block.is_shell && !block.is_skipped();
            match &*block.section {
                _ if is_recipe => team.add_recipe(&block),
                "Build" => team.build(&block),
                "Build a release" if block.notes("on").next().is_some() => team.release(&block),
                "Named instances" => team.mirror(&block),
                _ => follow(runner, &block),
            }
            .with_context(|| block.place.clone())?;
            has_rules |= is_command && block.section == "Write the rules";
            let checked = if !has_rules {
                runner.run(WORKSTATION, "check-closed").map(drop)
            } else if is_command || is_recipe {
                team.check()
            } else {
                Ok(())
            };
            checked.with_context(|| format!("after {}", block.place))?;
        }
    }
    ensure!(has_rules, "no section of the guide has set the rules");
    runner.run(WORKSTATION, "await-prometheus").map(drop)
}

impl Team<'_> {
    fn check(&mut self) -> Result<()> {
        let rules = self.runner.run(WORKSTATION, "weir access")?;
        let are_new = rules != self.rules;
        self.rules = rules;
        if are_new {
            self.gitlab.sign_in()?;
        }
        self.checks.permissions(are_new)?;
        self.checks.refs()
    }

    /// Adds an example to the rules, with the page's commands for editing them. The example must
    /// not take a permission away from anybody.
    fn add_recipe(&self, recipe: &Block) -> Result<()> {
        self.runner.trial.step(&recipe.place);
        let mut blocks = read_page(ACCESS)?.blocks.into_iter();
        let commands = blocks.find(|block| block.is_shell && block.section == "Edit the rules");
        let commands = commands.context("the page does not say how to edit the rules")?;
        // The team keeps its own [login] table, since a cluster has only one.
        let entries = &recipe.text[recipe.text.find("[[").context("there is no entry")?..];
        let file = self.runner.home(WORKSTATION)?.join("new-rule.toml");
        fs::write(file, entries)?;
        let output = self.runner.run(WORKSTATION, &commands.text)?;
        let harms = [" loses ", "never applies"];
        ensure!(!harms.iter().any(|harm| output.contains(harm)), "{output}");
        Ok(())
    }

    /// Takes a change of each project through its pipelines. Every job finds the local caches of
    /// the earlier ones on the runner, and must still build the change itself.
    fn build(&mut self, block: &Block) -> Result<()> {
        let all = &*block.text;
        let bst = &*without_bazel(&block.text);
        let private = &*bst.replace("os.sh", "firmware.sh");

        self.commit("os", "An earlier greeting\n", 9)?;
        self.job("main", all, &["Build Queue: processed 2", "9 local"])?;
        self.job("merge-request-child", bst, &["Pull Queue: processed 1"])?;
        // The operator later pins this version from the workstation.
        let greeting = fs::read_to_string(crate::root().join(EXAMPLE).join("files/hello.txt"))?;
        self.commit("os", &greeting, 10)?;
        self.job("fork-merge-request", bst, &["Build Queue: processed 2"])?;
        follow(self.runner, block)?;
        self.checks.refs()?;
        self.job("child", all, &["Build Queue: processed 2", " 1 local"])?;

        self.commit("firmware", SECRET, 0)?;
        // This job has the commands of the wrong project.
        self.job("private-merge-request", bst, &["Build Queue: processed 2"])?;
        for name in ["private-merge-request", "private-child"] {
            let queues = ["Build Queue: processed 2", "Push Queue: processed 2"];
            self.job(name, private, &queues)?;
        }
        self.checks.choices_of_jobs()?;
        self.explain_miss()
    }

    /// Checks that a developer who has signed in learns why the private project has a miss.
    fn explain_miss(&self) -> Result<()> {
        let script = "export WEIR_NODE=https://cache.example.com WEIR_TOKEN_FILE=.config/weir/token
            weir ref explain --instance firmware --element hello.bst
            weir history --instance firmware
            weir ac explain --instance firmware $(printf %064d 1) || :";
        let output = self.runner.run("dana", script)?;
        let is_explained = output.contains("firmware/hello/") && output.contains("a miss: ");
        ensure!(is_explained, "{output}");
        Ok(())
    }

    /// Checks that the public project pulls an artifact that only the upstream's default instance
    /// has.
    fn mirror(&mut self, block: &Block) -> Result<()> {
        self.runner.trial.step(&block.place);
        self.runner.run(WORKSTATION, &block.text)?;
        self.commit("os", "The greeting of the SDK\n", 0)?;
        self.runner.run(WORKSTATION, PUSH_TO_UPSTREAM)?;
        let script = ". ./os.sh; bst --config job.conf -C deploy/example build hello.bst";
        self.job(
            "main",
            script,
            &["Pull Queue: processed 1", "Build Queue: processed 0"],
        )?;
        let mut after = block.notes("after");
        after.try_for_each(|line| self.runner.run(WORKSTATION, line).map(drop))
    }

    /// Releases both projects, and checks that the cache archives them by itself.
    fn release(&mut self, block: &Block) -> Result<()> {
        follow(self.runner, block)?;
        let private = block.text.replace("os.sh", "firmware.sh");
        let private = private.replace(": release|", ": firmware/release|");
        self.job("private-main", &private, &["Push Queue: processed 2"])?;
        self.runner.run(WORKSTATION, "weir archive sync")?;
        let refs = self.checks.list_refs()?;
        for instance in ["release", "firmware/release"] {
            let release = Vec::from_iter(refs.iter().filter(|row| row.instance == instance));
            ensure!(
                release.len() >= 2 && release.iter().all(|row| row.archived),
                "{instance} is not archived: {release:?}"
            );
        }
        Ok(())
    }

    /// Puts a version of a project into its checkout on the runner, with the files that the
    /// operator has prepared for CI.
    fn commit(&self, project: &str, greeting: &str, bazel_targets: usize) -> Result<()> {
        let checkout = self.runner.home(&gitlab::checkout(project))?;
        copy_from_checkout(EXAMPLE, &checkout)?;
        let build = format!(
            "[genrule(name = n, outs = [n + '.txt'], cmd = 'echo %s > $@' % n)
              for n in ['part%d' % i for i in range({bazel_targets})]]"
        );
        for (name, text) in [
            ("deploy/example/files/hello.txt", greeting),
            ("BUILD", &build),
            ("MODULE.bazel", ""),
            (".bazelrc", BAZELRC),
        ] {
            fs::write(checkout.join(name), text)?;
        }
        let mut script = format!("cp os.* firmware.* '{}'", checkout.display());
        if project != "os" {
            let conf = checkout.join(EXAMPLE).join("project.conf");
            script += &format!(
                "; sed -i 's/^name: .*/name: {project}/' '{}'",
                conf.display()
            );
        }
        self.runner.run(WORKSTATION, &script).map(drop)
    }

    fn job(&mut self, name: &str, script: &str, shows: &[&str]) -> Result<()> {
        self.runner.trial.step(format!("the job {name}"));
        // The checks tell builds apart by their digests. Two builds of one element differ only in
        // the times in their logs, so each job starts in a new second.
        let elapsed = Duration::new(0, UNIX_EPOCH.elapsed()?.subsec_nanos());
        thread::sleep(Duration::from_secs(1) - elapsed);
        let output = self.runner.run(name, script)?;
        let squeezed = Vec::from_iter(output.split_whitespace()).join(" ");
        for text in shows {
            ensure!(
                squeezed.contains(text),
                "{name}: {text:?} is not in:\n{output}"
            );
        }
        self.checks.refs().with_context(|| format!("after {name}"))
    }
}

/// Removes the Bazel commands from a script. Bazel is slow to start, so only the jobs that depend
/// on each other's results run it.
fn without_bazel(script: &str) -> String {
    Vec::from_iter(script.lines().filter(|line| !line.starts_with("bazel "))).join("\n")
}

mod long {
    use weir_chaos_tests::{
        Trial,
        harness::tools::require,
        workloads::bazel::{self, Version},
    };

    use crate::{
        TIMEOUT,
        deployment::with_machines,
        first_year::{GUIDE, follow},
        read_page,
    };

    /// The first-year tests run the same steps, but this test reaches them sooner.
    #[test]
    #[ignore = "long"]
    fn a_team_follows_all_guides_on_a_new_cluster() {
        Trial::run("docs-team", TIMEOUT, |trial| {
            require("prometheus", "prometheus")?;
            let bazel = bazel::install(trial, Version::Nine)?;
            with_machines(trial, None, None, |runner| {
                let monitoring = read_page("docs/operations/monitoring.md")?.blocks;
                let scraping = monitoring
                    .iter()
                    .filter(|block| block.section == "Print the scrape job");
                for block in read_page(GUIDE)?.blocks.iter().chain(scraping) {
                    follow(runner, block)?;
                }
                super::follow_guides(runner, &bazel)
            })
        });
    }
}
