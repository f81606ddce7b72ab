//! `weir init`: creates the first node of a new cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::Args;
use weir_admin::joining::check_domains_are_free;
use weir_auth::tls::ClusterCa;
use weir_daemon::data_dir::{DataDir, Founding};
use weir_metadata::{Settings, archive::signing::Fingerprint};
use weir_net::outbound::{Outbound, OutboundConfig};

use crate::cli::{
    ConfigArgs, Output,
    founding::{
        JoinSecretArgs, check, empty_volume::start_hint, first_rules::first_rules, id_for, init,
        missing_tls, restore::Restorable,
    },
    shared::{
        backups::source::Source,
        bucket_args::BucketArgs,
        runner,
        settings::{self, apply_setting},
    },
};

/// Create a new cluster with this machine as its first node
///
/// Run it once per cluster; all other nodes use `weir join`. It only creates the
/// data directory: start the node with `weir serve`. It is rejected if a cluster already
/// responds under acme.domains.
///
/// The cluster is private: pulls and pushes need a token from `weir client-token create`.
///
/// Examples:
///   weir init --config /etc/weir/weir.toml
///   weir serve --config /etc/weir/weir.toml
///   weir init --restore s3://backups/weir --credentials /etc/weir/bucket.ini --fingerprint "$FINGERPRINT"
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Init {
    #[command(flatten)]
    config: ConfigArgs,

    /// A cluster setting, e.g. replicas=3, write_quorum=2, lease=3h,
    /// refs.reads=linearizable, refs.patience=5s (may be repeated)
    #[arg(long = "setting", value_name = "NAME=VALUE")]
    settings: Vec<String>,

    #[command(flatten)]
    secret: JoinSecretArgs,

    /// Let anyone pull. With --restore, keep the anonymous access in a backup of release 1.4 or
    /// earlier
    #[arg(long, conflicts_with = "access")]
    public: bool,
    /// The default: pulls and pushes need a token
    #[arg(long = "private", conflicts_with_all = ["public", "access", "restore"])]
    _private: bool,
    /// Start with these access rules, in the format of `weir access`
    #[arg(long, value_name = "FILE", conflicts_with = "restore")]
    access: Option<PathBuf>,

    /// Keep the blobs in the data directory of a node whose cluster is lost
    ///
    /// The node also keeps its id, so no blob moves. The old cluster's state is moved to
    /// DATA/left. To keep the refs as well, use `weir recover`, or add --restore.
    #[arg(long)]
    keep_blobs: bool,

    /// Start with the refs, settings and rules from a `weir backup` file (- is standard input), or
    /// from the archive at s3://BUCKET/PREFIX
    ///
    /// Its access rules and purges apply from the first request; purges and revocations made
    /// after it are undone. From an archive, the newest backup is
    /// used unless the URL names one, and the node serves archived refs at once. If other
    /// nodes still have their volumes, add --setting initial_nodes=NUMBER to wait for them.
    #[arg(long, value_name = "FILE|URL")]
    restore: Option<PathBuf>,

    /// Accept the backup only if the key with this fingerprint, which `weir archive set` prints,
    /// has signed it or vouches for it
    #[arg(long, value_name = "HEX", requires = "restore")]
    fingerprint: Option<Fingerprint>,

    /// Accept a backup from a bucket without knowing which cluster has written it
    #[arg(long, requires = "restore")]
    unverified: bool,

    /// Reuse this cluster CA instead of creating one: the ca.pem in a node's data
    /// directory. Clients that trust it keep working
    #[arg(long = "cluster-ca", value_name = "FILE")]
    ca: Option<PathBuf>,

    #[command(flatten)]
    output: Output,

    #[command(flatten)]
    bucket: BucketArgs,
}

