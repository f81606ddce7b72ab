//! One Bazel server that is reused for builds and downloads with different caches.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::process::{Process, run},
};

pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

const PASSWORD: &str = "made-up";

const DOWNLOAD_RULE: &str = r#"
def _files(ctx):
    ctx.file("BUILD", "filegroup(name = 'files')")
    for name, arguments in json.decode(ctx.os.environ["FILES"]).items():
        if ctx.download(output = "tried/" + name, allow_fail = True, **arguments).success:
            ctx.symlink("tried/" + name, "got/" + name)

files = repository_rule(_files, environ = ["FILES"])
"#;

/// Files by name.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// A Bazel server, which is shut down when this is dropped.
pub(super) struct Bazel<'a> {
    trial: &'a Trial,
    program: PathBuf,
    home: PathBuf,
    runs: Cell<u32>,
}

impl<'a> Bazel<'a> {
    /// `installed` is the directory of the program, and `build` the project's BUILD file.
    pub(super) fn new(trial: &'a Trial, installed: &Path, build: &str) -> Result<Self> {
        let home = trial.dir().join("bazel");
        let project = home.join("project");
        fs::create_dir_all(&project)?;
        let module = r#"use_repo_rule("//:files.bzl", "files")(name = "files")"#;
        fs::write(project.join("MODULE.bazel"), module)?;
        fs::write(project.join("files.bzl"), DOWNLOAD_RULE)?;
        fs::write(project.join("BUILD"), build)?;
        Ok(Self {
            trial,
            program: installed.join("bazel"),
            home,
            runs: Cell::new(0),
        })
    }

    /// Makes Bazel trust a CA. Call this before the first command.
    pub(super) fn trust(&self, ca: &Path) -> Result<()> {
        let store = self.home.join("trusted.p12");
        let mut import = Command::new(self.program.with_file_name("../../lib/jvm/bin/keytool"));
        import.args(["-importcert", "-noprompt", "-storepass", PASSWORD, "-file"]);
        import.arg(ca).arg("-keystore").arg(&store);
        run(
            self.trial,
            "keytool",
            import,
            &store.with_extension("log"),
            COMMAND_TIMEOUT,
        )?;
        let option = "startup --host_jvm_args=-Djavax.net.ssl.trustStore";
        let options = format!(
            "{option}={}\n{option}Password={PASSWORD}\n",
            store.display()
        );
        Ok(fs::write(self.home.join("project/.bazelrc"), options)?)
    }

    fn begin(&self, words: &[&str], flags: &[String]) -> Result<Process> {
        let mut command = Command::new(&self.program);
        command
            .current_dir(self.home.join("project"))
            .env("HOME", &self.home);
        command.arg(format!("--output_base={}/base", self.home.display()));
        command.arg("--max_idle_secs=120").args(words).args(flags);
        let number = self.runs.replace(self.runs.get() + 1);
        let log = self.home.join(format!("{number}.log"));
        Process::spawn(self.trial, "bazel", command, &log)
    }

    fn end(mut process: Process) -> Result<String> {
        let status = process.wait(COMMAND_TIMEOUT)?;
        ensure!(status.success(), "bazel: {status}\n{}", process.tail());
        Ok(process.output())
    }

    /// Starts a clean build of all targets.
    pub(super) fn begin_build(&self, flags: &[String]) -> Result<Process> {
        Self::end(self.begin(&["clean"], &[])?)?;
        self.begin(
            &["build", "//:all", "--curses=no", "--remote_download_all"],
            flags,
        )
    }

    /// Waits for a build. Returns its outputs, and the number of actions per execution strategy,
    /// such as `remote cache hit`.
    pub(super) fn end_build(&self, build: Process) -> Result<(Files, BTreeMap<String, usize>)> {
        let output = Self::end(build)?;
        // INFO: 241 processes: 240 remote cache hit, 1 internal.
        let summary = output
            .lines()
            .find_map(|line| line.split_once(" processes: "));
        let (_, summary) = summary.with_context(|| format!("no summary in {output}"))?;
        let counts = summary
            .trim_end_matches('.')
            .split(", ")
            .filter_map(|part| {
                let (count, strategy) = part.split_once(' ')?;
                Some((strategy.to_owned(), count.parse().ok()?))
            });
        Ok((
            read_files(&self.home.join("project/bazel-bin"))?,
            counts.collect(),
        ))
    }

    /// Calls `download` with each set of arguments, and returns the files that Bazel accepted.
    pub(super) fn download(&self, arguments: &Value, flags: &[String]) -> Result<Files> {
        let files = format!("--repo_env=FILES={arguments}");
        Self::end(self.begin(
            &["query", "@files//:files", "--repository_cache=", &files],
            flags,
        )?)?;
        let mut repositories = fs::read_dir(self.home.join("base/external"))?.flatten();
        let is_files = |path: &PathBuf| path.is_dir() && path.to_string_lossy().ends_with("files");
        let found = repositories.find_map(|entry| Some(entry.path()).filter(is_files));
        read_files(&found.context("no repository `files`")?.join("got"))
    }
}

impl Drop for Bazel<'_> {
    fn drop(&mut self) {
        // If the shutdown fails, the server exits after its idle timeout.
        let _ = self.begin(&["shutdown"], &[]).and_then(Self::end);
    }
}

fn read_files(dir: &Path) -> Result<Files> {
    let mut files = Files::new();
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let entry = entry?;
        files.insert(
            entry.file_name().to_string_lossy().into(),
            fs::read(entry.path())?,
        );
    }
    Ok(files)
}
