//! Three nodes on loopback, created as `docs/operations/machines.md` says, behind HAProxy in TCP mode.

use std::{fs, net::SocketAddr, path::PathBuf, process::Command};

use anyhow::Result;
use tonic::{
    Code, Request,
    transport::{Certificate, Channel, ClientTlsConfig},
};
use weir_chaos_tests::{
    Trial,
    harness::{
        ports,
        process::{self, Process},
        program,
        runtime::single_threaded,
        tools::require,
        wait::eventually,
    },
    workloads::{load::content::Digest, requests},
};
use weir_proto::asset::{
    FetchBlobRequest, PushBlobRequest, fetch_client::FetchClient, push_client::PushClient,
};

use super::TIMEOUT;

/// The health check of the examples.
pub(super) const HEALTHY: &str = "status | grep 'safe to stop: any one node'";

/// A cluster with TLS and access rules. Its files are in the trial's directory: `ca.pem`,
/// `push.token`, and `N.pid` for each node.
pub(super) struct SecureCluster {
    pub(super) trial: Trial,
    pub(super) weir: PathBuf,
    pub(super) route: String,
    /// Client, peer and admin address of each node.
    pub(super) addresses: [[SocketAddr; 3]; 3],
    nodes: [Option<Process>; 3],
    _balancer: Process,
}

impl SecureCluster {
    pub(super) fn start(trial: &Trial) -> Result<SecureCluster> {
        let addresses = [ports::free()?, ports::free()?, ports::free()?];
        let [front] = ports::free()?;
        let mut cluster = SecureCluster {
            trial: trial.clone(),
            weir: program::weir(trial)?,
            route: format!("https://localhost:{}", front.port()),
            addresses,
            nodes: [None, None, None],
            _balancer: start_balancer(trial, front, &addresses.map(|[client, ..]| client))?,
        };
        let secret = Digest::of(&rand::random::<[u8; 32]>()).hex();
        fs::write(cluster.file("join.secret"), secret)?;
        let peers = addresses.map(|[_, peer, _]| peer.to_string()).join(",");
        for (number, [client, peer, admin]) in addresses.into_iter().enumerate() {
            let config = format!(
                "node = {{ name = 'cache-{number}', zone = 'z{number}', data = 'data-{number}' }}\n\
                 listen = {{ client = '{client}', peer = '{peer}', admin = '{admin}' }}\n\
                 advertise = {{ client = '{client}', peer = '{peer}', admin = '{admin}' }}\n\
                 tls.names = ['localhost', '127.0.0.1']\n\
                 store.capacity = 1073741824\n"
            );
            fs::write(cluster.file(&format!("{number}.toml")), config)?;
            let create = [
                "--create",
                "--public",
                "--join-secret",
                "join.secret",
                "--peers",
                &peers,
            ];
            cluster.start_node(number, &create)?;
        }
        eventually("three healthy nodes", TIMEOUT, || {
            let status = cluster.weir("status")?;
            anyhow::ensure!(status.contains("3 nodes in 3 zones"), "{status}");
            cluster.weir(HEALTHY).map(drop)
        })?;
        cluster.weir("client-config --print-ca > ca.pem")?;
        cluster.weir("client-token create push --may push > push.token")?;
        Ok(cluster)
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.trial.dir().join(name)
    }

    /// Returns the shell command that runs `weir` as an operator on the first machine.
    pub(super) fn weir_command(&self, arguments: &str) -> String {
        let weir = self.weir.display();
        let admin = self.addresses[0][2];
        format!("WEIR_NODE=http://{admin} \"{weir}\" {arguments}")
    }

    pub(super) fn weir(&self, arguments: &str) -> Result<String> {
        let mut sh = Command::new("sh");
        sh.args(["-c", &self.weir_command(arguments)]);
        sh.current_dir(self.trial.dir());
        let log = self.file("weir.log");
        fs::write(&log, "")?;
        process::run(&self.trial, "weir", sh, &log, TIMEOUT)
    }

    /// Acts as the service manager: starts each node for which a heal command has created
    /// `N.start`.
    pub(super) fn start_requested_nodes(&mut self) -> Result<()> {
        for number in 0..3 {
            if fs::remove_file(self.file(&format!("{number}.start"))).is_ok() {
                self.start_node(number, &[])?;
            }
        }
        Ok(())
    }

    /// Points a ref at the empty blob.
    pub(super) fn push(&self, instance: &str, uri: &str) -> Result<()> {
        let mut request = Request::new(PushBlobRequest {
            instance_name: instance.into(),
            ..requests::push(&[uri], Digest::of(b""))
        });
        let token = fs::read_to_string(self.file("push.token"))?;
        let header = format!("Bearer {}", token.trim()).parse()?;
        request.metadata_mut().insert("authorization", header);
        single_threaded()?.block_on(async {
            let mut client = PushClient::new(self.connect().await?);
            client.push_blob(request).await?;
            Ok(())
        })
    }

    /// Returns `true` if any of these refs is served.
    pub(super) fn serves(&self, instance: &str, uris: &[String]) -> Result<bool> {
        let request = FetchBlobRequest {
            instance_name: instance.into(),
            ..requests::fetch(uris)
        };
        single_threaded()?.block_on(async {
            let mut client = FetchClient::new(self.connect().await?);
            match client.fetch_blob(request).await {
                Err(status) if status.code() == Code::NotFound => Ok(false),
                response => Ok(response?.into_inner().blob_digest.is_some()),
            }
        })
    }

    async fn connect(&self) -> Result<Channel> {
        let ca = Certificate::from_pem(fs::read(self.file("ca.pem"))?);
        let endpoint = Channel::from_shared(self.route.clone())?;
        let endpoint = endpoint.tls_config(ClientTlsConfig::new().ca_certificate(ca))?;
        Ok(endpoint.connect().await?)
    }

    fn start_node(&mut self, number: usize, options: &[&str]) -> Result<()> {
        self.nodes[number] = None;
        let mut serve = Command::new(&self.weir);
        serve.args(["serve", "--config", &format!("{number}.toml")]);
        serve.args(options).current_dir(self.trial.dir());
        let log = self.file(&format!("{number}.log"));
        let node = Process::spawn(&self.trial, "weir serve", serve, &log)?;
        fs::write(self.file(&format!("{number}.pid")), node.pid().to_string())?;
        self.nodes[number] = Some(node);
        Ok(())
    }
}

fn start_balancer(trial: &Trial, front: SocketAddr, nodes: &[SocketAddr]) -> Result<Process> {
    let mut config = format!(
        "global\n maxconn 256\n\
         listen weir\n mode tcp\n bind {front}\n balance roundrobin\n option redispatch 1\n\
         timeout connect 1s\n timeout client 1h\n timeout server 1h\n"
    );
    for (number, address) in nodes.iter().enumerate() {
        config += &format!(" server cache-{number} {address}\n");
    }
    let file = trial.dir().join("haproxy.cfg");
    fs::write(&file, config)?;
    let mut haproxy = Command::new(require("haproxy", "haproxy")?);
    haproxy.args(["-db", "-f"]).arg(file);
    Process::spawn(trial, "haproxy", haproxy, &trial.dir().join("haproxy.log"))
}
