//! BuildStream's configuration of cache servers.

use std::path::{Path, PathBuf};

use super::install::Release;

/// Retry settings for BuildStream 2, with which a lost node or an election delays a build by a few
/// seconds but does not fail it. `retry-delay` is in milliseconds and doubles with each retry. The
/// other times are in seconds.
const CONNECTION: &str = "    connection-config:\n      keepalive-time: 5\n      retry-limit: 8\n      \
                          retry-delay: 250\n      request-timeout: 30\n";

/// Services of a remote that BuildStream 2 uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Remote Asset and CAS.
    All,
    /// Remote Asset only.
    Index,
    /// CAS only.
    Storage,
    /// Remote Asset and CAS, without `push: true`.
    PullOnly,
}

/// A cache server in BuildStream's configuration.
#[derive(Clone, Debug)]
pub struct Remote {
    pub url: String,
    /// The services that BuildStream uses on this server.
    pub part: Part,
    /// TLS files, if the server uses TLS.
    pub auth: Option<Auth>,
}

/// The files that a client needs to connect with TLS.
#[derive(Clone, Debug)]
pub struct Auth {
    /// The CA of the server.
    pub server_ca: PathBuf,
    /// The client's credentials, or `None` for an anonymous client.
    pub own: Option<Credentials>,
}

/// Credentials of a client.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// A certificate and its key.
    Certificate(PathBuf, PathBuf),
    /// A file with a token.
    Token(PathBuf),
}

impl Remote {
    /// Returns a remote for both services, without TLS.
    pub fn all(url: &str) -> Remote {
        Remote {
            url: url.to_owned(),
            part: Part::All,
            auth: None,
        }
    }
}

/// The cache servers that a machine is configured with. All have `push: true`, except for
/// [`Part::PullOnly`].
#[derive(Clone, Debug, Default)]
pub struct Remotes {
    /// Artifact servers.
    pub artifacts: Vec<Remote>,
    /// Source servers. BuildStream 1 does not support them.
    pub sources: Vec<Remote>,
}

impl Remotes {
    /// Returns a configuration without servers.
    pub fn none() -> Remotes {
        Remotes::default()
    }

    /// Returns one server for artifacts.
    pub fn artifacts(url: &str) -> Remotes {
        Remotes {
            artifacts: vec![Remote::all(url)],
            sources: Vec::new(),
        }
    }

    /// Returns one server for artifacts, listed twice as in docs/buildstream.md. BuildStream drops
    /// the first entry if the server cannot accept pushes, and the second keeps pulls working.
    pub(crate) fn artifacts_listed_twice(url: &str) -> Remotes {
        let mut remotes = Remotes::artifacts(url);
        remotes.artifacts.push(Remote {
            part: Part::PullOnly,
            ..Remote::all(url)
        });
        remotes
    }

    /// Returns one server for artifacts and sources.
    pub fn everything(url: &str) -> Remotes {
        Remotes {
            artifacts: vec![Remote::all(url)],
            sources: vec![Remote::all(url)],
        }
    }

    /// Returns BuildStream's user configuration for these servers, with all caches under `home`.
    pub(super) fn config(&self, release: Release, home: &Path) -> String {
        match release {
            Release::OneFour | Release::One => {
                let home = home.display();
                let mut text = format!(
                    "sourcedir: {home}/cache/sources\nbuilddir: {home}/cache/build\n\
                     artifactdir: {home}/cache/artifacts\nlogdir: {home}/logs\n"
                );
                if !self.artifacts.is_empty() {
                    text += "artifacts:\n";
                }
                for remote in &self.artifacts {
                    let push = remote.part != Part::PullOnly;
                    text += &format!("- url: {}\n  push: {push}\n", remote.url);
                }
                text
            }
            Release::Two => {
                directory_settings(home)
                    + &section("artifacts", &self.artifacts)
                    + &section("source-caches", &self.sources)
            }
        }
    }
}

/// Returns the settings that put BuildStream 2's caches and logs under `home`.
pub(super) fn directory_settings(home: &Path) -> String {
    let home = home.display();
    format!("cachedir: {home}/cache\nlogdir: {home}/logs\n")
}

fn section(name: &str, remotes: &[Remote]) -> String {
    // The section is needed even without servers, to override the project's caches.
    let mut text = format!("{name}:\n  override-project-caches: true\n");
    if !remotes.is_empty() {
        text += "  servers:\n";
    }
    for remote in remotes {
        let part = match remote.part {
            Part::All | Part::PullOnly => "all",
            Part::Index => "index",
            Part::Storage => "storage",
        };
        let push = remote.part != Part::PullOnly;
        text += &format!(
            "  - url: {}\n    type: {part}\n    push: {push}\n{CONNECTION}",
            remote.url
        );
        if let Some(Auth { server_ca, own }) = &remote.auth {
            text += &format!("    auth:\n      server-cert: {}\n", server_ca.display());
            text += &match own {
                None => String::new(),
                Some(Credentials::Certificate(certificate, key)) => {
                    let certificate = certificate.display();
                    let key = key.display();
                    format!("      client-cert: {certificate}\n      client-key: {key}\n")
                }
                Some(Credentials::Token(file)) => {
                    format!("      access-token: {}\n", file.display())
                }
            };
        }
    }
    text
}
