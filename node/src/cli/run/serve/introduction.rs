//! The instructions that a new cluster prints at its first start: how developers and CI connect to
//! it.
//!
//! Scripts pipe the lines from `mkdir` to `chmod` into a shell, so those are commands and comments
//! only, and leave the CA and the token in `~/.config/weir`.

use std::{env, fs};

use weir_auth::access::Permission;
use weir_core::types::printable::shell_word;
use weir_daemon::config::Config;
use weir_web::client_config::{
    buildstream_config,
    client::{Auth, Role},
};

use crate::cli::founding::missing_tls;

/// The command with which an operator creates the first token.
pub(super) struct TokenCreator(String);

impl TokenCreator {
    /// Detects how an operator runs a command beside this process, which may be in a container or a
    /// pod.
    pub(super) fn detect(config: &Config) -> Self {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let prefix = if env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
            let system = rustix::system::uname();
            format!(
                "kubectl exec {} -- ",
                shell_word(&system.nodename().to_string_lossy())
            )
        } else {
            let id = container_id(&mounts);
            id.map(|id| format!("docker exec {id} "))
                .unwrap_or_default()
        };
        let port = config.listen.admin.port();
        Self(format!(
            "{prefix}weir client-token create ci --may push --node http://localhost:{port}"
        ))
    }
}

/// Returns the short id of this process's container. Docker mounts `/etc/hostname` from a directory
/// that is named after the id. The host name itself is unusable, because the user can choose it.
fn container_id(mounts: &str) -> Option<&str> {
    let (before, _) = mounts.split_once("/hostname /etc/hostname ")?;
    let (_, id) = before.rsplit_once('/')?;
    let is_id = id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_id.then(|| &id[..12])
}

/// Returns the instructions for the first clients. `token` is `None` if the operator has supplied
/// the rules.
pub(super) fn introduction(
    config: &Config,
    ca: &str,
    anonymous: Option<Permission>,
    token: Option<&TokenCreator>,
) -> String {
    let port = config.listen.client.port();
    let advertised = config.advertise.client.clone();
    let address = advertised.unwrap_or_else(|| format!("localhost:{port}"));
    let has_tls = config.has_client_tls();
    let is_issued = config.tls.is_issued() && !config.acme.is_enabled();
    let url = format!("{}://{address}", if has_tls { "https" } else { "http" });
    let mut text = String::from("\nThis cache is new.");
    if anonymous == Some(Permission::Pull) {
        text += " Anyone may pull, and pushes need credentials.";
    }
    if anonymous.is_none() {
        text += " Clients need credentials, such as those of `weir client-token create`.";
    }
    if is_issued || token.is_some() {
        text += " On each machine that builds:\n\nmkdir -p ~/.config/weir\n";
    }
    if is_issued {
        text += &format!("cat > ~/.config/weir/ca.pem <<END\n{ca}\nEND\n");
    }
    if let Some(token) = token {
        text +=
            "# Only for CI. Run the next command once, where this node runs, and copy its file.\n";
        text += &format!("(umask 077; set -C; {} > ~/.config/weir/token)\n", token.0);
        text += "chmod 600 ~/.config/weir/token\n";
    }
    if !text.ends_with('\n') {
        text.push('\n');
    }
    for (who, role, permission) in [
        (
            "developers, who only pull",
            Role::ReadOnly,
            Permission::Pull,
        ),
        ("CI, which pushes", Role::Push, Permission::Push),
    ] {
        let auth = match (token, &config.tls.client_ca) {
            _ if anonymous >= Some(permission) => Auth::None,
            (None, Some(_)) => Auth::Certificate,
            _ => Auth::Token,
        };
        text += &format!("\n~/.config/buildstream.conf for {who}:\n\n");
        text += &buildstream_config(&url, is_issued, role, auth);
    }
    text += "\nFor other tools: weir client-config --help\n";
    text.extend(missing_tls(config).map(|advice| format!("\n{advice}\n")));
    if config.advertise.client.is_none() {
        text += &format!(
            "\nFor other machines, replace localhost with this one's name. It has to be in the \
             certificate: WEIR_ADVERTISE__CLIENT=NAME:{port}\n"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_container_is_found_by_its_own_mounts() {
        let id = "0123456789abcdef".repeat(4);
        let mount = |source: &str, target| format!("61 5 8:1 {source} {target} rw - ext4 /dev/a\n");
        let of_docker = format!("/var/lib/docker/containers/{id}/hostname");
        for (mounts, expected) in [
            (mount(&of_docker, "/etc/hostname"), Some(&id[..12])),
            (mount(&of_docker, "/mnt/hostname"), None),
            (mount("/userdata/hostname", "/etc/hostname"), None),
            (String::new(), None),
        ] {
            assert_eq!(container_id(&mounts), expected, "{mounts}");
        }
    }

    #[test]
    fn the_printed_commands_install_the_token_and_only_ci_uses_it() {
        let mut config = Config::default();
        config.tls.names = vec!["cache.example".into()];
        let creator = TokenCreator("echo secret".into());
        let text = introduction(&config, "PEM", Some(Permission::Pull), Some(&creator));
        let home = tempfile::tempdir().unwrap();
        let script = r#"printf %s "$0" | sed -n '/^mkdir/,/^chmod/p' | sh -e"#;
        let mut shell = Command::new("sh");
        let shell = shell.args(["-c", script, &text]).env("HOME", home.path());
        assert!(shell.status().unwrap().success());
        let read = |name| fs::read_to_string(home.path().join(".config/weir").join(name));
        assert_eq!(read("token").unwrap(), "secret\n");
        assert_eq!(read("ca.pem").unwrap(), "PEM\n");

        let (developers, ci) = text.split_once("for CI, which pushes").unwrap();
        for setting in ["push: true", "access-token:"] {
            let has = |text: &str| text.lines().any(|line| line.trim().starts_with(setting));
            assert!(has(ci) && !has(developers), "{setting} in {text}");
        }
    }
}
