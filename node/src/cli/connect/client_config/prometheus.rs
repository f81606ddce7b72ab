//! `weir client-config prometheus`: a scrape job with one target for each node.
//!
//! The targets are listed rather than discovered by DNS, because only the nodes know the names and
//! zones that the alerts and the Grafana dashboard show.

use anyhow::{bail, ensure};
use serde_json::json;
use weir_auth::access::Permission;
use weir_monitor::status::ClusterStatus;
use weir_net::address::host_and_port;
use weir_web::client_config::client::Auth;

use super::ClientConfig;
use crate::cli::{
    NodeArgs,
    shared::{connection::members::Members, errors::explain, terminal::warn_once},
};

const DEFAULT_DIR: &str = "/etc/prometheus";

struct Job {
    members: Members,
    /// The value of the label `cluster`.
    cluster: String,
    has_tls: bool,
    /// The name in the certificates of all nodes, if they share one.
    server_name: Option<String>,
    private_ca: bool,
    auth: Auth,
    dir: String,
}

pub(super) async fn print(options: &ClientConfig) -> anyhow::Result<()> {
    ensure!(
        !options.push
            && options.instance.is_empty()
            && options.index.is_none()
            && options.storage.is_none(),
        "--push, --instance, --index and --storage are for build tools, not for Prometheus"
    );
    let job = Job::query(options).await?;
    let yaml = job.to_yaml();
    let document = json!({ "tool": "prometheus", "auth": job.auth, "config": yaml });
    options.output.report(yaml.trim_end(), &document);
    Ok(())
}

impl Job {
    async fn query(options: &ClientConfig) -> anyhow::Result<Self> {
        let node = NodeArgs {
            node: options.url.as_ref().unwrap_or(&options.node.node).clone(),
            ..options.node.clone()
        };
        let (status, ca) = node.status_and_ca().await?;
        let members = Members::locate(&node, &status).await?;
        report_missing(&members, &status)?;
        let Some(sample) = members.get(&status.seen_by).or(members.found.first()) else {
            bail!("{} is not a member of its cluster yet", node.node);
        };
        let server_name = if members.is_public {
            shared(
                members
                    .found
                    .iter()
                    .map(|member| member.target.endpoint.host.clone()),
            )
        } else {
            shared(
                status
                    .nodes
                    .iter()
                    .filter_map(|node| Some(host_and_port(&node.client).ok()?.0)),
            )
        };
        let host = server_name.as_ref().unwrap_or(&sample.target.endpoint.host);
        let is_issued = ca.is_some_and(|(_, names)| names.cover(host));
        let private_ca = is_issued || options.private_ca || node.credentials.has_ca();
        let has_tls = members.is_public || sample.status.certificate_seconds.is_some();
        let is_open = !members.is_public
            && options
                .anonymous_permission(&sample.address, "")
                .await
                .is_ok_and(|may| may >= Some(Permission::Monitor));
        let auth = match options.auth {
            Some(Auth::None) if members.is_public => {
                bail!("client ports serve no metrics without credentials; omit --auth none")
            }
            Some(Auth::Certificate) if !has_tls => {
                bail!("--auth certificate needs TLS on the nodes")
            }
            Some(auth) => auth,
            None if is_open => Auth::None,
            None => Auth::Token,
        };
        options.check_encryption(auth, &sample.address, has_tls)?;
        if !members.is_public && sample.target.endpoint.is_loopback() {
            warn_once(&members.obstacle(&sample.status));
        }
        Ok(Self {
            // A name is preferred because the cluster id changes with a recovery or a restore.
            cluster: server_name.clone().unwrap_or(status.cluster),
            members,
            has_tls,
            server_name,
            private_ca: private_ca && !options.public_ca,
            auth,
            dir: options.dir(DEFAULT_DIR, false)?,
        })
    }

    /// Formats the scrape job. Values are written as JSON strings, which YAML reads unchanged.
    fn to_yaml(&self) -> String {
        let mut yaml = "# Add this job to prometheus.yml. Print it again when nodes or their addresses change.\n\
                        scrape_configs:\n- job_name: weir\n".to_owned();
        if self.has_tls {
            yaml += "  scheme: https\n";
            yaml += &self.tls_config();
        }
        if self.auth == Auth::Token {
            yaml += &format!(
                "  authorization:\n    credentials_file: {}\n",
                self.file("weir.token")
            );
        }
        yaml += "  static_configs:\n";
        let found = self.members.found.iter().map(|member| {
            let zone = json!(member.status.zone);
            let name = json!(member.status.name);
            (
                json!(member.address),
                format!(", zone: {zone}, instance: {name}"),
            )
        });
        let unidentified = self
            .members
            .unidentified
            .iter()
            .map(|(socket, _)| (json!(socket), String::new()));
        let cluster = json!(self.cluster);
        for (address, labels) in found.chain(unidentified) {
            yaml +=
                &format!("  - targets: [{address}]\n    labels: {{cluster: {cluster}{labels}}}\n");
        }
        yaml
    }

    fn tls_config(&self) -> String {
        let mut keys = String::new();
        if let Some(name) = &self.server_name {
            keys += &format!("    server_name: {}\n", json!(name));
        }
        if self.private_ca {
            keys += "    # With tls.names, `weir client-config --print-ca` prints this file.\n";
            keys += &format!("    ca_file: {}\n", self.file("weir-ca.pem"));
        }
        if self.auth == Auth::Certificate {
            keys += &format!("    cert_file: {}\n", self.file("weir.crt"));
            keys += &format!("    key_file: {}\n", self.file("weir.key"));
        }
        if keys.is_empty() {
            keys
        } else {
            format!("  tls_config:\n{keys}")
        }
    }

    fn file(&self, name: &str) -> String {
        json!(format!("{}/{name}", self.dir)).to_string()
    }
}

/// Warns of each member that was not found, and fails if none was.
fn report_missing(members: &Members, status: &ClusterStatus) -> anyhow::Result<()> {
    for node in status
        .nodes
        .iter()
        .filter(|node| members.get(&node.name).is_none())
    {
        let text = format!(
            "no target was found for {}: {}",
            node.name,
            members.obstacle(node)
        );
        ensure!(!members.found.is_empty(), text);
        warn_once(&text);
    }
    for (socket, error) in &members.unidentified {
        let reason = explain(error);
        warn_once(&format!(
            "{socket} is listed without a name and zone: {reason}"
        ));
    }
    Ok(())
}

/// Returns the common host if all hosts are equal.
fn shared(mut hosts: impl Iterator<Item = String>) -> Option<String> {
    hosts
        .next()
        .filter(|first| hosts.all(|host| host == *first))
}
