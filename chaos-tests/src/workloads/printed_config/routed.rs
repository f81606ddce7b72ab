//! Build tools with the printed configuration, behind a route.

use std::{fs, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

use super::{
    Tool,
    machine::{Access, Machine, Printed},
};
use crate::{
    harness::{
        local_proxy::LocalProxy,
        random,
        routes::{Host, RoutedCluster},
    },
    workloads::load::content::Digest,
};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that a developer gets the result that CI pushed through a route, and that no tool warns.
pub fn check_route(cluster: &RoutedCluster, tool: &Tool) -> Result<()> {
    let name = |role| format!("{}-{role}", tool.name);
    let pushed = machine(cluster, None, tool, &name("ci"), "--push")?.build("one")?;
    let developer = machine(cluster, None, tool, &name("developer"), "--read-only")?;
    ensure!(
        developer.build("one")? == pushed,
        "the developer got no hit"
    );
    Ok(())
}

/// A CI machine with BuildStream or Bazel, whose builds push or pull one large file.
pub struct Transfers<'a> {
    machine: Machine<'a>,
    is_bazel: bool,
    bytes: usize,
    /// Number of files built so far, which is also the seed of the latest file.
    files: u64,
    is_pushed: bool,
    /// Flags that override the printed configuration in Bazel's pushes.
    pub bazel_push_flags: &'static str,
}

impl<'a> Transfers<'a> {
    /// Sets up `tool` on `host`, for files of this size.
    pub fn new(
        cluster: &RoutedCluster,
        host: &Host,
        tool: &'a Tool,
        bytes: usize,
    ) -> Result<Transfers<'a>> {
        Ok(Transfers {
            machine: machine(cluster, Some(host), tool, tool.name, "--push")?,
            is_bazel: tool.name != "bst",
            bytes,
            files: 0,
            is_pushed: false,
            bazel_push_flags: "",
        })
    }

    /// Returns `true` if there is a file to [pull](Self::pull).
    #[must_use]
    pub(crate) fn is_pushed(&self) -> bool {
        self.is_pushed
    }

    /// Builds a new file, and returns the tool's output. The upload may have failed.
    pub fn build(&mut self) -> Result<String> {
        self.files += 1;
        self.is_pushed = false;
        // The file is outside the project, because the tools would not need to download a local
        // source.
        let file = self.machine.path("~/large");
        let data = random::bytes(self.files, self.bytes);
        fs::write(&file, &data)?;
        let file = file.display();
        let hash = Digest::of(&data).hex();
        let (path, text) = if self.is_bazel {
            (
                "BUILD",
                format!("genrule(name = 'large', outs = ['out'], cmd = 'cp {file} $@ # {hash}')\n"),
            )
        } else {
            (
                "large.bst",
                format!(
                    "kind: import\nsources:\n- kind: remote\n  url: file://{file}\n  ref: '{hash}'\n"
                ),
            )
        };
        fs::write(self.machine.path(path), text)?;
        self.run("", self.bazel_push_flags)
    }

    /// Builds a new file. Fails unless the build succeeds and pushes it.
    pub fn push(&mut self) -> Result<()> {
        let log = self.build()?;
        self.is_pushed = if self.is_bazel {
            !log.contains("WARNING")
        } else {
            log.contains("Pushed artifact")
        };
        ensure!(self.is_pushed, "the build did not push:\n{log}");
        Ok(())
    }

    /// Builds the latest file with empty local caches. Fails unless the build succeeds and pulls it.
    pub fn pull(&mut self) -> Result<()> {
        if let Some(proxy) = self.proxy() {
            // A fault may have deleted the directory, and the proxy creates it only at its next check.
            proxy.lock().restart(|dir| {
                if dir.exists() {
                    Ok(fs::remove_dir_all(dir)?)
                } else {
                    Ok(())
                }
            })?;
        }
        let (forget, hit) = if self.is_bazel {
            ("bazel clean", "1 remote cache hit")
        } else {
            ("rm -rf ~/.cache/buildstream", "Pulled artifact")
        };
        let log = self.run(forget, "")?;
        ensure!(log.contains(hit), "the build did not pull:\n{log}");
        Ok(())
    }

    /// Builds the latest file with the tool's caches empty, and checks the output.
    pub(crate) fn check_output(&self) -> Result<()> {
        let (forget, copy) = if self.is_bazel {
            ("bazel clean", "cat bazel-bin/out > ~/output")
        } else {
            (
                "rm -rf ~/.cache/buildstream ~/files",
                "bst artifact checkout large.bst --directory ~/files; cat ~/files/* > ~/output",
            )
        };
        self.run(forget, "")?;
        self.machine.run(copy)?;
        let output = Digest::of(&fs::read(self.machine.path("~/output"))?);
        ensure!(output == self.file(), "the build has a wrong output");
        Ok(())
    }

    /// Returns the digest of the latest file.
    #[must_use]
    pub fn file(&self) -> Digest {
        Digest::of(&random::bytes(self.files, self.bytes))
    }

    /// Returns the machine's `weir proxy`, if it has one.
    #[must_use]
    pub fn proxy(&self) -> Option<Arc<Mutex<LocalProxy>>> {
        self.machine.proxy.clone()
    }

    fn run(&self, first: &str, bazel_flags: &str) -> Result<String> {
        let build = if self.is_bazel {
            &format!("bazel build {bazel_flags} //:large")
        } else {
            "bst build large.bst"
        };
        self.machine.run(&format!("{first}\n{build}"))
    }
}

/// Returns a new machine, configured with the output of `weir client-config TOOL ROLE --url URL`.
fn machine<'a>(
    cluster: &RoutedCluster,
    host: Option<&Host>,
    tool: &'a Tool,
    name: &str,
    role: &str,
) -> Result<Machine<'a>> {
    let words = [
        "client-config",
        tool.name,
        role,
        "--json",
        &cluster.config_option(),
    ];
    let json = cluster.fleet.weir(0, &words, COMMAND_TIMEOUT)?;
    let printed: Printed = serde_json::from_str(&json).context(json)?;
    let access = Access {
        fleet: &cluster.fleet,
        ca: cluster.ca.clone(),
        token: &cluster.token,
        network: host.map(|host| host.namespace.clone()),
        is_second: false,
        proxied_url: cluster.proxied_url(),
    };
    Machine::new(&access, tool, name, &printed)
}
