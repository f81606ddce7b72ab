//! Checks of a configuration against this machine and its clients. They are warnings, since the
//! file may be meant for another machine or another user.

use std::{io, net::TcpListener, path::Path};

use rustix::fs::Access;
use rustls::{client::verify_server_name, pki_types::ServerName, server::ParsedCertificate};
use weir_auth::tls::read_identity;

use weir_daemon::{config::Config, data_dir::DataDir};

pub(super) fn warnings(config: &Config) -> Vec<String> {
    let data = data_directory(&config.node.data).err();
    let data = data.map(|reason| format!("node.data: {reason}"));
    let others = [data, no_pushes(config), uncovered_name(config)];
    let listeners = config.listen.all().into_iter().filter_map(|(key, address)| {
        // Binds port 0, because the running node may be using the configured port.
        let error = TcpListener::bind((address.ip(), 0)).err()?;
        Some(format!(
            "{key}: cannot listen on {} ({error}); expected an address of this machine, or 0.0.0.0",
            address.ip()
        ))
    });
    listeners.chain(others.into_iter().flatten()).collect()
}

fn data_directory(path: &Path) -> anyhow::Result<()> {
    let existing = path.ancestors().find(|path| path.exists());
    let existing = existing.unwrap_or(Path::new("."));
    let name = existing.display();
    anyhow::ensure!(existing.is_dir(), "{name} is not a directory");
    if let Err(error) = rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK) {
        let error = io::Error::from(error);
        anyhow::bail!("this user cannot write to {name} ({error}); the node's user has to");
    }
    if existing == path && !DataDir::holds_node(path)? {
        DataDir::check_empty(path)?;
    }
    Ok(())
}

fn no_pushes(config: &Config) -> Option<String> {
    let takes_pushes = config.has_client_tls() || config.tls.allow_insecure_push;
    (!takes_pushes && !config.listen.client.ip().is_loopback()).then(|| {
        "tls: without TLS, other machines can pull but not push; set tls.names or tls.certificate"
            .into()
    })
}

/// Returns a warning if the certificate does not cover the advertised client address, which `weir
/// client-config` prints for clients.
fn uncovered_name(config: &Config) -> Option<String> {
    let file = config.tls.certificate.as_ref()?;
    let (chain, _) = read_identity(file, config.tls.key.as_ref().unwrap_or(file)).ok()?;
    let certificate = ParsedCertificate::try_from(chain.first()?).ok()?;
    let address = config.addresses().client;
    let host = address.rsplit_once(':')?.0.trim_matches(['[', ']']);
    verify_server_name(&certificate, &ServerName::try_from(host).ok()?).err()?;
    Some(format!(
        "advertise.client: clients are told to use {host}, and {} is not valid for that name; set \
         it to a name in the certificate",
        file.display()
    ))
}