impl Init {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let config = self.config.load()?;
        if config.outbound != OutboundConfig::default() {
            // The outbound settings are needed if the backup is in a bucket.
            Outbound::of_node(&config.outbound)?.install();
        }
        // The domains are not checked if the node exists, so that a repeated command gets the error
        // about that.
        if (self.keep_blobs || !DataDir::holds_node(&config.node.data)?)
            && let Err(in_use) = check_domains_are_free(&config.acme.domains).await
        {
            bail!(
                "{in_use}. Add this machine to it with a token from `weir join-token create`. To \
                 replace that cluster, stop its nodes first; for a separate one, change acme.domains"
            );
        }
        let backup = self.backup().await?;
        let mut settings = match &backup {
            Some(backup) => backup.settings(self.keep_blobs)?,
            None => Settings::default(),
        };
        for text in &self.settings {
            apply_setting(&mut settings, text)?;
        }
        check(&settings)?;
        settings::warn(&self.settings);
        let nodes = settings.initial_nodes;
        let founding = Founding {
            settings,
            access: first_rules(self.access.as_deref(), self.public)?,
            join_token: self.secret.token()?,
        };
        // The CA is read first, because `id_for` may move its file out of the way.
        let ca = match &self.ca {
            Some(file) => read_ca(file)?,
            None => ClusterCa::create()?,
        };
        let node = id_for(&config, self.keep_blobs)?;
        let summary = backup.as_ref().map(Restorable::summary);
        let caveats = backup.as_ref().map(Restorable::caveats);
        let archive_hints = backup.as_ref().map(Restorable::archive_hints);
        let cluster = match backup {
            Some(backup) => {
                runner::blocking(|| backup.create(&config, founding, node, &ca)).await?
            }
            None => init(&config, founding, node, &ca)?,
        };
        let data = config.node.data.display();
        let mut lines = vec![format!("{data} is the first node of cluster {cluster}.")];
        if let Some(summary) = summary {
            lines.push(summary);
            lines.extend(caveats.iter().flat_map(|caveats| caveats.lines()));
            if nodes > 1 {
                lines.push(format!(
                    "It serves blobs once it has {nodes} nodes; let those that have their volumes \
                     join with --keep-blobs. For fewer: weir settings set initial_nodes=NUMBER"
                ));
            }
        }
        lines.push(start_hint(&self.config));
        if caveats.is_none() && self.access.is_none() {
            lines.push("Then create a token for CI: weir client-token create ci --may push".into());
        }
        lines.extend(missing_tls(&config).map(String::from));
        if let Some(hints) = archive_hints.filter(|hints| !hints.is_empty()) {
            lines.push(
                "To add nodes, run `weir join-token create` here, and `weir join` on each".into(),
            );
            lines.extend(hints);
        }
        let mut document = serde_json::json!({
            "cluster": cluster.to_string(), "node": node.to_string(), "data": data.to_string(),
        });
        if let Some(caveats) = &caveats {
            document["restore"] = serde_json::to_value(caveats)?;
        }
        self.output.report(lines.join("\n"), &document);
        caveats.map_or(Ok(()), |caveats| caveats.missing_backups.check())
    }

    async fn backup(&self) -> anyhow::Result<Option<Restorable>> {
        let Some(argument) = &self.restore else {
            ensure!(
                self.bucket.is_empty(),
                "the options of a bucket need --restore; to add an archive to a new cluster, run \
                 `weir archive set` once it has started"
            );
            return Ok(None);
        };
        let mut source = Source::parse(argument, &self.bucket, self.fingerprint.clone())?;
        source.may_be_unverified = self.unverified;
        Restorable::open(&source, self.public).await.map(Some)
    }
}

/// Reads the CA of an earlier cluster, and checks that it can sign. The file that clients get has
/// the same name, but no key.
fn read_ca(file: &Path) -> anyhow::Result<ClusterCa> {
    let ca = ClusterCa::read(file)?.without_rotation();
    let signed = ca.issue_for_clients(vec!["localhost".into()]);
    signed.map(|_| ca).with_context(|| {
        format!(
            "{} does not contain a CA with its private key; use ca.pem from a node's data \
             directory, not the certificate for clients",
            file.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ca_without_its_private_key_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let ca = ClusterCa::create().unwrap();
        let file = dir.path().join("ca.pem");
        ca.write(&file).unwrap();
        assert_eq!(read_ca(&file).unwrap().pem(), ca.pem());
        std::fs::write(&file, ca.public_pem()).unwrap();
        let error = read_ca(&file).map(drop).unwrap_err().to_string();
        assert!(error.contains("private key"), "{error}");
    }
}
