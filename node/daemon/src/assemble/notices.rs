//! Warnings for the log and the status about start options and labels that differ from the
//! cluster's.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use weir_admin::joining::JoinSecret;
use weir_auth::access::{Access, StoredRules, edit};
use weir_core::{
    NodeId,
    clock::unix_now,
    task::{spawn, spawn_blocking},
    text_file,
    types::printable::printable,
};
use weir_metadata::{ClusterState, Settings};

use crate::{
    config::{Config, NodeConfig, StartOptions},
    data_dir::{DataDir, Founding, Origin},
};

/// Maximum delay before the notices reflect a file that was edited or deleted.
const FILE_INTERVAL: Duration = Duration::from_secs(30);

/// How long before the expiry of its join secret a node says so, in seconds.
const REJOIN_NOTICE_SECONDS: u64 = 30 * 86_400;

/// Keeps the notices of this node up to date, and logs each when it appears.
pub(super) fn watch(
    config: &Config,
    data: &DataDir,
    mut states: watch::Receiver<Arc<ClusterState>>,
) -> watch::Receiver<Vec<String>> {
    let options = &config.start;
    let me = data.identity().node;
    let checks = Arc::new(Checks {
        me,
        node: config.node.clone(),
        options: options.clone(),
        founding: match &data.identity().origin {
            Origin::Founder(founding) => Some(founding.clone()),
            Origin::Joined => None,
        },
    });
    let (sender, receiver) = watch::channel(Vec::new());
    spawn(async move {
        while !sender.is_closed() {
            let known = states.wait_for(|state| state.cluster.is_some());
            let state = Arc::clone(&*known.await.ok()?);
            let checks = Arc::clone(&checks);
            let checked = Arc::clone(&state);
            let notices = spawn_blocking(move || checks.run(&checked)).await.ok()?;
            let before = sender.send_replace(notices.clone());
            for notice in notices.iter().filter(|notice| !before.contains(notice)) {
                tracing::warn!("{}", printable(notice));
            }
            let changed = states.wait_for(|now| {
                now.access != state.access
                    || now.settings != state.settings
                    || now.join_tokens != state.join_tokens
                    || now.members.get(&me) != state.members.get(&me)
            });
            if let Ok(Err(_)) = tokio::time::timeout(FILE_INTERVAL, changed).await {
                break;
            }
        }
        Some(())
    });
    receiver
}

struct Checks {
    me: NodeId,
    node: NodeConfig,
    options: StartOptions,
    /// The initial state with which this node created its cluster, if it did. An option that
    /// matches it has already taken effect.
    founding: Option<Founding>,
}

impl Checks {
    /// Returns the notices for a state of the cluster. This reads files, and so may block.
    fn run(&self, state: &ClusterState) -> Vec<String> {
        let mut notices = Vec::new();
        let is_public =
            || Access::read(&state.access.text).is_ok_and(|access| access.is_public_within(""));
        if self.options.private && state.version.is_finalized() && is_public() {
            notices.push(
                "WEIR_PRIVATE applies only to a new cluster, and the access rules let anonymous \
                 clients pull; change the rules, or set it to false"
                    .into(),
            );
        }
        notices.extend(self.access_file(&StoredRules::parse(&state.access.text).text));
        let settings = self.options.settings.iter();
        notices.extend(settings.filter_map(|text| self.setting(text, &state.settings)));
        let labels = self.options.given_labels.iter();
        notices.extend(labels.filter_map(|key| self.label(key, state)));
        notices.extend(self.rejoining(state));
        if self.options.has_join_token && self.founding.is_some() {
            notices.push(
                "WEIR_JOIN_TOKEN has no effect, because this volume holds the node that created \
                 this cluster; joining needs an empty volume"
                    .into(),
            );
        }
        notices
    }

    /// Says if this node could not rejoin by itself after losing its volume, now or soon.
    fn rejoining(&self, state: &ClusterState) -> Option<String> {
        let text = text_file::read(self.options.join_secret.as_ref()?);
        let secret = text.ok().and_then(|text| JoinSecret::parse(&text).ok());
        let problem = match secret.map(|secret| state.join_tokens.get(&secret.name())) {
            None => "cannot be read",
            Some(None) => "is unknown to the cluster, or has expired",
            Some(Some(token)) if token.nodes.len() >= token.uses as usize => {
                "is revoked or used up"
            }
            Some(Some(token)) if token.expires_at <= unix_now() => "has expired",
            Some(Some(token)) if token.expires_at <= unix_now() + REJOIN_NOTICE_SECONDS => {
                "expires within 30 days"
            }
            Some(Some(_)) => return None,
        };
        Some(format!(
            "the secret in WEIR_JOIN_SECRET {problem}, and without it this node cannot rejoin after \
             losing its volume; store that of a new token from `weir join-token create`"
        ))
    }

    /// Compares a label with the node table. The table takes precedence, or a restart would undo
    /// `weir node set`, and move blobs.
    fn label(&self, key: &str, state: &ClusterState) -> Option<String> {
        let own = &self.node;
        let known = state.members.get(&self.me)?;
        let label = key.strip_prefix("node.")?;
        let (configured, current) = match label {
            "name" => (own.name.clone(), known.name.clone()),
            "zone" => (own.zone.clone(), known.zone.clone()),
            "host" => (own.host.clone(), known.host.clone()),
            _ => (own.weight.to_string(), known.weight.to_string()),
        };
        let remedy = match label {
            "name" => "a node cannot be renamed, so restore its name".to_owned(),
            _ => format!(
                "correct the key, or run `weir node set {} --{label} {configured}`",
                known.name
            ),
        };
        (configured != current).then(|| {
            format!(
                "{key} ({}) is {configured}, but applies only to a new node, and this one has the \
                 {label} {current}; {remedy}",
                Config::variable(key)
            )
        })
    }

    fn access_file(&self, current: &str) -> Option<String> {
        let is_applied = text_file::read(self.options.access.as_ref()?).is_ok_and(|text| {
            let text = edit::complete(&text).unwrap_or(text);
            let first = self
                .founding
                .as_ref()
                .map(|founding| founding.access.trim());
            [Some(current.trim()), first].contains(&Some(text.trim()))
        });
        (!is_applied).then(|| {
            "WEIR_ACCESS applies only to a new cluster, and the access rules differ from that \
             file; change them with `weir access set`"
                .into()
        })
    }

    fn setting(&self, text: &str, current: &Settings) -> Option<String> {
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        let has_it = |settings: &Settings| {
            let mut changed = settings.clone();
            changed.set(name, value).is_ok() && changed == *settings
        };
        let is_applied = has_it(current)
            || self
                .founding
                .iter()
                .any(|founding| has_it(&founding.settings));
        let text = if name == "refs.index_only" {
            "its value for refs.index_only"
        } else {
            text
        };
        (!is_applied).then(|| {
            format!(
                "WEIR_SETTINGS applies only to a new cluster, and this one does not have {text}; \
                 change it with `weir settings set`"
            )
        })
    }
}
