//! ccache and sccache against a cluster of three real nodes.
//!
//! Protects: a file that was compiled through one node is a hit through the others; killing a node
//! before or during a compilation does not fail it.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    checkers::tree,
    harness::{
        fleet::{Fleet, Options},
        ports,
        process::{Process, run},
        pypi,
        tools::require,
        wait::until,
    },
};

/// Timeout of a trial, which compiles the project four times for a few seconds each.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of source files in the project.
const FILES: usize = 100;

/// An installed compiler cache.
enum Tool {
    Ccache(PathBuf),
    Sccache(PathBuf),
}

/// A machine whose only cache is the cluster.
struct Machine<'a> {
    trial: &'a Trial,
    tool: &'a Tool,
    dir: PathBuf,
    variables: Vec<(&'static str, String)>,
    /// The sccache server process.
    _server: Option<Process>,
}

impl Tool {
    fn program(&self) -> &Path {
        match self {
            Self::Ccache(program) | Self::Sccache(program) => program,
        }
    }
}

impl<'a> Machine<'a> {
    /// Creates a machine that sends all requests to one node.
    fn new(trial: &'a Trial, tool: &'a Tool, name: &str, node: &str) -> Result<Self> {
        let dir = trial.dir().join(name);
        fs::create_dir(&dir)?;
        let mut machine = Self {
            trial,
            tool,
            variables: Vec::new(),
            _server: None,
            dir,
        };
        match tool {
            Tool::Ccache(_) => {
                let cache_dir = machine.dir.join("ccache").display().to_string();
                let storage = format!("{node}/kv/ccache");
                machine.variables = vec![
                    ("CCACHE_DIR", cache_dir),
                    ("CCACHE_REMOTE_STORAGE", storage),
                ];
            }
            Tool::Sccache(program) => {
                let [address] = ports::free()?;
                machine.variables = vec![("SCCACHE_SERVER_PORT", address.port().to_string())];
                let mut server = Command::new(program);
                server
                    .envs(machine.variables.clone())
                    .env("SCCACHE_START_SERVER", "1")
                    .env("SCCACHE_NO_DAEMON", "1")
                    .env("SCCACHE_WEBDAV_ENDPOINT", format!("{node}/kv/sccache"));
                let log = machine.dir.join("server.log");
                let mut server = Process::spawn(trial, "sccache", server, &log)?;
                until("sccache to listen", STEP_TIMEOUT, || {
                    server.ensure_still_running()?;
                    Ok(std::net::TcpStream::connect(address).ok())
                })?;
                machine._server = Some(server);
            }
        }
        Ok(machine)
    }

    /// Compiles the project, and calls `meanwhile` when a third of it is done. Returns the
    /// directory of the objects.
    fn compile(&self, sources: &Path, version: u32, meanwhile: impl FnOnce()) -> Result<PathBuf> {
        let objects = self.dir.join("objects");
        fs::create_dir(&objects)?;
        let line = format!(
            "ls | xargs -P 4 -I % {} cc -DVERSION={version} -O1 -c % -o {}/%.o",
            self.tool.program().display(),
            objects.display()
        );
        let mut make = Command::new("sh");
        make.args(["-c", &line]).current_dir(sources);
        make.envs(self.variables.clone());
        // sccache does not support this variable.
        make.env_remove("CARGO_INCREMENTAL");
        let log = self.dir.join("make.log");
        let mut make = Process::spawn(self.trial, "make", make, &log)?;
        until("a third of the objects", STEP_TIMEOUT, || {
            let is_there = fs::read_dir(&objects)?.count() > FILES / 3;
            Ok((is_there || make.status()?.is_some()).then_some(()))
        })?;
        meanwhile();
        let status = make.wait(STEP_TIMEOUT)?;
        ensure!(status.success(), "{status}\n{}", make.tail());
        Ok(objects)
    }

