//! The instructions that a new cluster prints at its first start: how developers and CI connect to
//! it.
//!
//! Scripts pipe the lines from `mkdir` to `chmod` into a shell, so those are commands and comments
//! only, and leave the CA and the token in `~/.config/weir`.

use std::{env, fs, path::PathBuf};

use weir_api::client_config::{
    buildstream_config,
    client::{Auth, Role},
};
use weir_auth::access::Permission;

use crate::config::Config;

/// Where an operator gets the push token.
pub(super) enum TokenSource {
    /// The token is printed in the instructions themselves.
    Printed(String),
    /// The token is in the Docker container with this id.
    Container(String),
    /// The token is in the Kubernetes pod with this name.
    Pod(String),
    File(PathBuf),
}

impl TokenSource {
    /// Detects how an operator can read this process's token file from outside its container or
    /// pod.
    pub(super) fn detect(file: PathBuf) -> Self {
        if env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
            let system = rustix::system::uname();
            return Self::Pod(system.nodename().to_string_lossy().into());
        }
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        match container_id(&mounts) {
            // Without `WEIR_CONFIG`, the command in `docker exec` would not find the configuration.
            Some(id) if env::var_os("WEIR_CONFIG").is_some() => Self::Container(id.into()),
            _ => Self::File(file),
        }
    }

    /// Returns a shell command that prints the token.
    fn command(&self) -> String {
        match self {
            Self::Printed(token) => format!("echo {token}"),
            Self::Container(id) => format!("docker exec {id} weir client-token initial"),
            Self::Pod(name) => format!("kubectl exec {name} -- weir client-token initial"),
            Self::File(file) => {
                let file = std::path::absolute(file).unwrap_or_else(|_| file.clone());
                format!("cat '{}'", file.to_string_lossy().replace('\'', r"'\''"))
            }
        }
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
    token: Option<&TokenSource>,
) -> String {
    let port = config.listen.client.port();
    let advertised = config.advertise.client.clone();
    let address = advertised.unwrap_or_else(|| format!("localhost:{port}"));
    let has_tls = config.has_client_tls();
    let is_issued = config.tls.is_issued() && !config.acme.is_enabled();
    let url = format!("{}://{address}", if has_tls { "https" } else { "http" });
    let mut text = String::from("\nThis cache is new.");
    if token.is_some() {
        text += " Anyone may pull, and whoever has its token may push.";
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
        text += "# Only for CI. The first command runs where this node does; copy its output.\n";
        text += &format!("{} > ~/.config/weir/token\n", token.command());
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
    if !has_tls && !config.tls.allow_insecure_push {
        text += "\nOther machines can push only over TLS: set tls.names, and restart this node.\n";
    }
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
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("it's a token");
        fs::write(&file, "secret\n").unwrap();
        let mut config = Config::default();
        config.tls.names = vec!["cache.example".into()];
        for (source, is_printed) in [
            (TokenSource::File(file), false),
            (TokenSource::Printed("secret".into()), true),
        ] {
            let text = introduction(&config, "PEM", Some(Permission::Pull), Some(&source));
            assert_eq!(text.contains("secret"), is_printed, "{text}");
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
                let has = |text: &str| text.lines().any(|it| it.trim().starts_with(setting));
                assert!(has(ci) && !has(developers), "{setting} in {text}");
            }
        }
    }
}
