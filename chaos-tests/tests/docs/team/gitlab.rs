//! The jobs and people of the team, with the claims and variables that GitLab gives them.
//!
//! Each job and person is a machine of the trial. A job's `.profile` switches to the shared runner.

use std::{fs, path::Path};

use anyhow::Result;
use serde_json::json;
use weir_chaos_tests::harness::oidc_issuer::Issuer;

use crate::{EXAMPLE, copy_from_checkout, deployment::Deployment, runner::Runner};

/// The author of all pipelines, and the developer of the guide.
pub(super) const USER: &str = "1001";

/// Where `weir login` saves a token. Jobs have theirs in the same place, for the checks.
pub(super) const TOKEN: &str = ".config/weir/token";

// The rows of the guide's table.
const OS_PROTECTED: &str = "Protected branches and tags of `os`";
const OS_OTHER: &str = "Other jobs of `os`";
const FIRMWARE_PROTECTED: &str = "Protected branches and tags of `firmware`";
const FIRMWARE_OTHER: &str = "Other jobs of `firmware`";
pub(super) const DEVELOPERS: &str = "Developers, and tokens that may pull";
pub(super) const OTHERS: &str = "Everybody else";

// Project IDs.
const OS: u32 = 21;
pub(super) const FIRMWARE: u32 = 22;
const IN_SUBGROUP: u32 = 23;
const FORK: u32 = 99;

/// What a pipeline runs on. A child pipeline inherits this from its parent.
#[derive(Clone, Copy, PartialEq)]
enum Ref {
    Protected,
    Unprotected,
    /// A merge request into the project with this ID.
    MergeRequest(u32),
    /// A merge request between two protected branches, if GitLab's setting for those is still on.
    ProtectedMergeRequest,
}

pub(super) struct Job {
    pub(super) name: &'static str,
    pub(super) row: &'static str,
    /// The project whose code the job builds.
    pub(super) project: u32,
    source: &'static str,
    runs_on: Ref,
}

const fn job(
    name: &'static str,
    row: &'static str,
    project: u32,
    source: &'static str,
    runs_on: Ref,
) -> Job {
    Job {
        name,
        row,
        project,
        source,
        runs_on,
    }
}

const CHILD: &str = "parent_pipeline";
const MERGE_REQUEST: &str = "merge_request_event";

#[rustfmt::skip]
pub(super) const JOBS: [Job; 15] = [
    job("main", OS_PROTECTED, OS, "push", Ref::Protected),
    job("tag", OS_PROTECTED, OS, "web", Ref::Protected),
    job("child", OS_PROTECTED, OS, CHILD, Ref::Protected),
    job("branch", OS_OTHER, OS, "push", Ref::Unprotected),
    job("triggered", OS_OTHER, OS, "pipeline", Ref::Protected),
    job("merge-request", OS_OTHER, OS, MERGE_REQUEST, Ref::MergeRequest(OS)),
    job("merge-request-child", OS_OTHER, OS, CHILD, Ref::MergeRequest(OS)),
    job("backport", OS_OTHER, OS, MERGE_REQUEST, Ref::ProtectedMergeRequest),
    job("private-main", FIRMWARE_PROTECTED, FIRMWARE, "push", Ref::Protected),
    job("private-child", FIRMWARE_PROTECTED, FIRMWARE, CHILD, Ref::Protected),
    job("private-merge-request", FIRMWARE_OTHER, FIRMWARE, MERGE_REQUEST, Ref::MergeRequest(FIRMWARE)),
    job("private-backport", FIRMWARE_OTHER, FIRMWARE, MERGE_REQUEST, Ref::ProtectedMergeRequest),
    job("subgroup", OTHERS, IN_SUBGROUP, "push", Ref::Protected),
    job("fork-child", OTHERS, FORK, CHILD, Ref::Protected),
    job("fork-merge-request", OTHERS, FORK, MERGE_REQUEST, Ref::MergeRequest(OS)),
];

/// The name of each person, their row in the table, their role, and the group in which they have
/// that role.
pub(super) const PEOPLE: [(&str, &str, &str, &str); 5] = [
    ("dana", DEVELOPERS, "developer", "acme"),
    ("mia", DEVELOPERS, "maintainer", "acme"),
    ("omar", DEVELOPERS, "owner", "acme"),
    ("gus", OTHERS, "guest", "acme"),
    ("sam", OTHERS, "owner", "acme/apps"),
];

/// Stands in for the person and the browser during `weir login`.
const PERSON_PROFILE: &str = r#"
weir() {
    [ "$1" = login ] || { command weir "$@"; return; }
    : >login.log
    {
        until link=$(grep -o 'http.*/authorize.*' login.log); do sleep 0.1; done
        curl -fsS "$(curl -fsS "$link")" | sed -n 's/.*id="code">\([^<]*\).*/\1/p'
    } | command weir "$@" 2>login.log || :
    cat login.log
}
"#;