    /// Returns the number of cache hits, once the results of all other files have been written.
    fn hits(&self) -> Result<usize> {
        match self.tool {
            Tool::Ccache(_) => {
                let printed = self.run_tool(&["--print-stats"])?;
                let line = |line: &str| line.strip_prefix("remote_storage_hit\t")?.parse().ok();
                printed
                    .lines()
                    .find_map(line)
                    .context("ccache printed no hit count")
            }
            Tool::Sccache(_) => until("sccache to store all results", STEP_TIMEOUT, || {
                let printed = self.run_tool(&["--show-stats", "--stats-format", "json"])?;
                let printed: serde_json::Value = serde_json::from_str(&printed)?;
                let stats = &printed["stats"];
                let number = |value: &serde_json::Value| value.as_u64().unwrap_or(0) as usize;
                let hits = number(&stats["cache_hits"]["counts"]["C/C++"]);
                let written =
                    ["cache_writes", "cache_write_errors"].map(|name| number(&stats[name]));
                let is_over = hits + written[0] + written[1] >= FILES;
                Ok(is_over.then_some(hits))
            }),
        }
    }

    fn run_tool(&self, words: &[&str]) -> Result<String> {
        let mut command = Command::new(self.tool.program());
        command.args(words).envs(self.variables.clone());
        let log = self.dir.join("asked.log");
        fs::write(&log, "")?;
        run(self.trial, "the tool", command, &log, STEP_TIMEOUT)
    }
}

/// Writes C files that are all different.
fn write_project(trial: &Trial) -> Result<PathBuf> {
    let sources = trial.dir().join("sources");
    fs::create_dir(&sources)?;
    for number in 0..FILES {
        let text = format!("int f{number}(int x) {{ return x * {number} + VERSION; }}\n");
        fs::write(sources.join(format!("{number}.c")), text)?;
    }
    Ok(sources)
}

fn check(trial: &Trial, tool: &Tool, space: &str) -> Result<()> {
    require("cc", "gcc libc6-dev")?;
    let sources = write_project(trial)?;
    let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
    let nodes = [0, 1, 2].map(|node| fleet.node(node).client.clone());
    let machine = |name, node: usize| Machine::new(trial, tool, name, &nodes[node]);

    let first = machine("first", 0)?;
    let compiled = first.compile(&sources, 1, || {})?;
    ensure!(first.hits()? == 0);
    fleet.kill(0);
    let second = machine("second-without-its-node", 1)?;
    let found = second.compile(&sources, 1, || {})?;
    let hits = second.hits()?;
    ensure!(hits == FILES, "{hits} hits");
    tree::same(&tree::read(&compiled)?, &tree::read(&found)?)?;

    fleet.start_all(&[0])?;
    let third = machine("third-under-a-kill", 2)?;
    third.compile(&sources, 2, || fleet.kill(1))?;
    ensure!(third.hits()? == 0);
    let fourth = machine("fourth-at-a-node-that-was-away", 0)?;
    fourth.compile(&sources, 2, || {})?;
    // Uploads that were in flight when the node was killed may be missing.
    let hits = fourth.hits()?;
    trial.step(format!(
        "{hits} of {FILES} files were stored during the kill"
    ));
    ensure!(hits > FILES * 9 / 10, "{hits} hits");

    let admin = ["--node", &fleet.node(2).admin];
    let listed = fleet.weir(2, &[&["kv", "list"], &admin[..]].concat(), STEP_TIMEOUT)?;
    ensure!(listed.contains(space), "{listed}");
    Ok(())
}

#[test]
fn ccache_gets_hits_from_other_machines() {
    Trial::run("kv-ccache", TIMEOUT, |trial| {
        let tool = Tool::Ccache(require("ccache", "ccache")?);
        check(trial, &tool, "ccache")
    });
}

#[test]
fn sccache_gets_hits_from_other_machines() {
    Trial::run("kv-sccache", TIMEOUT, |trial| {
        let tool = Tool::Sccache(pypi::sccache(trial)?.join("sccache"));
        check(trial, &tool, "sccache")
    });
}
