//! The limits of build tools that no configuration can lift. The tables in docs/clients.md show
//! them.

use super::{
    client::{Auth, Client},
    tools::Tool,
};

const UNDECLARED_COMPILER: &str =
    "A compiler is part of the cache key only if the project declares it as an input.";
const PULL_ONLY: &str =
    "Builds fail with a token that may only pull: print this again with --read-only.";
const FULL: &str = "Builds fail while the cache is full: turn on the setting build_reserve.";
const NO_NODE: &str = "Builds fail while no node responds.";
const SLOW_FAILOVER: &str = "A node that goes silent causes delays or misses, unless the address is a balancer with health checks.";
const HASHED_PATH: &str = "Before Bazel 9, a machine with another PATH gets no hits, unless all use --incompatible_strict_action_env.";
const TOKEN_PER_BUILD: &str =
    "A token that is renewed during a build is not used before the next one.";
const TOKEN_PER_SETUP: &str =
    "A token that is renewed is not used before you run these lines again.";
const DOWNLOAD_TOKEN: &str =
    "Downloads use a copy of the token: after it is renewed, run the commands below again.";
const TOKEN_PER_DAEMON: &str = "A token that is renewed is not used before you run `buck2 kill`.";
const EXPIRED_TOKEN: &str = "Builds fail once their token has expired.";
const TOKEN_REQUIRED: &str = "Every compilation fails while WEIR_TOKEN is unset. It may be empty.";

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
        Tool::Bazel | Tool::Bazel7 => vec![UNDECLARED_COMPILER, HASHED_PATH],
        Tool::Gradle | Tool::Nx => vec![UNDECLARED_COMPILER],
    };
    if client.auth == Auth::Token {
        limits.extend(of_token(tool));
    }
    limits.retain(|limit| client.pushes() || *limit != PULL_ONLY);
    limits.retain(|limit| !client.is_proxied || *limit != SLOW_FAILOVER);
    limits
}

/// Returns what to say about a tool that cannot read its token for each request.
fn of_token(tool: Tool) -> &'static [&'static str] {
    match tool {
        Tool::BuildStream | Tool::Bazel | Tool::Bazel7 | Tool::Recc => &[],
        Tool::Pants | Tool::Moon | Tool::MoonEnv | Tool::Gradle => &[TOKEN_PER_BUILD],
        Tool::Ccache => &[TOKEN_PER_BUILD, TOKEN_REQUIRED],
        Tool::Sccache | Tool::Turbo => &[TOKEN_PER_SETUP],
        Tool::Nx => &[TOKEN_PER_SETUP, EXPIRED_TOKEN],
        Tool::Nix | Tool::Yocto => &[DOWNLOAD_TOKEN],
        Tool::Buck2 => &[TOKEN_PER_DAEMON],
    }
}
