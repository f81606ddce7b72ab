//! moon with the action cache of a cluster, over gRPC with zstd and over HTTP.
//!
//! Protects: the output of a task on one machine is a hit on all others, through any node; killing
//! a node does not fail a task.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        installed,
        process::run,
        tools::require,
    },
};

const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const WORKSPACE: &str = "projects: ['app']\nremote:\n  host: 'grpc://overridden:1'\n  cache:\n    \
                         compression: 'zstd'\n    verifyIntegrity: true\n";

/// A task whose output differs on every run.
const TASKS: &str = "tasks:\n  make:\n    command: 'sh make.sh'\n    inputs: ['make.sh']\n    \
                     outputs: ['out']\n";
const MAKE: &str = "mkdir -p out && cat /proc/sys/kernel/random/uuid > out/id && \
                    head -c 5000000 /dev/urandom > out/large && echo made\n";

/// A workspace in a Git repository, as moon requires.
struct Workspace<'a> {
    trial: &'a Trial,
    moon: PathBuf,
    dir: PathBuf,
}

/// Output of the task.
struct TaskOutput {
    /// Whether moon got the output from the cluster.
    is_hit: bool,
    id: String,
    large: Vec<u8>,
}

impl TaskOutput {
    fn ensure_hit_of(&self, made: &TaskOutput) -> Result<()> {
        ensure!(self.is_hit, "the task ran again");
        ensure!(
            self.id == made.id && self.large == made.large,
            "the cached output differs"
        );
        Ok(())
    }
}

impl Workspace<'_> {
    fn write(&self) -> Result<()> {
        for directory in [".moon", "app"] {
            fs::create_dir_all(self.dir.join(directory))?;
        }
        for (file, text) in [
            (".moon/workspace.yml", WORKSPACE),
            ("app/moon.yml", TASKS),
            ("app/make.sh", MAKE),
            (".gitignore", ".moon/cache\nout\n"),
        ] {
            fs::write(self.dir.join(file), text)?;
        }
        let git = require("git", "git")?;
        let user = ["-c", "user.name=weir", "-c", "user.email=weir@example"];
        for words in [
            &["init", "--quiet"][..],
            &["add", "."],
            &["commit", "--quiet", "--message", "all"],
        ] {
            let mut command = Command::new(&git);
            command.args(user).args(words).current_dir(&self.dir);
            let log = self.trial.dir().join("git.log");
            run(self.trial, "git", command, &log, STEP_TIMEOUT)?;
        }
        Ok(())
    }

    /// Runs the task with an empty local cache.
    fn make(&self, node: &str, api: &str) -> Result<TaskOutput> {
        let output = self.dir.join("app/out");
        for directory in [&self.dir.join(".moon/cache"), &output] {
            if directory.exists() {
                fs::remove_dir_all(directory)?;
            }
        }
        let url = node.replacen("http", api, 1);
        let title = format!("moon run at {url}");
        self.trial.step(&title);
        let mut moon = Command::new(&self.moon);
        moon.args(["run", "app:make", "--log", "debug"])
            .current_dir(&self.dir)
            // With this variable set, moon would compare with the main branch.
            .env_remove("CI")
            .env("HOME", self.trial.dir().join("home"))
            .env("MOON_TELEMETRY", "false")
            .env("MOON_REMOTE_API", api)
            .env("MOON_REMOTE_HOST", url);
        let log = self.trial.dir().join("moon.log");
        fs::write(&log, "")?;
        let printed = run(self.trial, &title, moon, &log, STEP_TIMEOUT)?;
        // The log also has the task's variables, one of which ends in `_WARNING`.
        ensure!(!printed.contains("WARN "), "{printed}");
        Ok(TaskOutput {
            is_hit: printed.contains("status=CachedFromRemote"),
            id: fs::read_to_string(output.join("id"))?,
            large: fs::read(output.join("large"))?,
        })
    }
}

#[test]
fn moon_task_outputs_are_hits_on_other_machines() {
    Trial::run("moon", TIMEOUT, |trial| {
        let programs = installed::moon(trial)?;
        let workspace = Workspace {
            trial,
            moon: programs.join("moon"),
            dir: trial.dir().join("workspace"),
        };
        workspace.write()?;
        let mut options = Options::plain();
        options.settings.push("api.compression=true".into());
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let [one, two, three] = [0, 1, 2].map(|node| fleet.node(node).client.clone());

        let made = workspace.make(&one, "grpc")?;
        ensure!(!made.is_hit, "an empty cache returned a hit");
        fleet.kill(0);
        workspace.make(&two, "grpc")?.ensure_hit_of(&made)?;
        workspace.make(&three, "http")?.ensure_hit_of(&made)?;

        let changed = format!("{MAKE}: changed\n");
        fs::write(workspace.dir.join("app/make.sh"), changed)?;
        let changed = workspace.make(&two, "http")?;
        ensure!(!changed.is_hit, "the changed task was a hit");
        workspace.make(&three, "grpc")?.ensure_hit_of(&changed)
    });
}
