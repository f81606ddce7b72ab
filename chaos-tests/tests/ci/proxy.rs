//! `weir proxy` with other users, other servers and faults.
//!
//! Protects: another user cannot use the proxy's credentials; it works in front of the last release
//! and of buildbox-casd; and whatever fails, no build gets wrong bytes, and no acknowledged push is
//! lost.

use std::{os::unix::process::CommandExt, process::Command, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        casd::Casd,
        fleet::{Fleet, Options},
        last_release,
        local_proxy::Launch,
        random,
        skip::skip,
        support::{ensure_contains, one_node},
        tools::require,
    },
    workloads::{
        bazel::Version,
        buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
        client::BlockingClient,
        printed_config::{Tool, check_proxy_under_faults},
    },
};

/// Timeout of a trial, including the installation of tools and the build of the last release.
const TIMEOUT: Duration = Duration::from_secs(2_400);

/// A user ID that needs no account.
const OTHER_USER: u32 = 54_321;

/// The element of the test project that depends on the others.
const TOP: &str = "app.bst";

#[test]
fn another_user_cannot_use_the_credentials() {
    if !rustix::process::geteuid().is_root() {
        return skip("only root can act as a second user");
    }
    Trial::run("proxy-users", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let proxy = Launch::new(trial, &fleet.node(0).client)?.start()?;
        let mapped = proxy.url.replace("127.0.0.1", "[::ffff:127.0.0.1]");
        for (user, url) in [
            (OTHER_USER, &proxy.url),
            (OTHER_USER, &mapped),
            (0, &proxy.url),
        ] {
            let mut curl = Command::new(require("curl", "curl")?);
            curl.env_clear()
                .uid(user)
                .args(["--fail", "-X", "PUT", "--data", "value"]);
            let output = curl.arg(format!("{url}/kv/users/{user}")).output()?;
            let read = Command::new("curl")
                .env_clear()
                .arg("--fail")
                .arg(format!("{}/kv/users/{user}", fleet.node(0).client))
                .output()?;
            ensure!(
                [output.status.success(), read.status.success()] == [user == 0; 2],
                "user {user} at {url}"
            );
        }
        ensure_contains(&proxy.output(), &format!("the user with ID {OTHER_USER}"))
    });
}

#[test]
fn buildstream_uses_casd_through_the_proxy() {
    Trial::run("proxy-casd", TIMEOUT, |trial| {
        let casd = Casd::start(trial, &BuildStream::install(trial, Release::Two)?)?;
        push_and_pull(trial, &casd.url)
    });
}

#[test]
fn buildstream_gets_right_bytes_and_keeps_its_pushes_under_each_fault() {
    Trial::run("proxy-faults-bst", TIMEOUT, |trial| {
        check_proxy_under_faults(trial, &Tool::buildstream(trial)?, 1)
    });
}

/// Pushes through one proxy, and pulls through another: with an empty directory, and from its disk.
fn push_and_pull(trial: &Trial, server: &str) -> Result<()> {
    let bst = BuildStream::install(trial, Release::Two)?;
    let project = Project::for_trial(trial, SourceKind::Local, 1)?;
    let runner = Launch::new(trial, server)?.start()?;
    let ci = Machine::new(trial, &bst, "ci", &Remotes::artifacts(&runner.url))?;
    ci.build(&project, TOP)?;
    let built = ci.checkout(&project, TOP)?;
    let large = BlockingClient::at(&runner.url)?.write(random::compressible(1, 6 << 20).into())?;
    let mut laptop = Launch::new(trial, server)?.start()?;
    let developer = Machine::new(trial, &bst, "developer", &Remotes::artifacts(&laptop.url))?;
    for _ in 0..2 {
        developer.pull(&project, TOP, Deps::All)?;
        ensure!(developer.checkout(&project, TOP)? == built);
        BlockingClient::at(&laptop.url)?.download(large)?;
        developer.forget()?;
        laptop.restart(|_| Ok(()))?;
    }
    Ok(())
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn both_tools_get_right_bytes_and_keep_their_pushes_under_many_faults() {
        Trial::run("proxy-faults-bazel", TIMEOUT, |trial| {
            check_proxy_under_faults(trial, &Tool::bazel(trial, Version::Nine)?, 4)
        });
        Trial::run("proxy-faults-bst-many", TIMEOUT, |trial| {
            check_proxy_under_faults(trial, &Tool::buildstream(trial)?, 4)
        });
    }

    #[test]
    #[ignore = "long"]
    fn buildstream_uses_the_last_release_through_the_proxy() {
        Trial::run("proxy-last-release", TIMEOUT, |trial| {
            let options = Options {
                program: Some(last_release::program(trial)?),
                ..one_node(false)
            };
            let fleet = Fleet::on_loopback(trial, options)?;
            push_and_pull(trial, &fleet.node(0).client)
        });
    }
}
