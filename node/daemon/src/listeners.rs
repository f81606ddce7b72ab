//! The ports of a node, bound as its configuration says.

use std::{iter, net::SocketAddr, sync::Arc};

use futures::future::try_join_all;
use tracing::{info, warn};
use weir_auth::tls::Tls;
use weir_core::{disk::open_files::OpenFiles, shortage::Resource};
use weir_listener::listen::{ConnectionLimits, Listener, PortSettings};
use weir_net::http2::WindowBudget;

use crate::{config::Config, data_dir::DataDir};

pub(crate) struct Listeners {
    pub clients: Vec<Listener>,
    pub peer: Listener,
    pub admin: Listener,
}

impl Listeners {
    pub(crate) async fn bind(config: &Config, tls: Option<&Arc<Tls>>) -> anyhow::Result<Self> {
        let listen = &config.listen;
        if listen.public_admin && tls.is_none() && listen.trusted_proxies.is_empty() {
            warn!(
                "listen.public_admin has no effect without TLS; set acme.domains, tls.names or \
                 tls.certificate"
            );
        }
        let window = config.api.upload_window_bytes;
        let peer = PortSettings::peer(listen.peer).with_upload_window(window);
        let outside = |port: PortSettings| {
            let port = port
                .with_tls(&config.tls, tls)
                .with_names(config.host_names());
            port.with_trusted_proxies(&listen.trusted_proxies)
        };
        let admin = outside(PortSettings::admin(listen.admin));
        let bind = |port: PortSettings| Listener::bind(port.with_connections(listen.connections));
        let clients = iter::once(&listen.client).chain(&listen.client_extra);
        let client =
            |address: &SocketAddr| PortSettings::client(*address).with_upload_window(window);
        let connections = connections_per_client_port(config);
        let unread = WindowBudget::new(config.api.memory_shares().unread);
        let clients = clients.map(|address| {
            let port = outside(client(address)).with_stop_limit(config.shutdown.grace());
            let port = port.with_public_admin(listen.public_admin);
            let port = port.with_gzip(listen.gzip_ports.contains(&address.port()));
            Listener::bind(port.with_client_limits(connections, &config.api, &unread))
        });
        Ok(Self {
            clients: try_join_all(clients).await?,
            peer: bind(peer).await?,
            admin: bind(admin).await?,
        })
    }
}

/// Loads the certificates of the client and admin ports. Returns `None` if they have no TLS.
pub(crate) fn client_tls(config: &Config, data: &DataDir) -> anyhow::Result<Option<Arc<Tls>>> {
    let issue = |names| data.ca()?.issue_for_clients(names);
    Ok(Tls::load(
        &config.tls,
        config.certificate_names().map(issue).transpose()?,
    )?)
}

/// Returns the connection limits of each client port: `listen.connections`, or fewer if that many
/// could exhaust the process's memory or open files.
fn connections_per_client_port(config: &Config) -> ConnectionLimits {
    let files = OpenFiles::of_process();
    let wanted = config.listen.connections;
    let ports = 1 + config.listen.client_extra.len();
    let memory_bytes = config.api.memory_shares().connections / ports as u64;
    let limits = ConnectionLimits::within(wanted, memory_bytes, files.client_connections / ports);
    let allowed = limits.open;
    match limits.limited_by {
        Some(Resource::OpenFiles) => warn!(
            "the limit of {} open files allows {allowed} connections on a client port, not the \
             {wanted} of listen.connections; raise it to {} (LimitNOFILE, ulimit -Hn)",
            files.limit,
            OpenFiles::limit_for(wanted.saturating_mul(ports))
        ),
        Some(_) => info!(
            "the memory limit allows {allowed} connections on a client port, not the {wanted} of \
             listen.connections"
        ),
        None => {}
    }
    limits
}