pub(super) struct GitLab<'a> {
    runner: &'a Runner<Deployment>,
    issuer: Issuer,
}

/// Returns the directory in the trial in which the runner checks out a project.
pub(super) fn checkout(project: &str) -> String {
    format!("shared-runner/builds/{project}")
}

impl<'a> GitLab<'a> {
    /// Starts the mock, and sets up the machines of all jobs and people.
    pub(super) fn start(runner: &'a Runner<Deployment>, bazel: &Path) -> Result<Self> {
        let issuer = Issuer::start_provider(&runner.trial)?;
        issuer.state.lock().lifetimes = vec![3_600];
        for job in &JOBS {
            let token = issuer.job_token(job.claims())?;
            let home = runner.home(job.name)?;
            let profile = format!(
                "export WEIR_TOKEN={token} {} PATH={}:$PATH HOME=$TRIAL/shared-runner\n\
                 cd \"$TRIAL/{}\"",
                job.variables(),
                bazel.display(),
                checkout(job.repository()),
            );
            fs::write(home.join(".profile"), profile)?;
            fs::create_dir_all(home.join(".config/weir"))?;
            fs::write(home.join(TOKEN), token)?;
        }
        for name in PEOPLE
            .map(|person| person.0)
            .into_iter()
            .chain(["colleague"])
        {
            fs::write(runner.home(name)?.join(".profile"), PERSON_PROFILE)?;
        }
        copy_from_checkout(EXAMPLE, &runner.home("colleague")?)?;
        Ok(Self { runner, issuer })
    }

    /// Replaces every issuer that a page names with the mock.
    pub(super) fn translate(&self, text: &str) -> String {
        let github_keys = "https://token.actions.githubusercontent.com/.well-known/jwks";
        text.replace("https://gitlab.example.com", self.issuer.url())
            .replace(github_keys, &self.issuer.keys_url())
            .replace("APPLICATION_ID", "weir-login")
    }

    /// Makes everybody without a token try to sign in. People whom the cache rejects stay
    /// anonymous. Afterwards the guide's developer is logged in at GitLab.
    pub(super) fn sign_in(&self) -> Result<()> {
        for (name, _, role, group) in PEOPLE {
            if !self.runner.home(name)?.join(TOKEN).exists() {
                self.log_in(name, name, role, group);
                self.runner
                    .run(name, "weir login https://cache.example.com")?;
            }
        }
        self.log_in(USER, "dev", "developer", "acme");
        Ok(())
    }

    fn log_in(&self, subject: &str, name: &str, role: &str, group: &str) {
        // Whatever the role, `groups` has the group and its subgroups.
        let groups = ["acme", "acme/apps"].into_iter();
        let mut claims = json!({
            "sub": subject, "email": format!("{name}@example.com"), "email_verified": true,
            "groups": Vec::from_iter(groups.filter(|name| name.starts_with(group))),
            "groups_direct": [group],
        });
        if role != "guest" {
            claims[format!("https://gitlab.org/claims/groups/{role}")] = json!([group]);
        }
        self.issuer.state.lock().claims = claims;
    }
}

impl Job {
    /// Returns the project whose CI files the job uses.
    pub(super) fn repository(&self) -> &'static str {
        match self.project {
            FIRMWARE => "firmware",
            _ => "os",
        }
    }

    /// Returns the project in which the pipeline runs.
    fn host(&self) -> u32 {
        match self.runs_on {
            Ref::MergeRequest(target) => target,
            _ => self.project,
        }
    }

    fn is_protected(&self) -> bool {
        matches!(self.runs_on, Ref::Protected | Ref::ProtectedMergeRequest)
    }

    fn claims(&self) -> serde_json::Value {
        let namespace = match self.project {
            OS | FIRMWARE => "7",
            IN_SUBGROUP => "8",
            _ => "50",
        };
        json!({
            "sub": self.name, "namespace_id": namespace, "user_id": USER, "runner_id": 12,
            "project_id": self.project.to_string(), "job_project_id": self.host().to_string(),
            "pipeline_source": self.source, "ref_protected": self.is_protected().to_string(),
        })
    }

    fn variables(&self) -> String {
        let variables = format!(
            "CI_PROJECT_ID={} GITLAB_USER_ID={USER} CI_PIPELINE_SOURCE={} CI_COMMIT_REF_PROTECTED={}",
            self.host(),
            self.source,
            self.is_protected(),
        );
        match self.runs_on {
            Ref::Protected | Ref::Unprotected => variables,
            Ref::MergeRequest(_) | Ref::ProtectedMergeRequest => format!(
                "{variables} CI_MERGE_REQUEST_ID=300 CI_MERGE_REQUEST_SOURCE_PROJECT_ID={}",
                self.project
            ),
        }
    }
}
