//! The limits of build tools that no configuration can lift. The table in docs/clients.md shows
//! them.

use super::{client::Client, tools::Tool};

const UNDECLARED_COMPILER: &str =
    "A compiler is part of the cache key only if the project declares it as an input.";
const PULL_ONLY: &str =
    "Builds fail with a token that may only pull: print this again with --read-only.";
const FULL: &str = "Builds fail while the cache is full: turn on the setting build_reserve.";
const NO_NODE: &str = "Builds fail while no node responds.";
const SLOW_FAILOVER: &str = "A node that goes silent causes delays or misses, unless the address is a balancer with health checks.";

/// Returns the sentences that a tool's printed configuration says about its limits.
pub(super) fn of(tool: Tool, client: &Client) -> Vec<&'static str> {
    let mut limits = match tool {
        Tool::BuildStream if client.executor.is_some() => vec![PULL_ONLY, FULL, NO_NODE],
        Tool::BuildStream => vec![PULL_ONLY],
        Tool::Ccache | Tool::Sccache | Tool::Nix => Vec::new(),
        Tool::Buck2 => {
            vec!["This configuration is untested. Expect builds to fail while no node responds."]
        }
        Tool::Recc => vec![SLOW_FAILOVER],
        Tool::Pants | Tool::Moon | Tool::MoonEnv | Tool::Turbo | Tool::Yocto => {
            vec![UNDECLARED_COMPILER, SLOW_FAILOVER]
        }
        Tool::Bazel | Tool::Bazel7 | Tool::Gradle | Tool::Nx => vec![UNDECLARED_COMPILER],
    };
    limits.retain(|limit| client.pushes() || *limit != PULL_ONLY);
    limits
}
