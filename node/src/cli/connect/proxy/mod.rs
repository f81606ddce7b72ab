//! `weir proxy`: a local address for a distant cache.

mod child;
mod directory;
mod server;

use std::{ffi::OsString, io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context;
use clap::Args;
use tokio::time::timeout;
use weir_core::types::{
    instance_name::InstanceScope,
    units::{display::bytes_text, parse_bytes},
};
use weir_listener::listen::RunningServer;
use weir_proxy::Traffic;
use weir_web::client_config::{
    client::{Client, PROXY_PORT, Role},
    tools::Tool,
};

use self::{
    child::Signals,
    directory::{Directory, MIN_BYTES},
    server::Cache,
};
use crate::cli::{
    say,
    shared::{
        connection::{ClientArgs, address::Address},
        runner::Exit,
        terminal::note,
    },
};

/// Time for which the start waits to learn whether the credentials may push.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// Serve a distant cache on this machine, with fewer round trips and fewer bytes
///
/// Listens on 127.0.0.1, for this user and root, and prints BuildStream's configuration.
/// For another tool, run a command such as `weir client-config bazel --proxy`. The proxy adds the
/// credentials and TLS, and reads the token file again when it changes.
///
/// If you give a COMMAND, the proxy runs it with the proxy's address in WEIR_PROXY_URL. The build
/// tool must be configured for that address, and `weir client-config --proxy` reads the variable.
/// The proxy ends when the command does, and exits with the command's exit code.
///
/// The cache answers every lookup and acknowledges every write. The proxy keeps only blobs, in a
/// directory that can be deleted at any time. The server need not be Weir.
///
/// Examples:
///   weir proxy https://cache.example --token-file ~/.config/weir/token
///   weir proxy https://cache.example -- ./ci-build.sh
#[derive(Args)]
#[command(verbatim_doc_comment)]
#[command(mut_arg("instance", |arg| arg.help("Instance name in the printed configuration")))]
pub(crate) struct Proxy {
    /// Client address of the cache
    #[arg(value_name = "URL")]
    url: Address,
    /// Port to listen on, or 0 for a free one. Default: 8978, or with a COMMAND a free one if that
    /// is taken
    #[arg(long)]
    port: Option<u16>,
    /// Directory for the blobs. Default: ~/.cache/weir, or weir in XDG_CACHE_HOME
    #[arg(long, value_name = "DIR")]
    cache_dir: Option<PathBuf>,
    /// Disk space that this proxy may use, at least 64MiB
    #[arg(long, value_name = "SIZE", default_value = "10GiB", value_parser = cache_size)]
    cache_size: u64,
    #[command(flatten)]
    client: ClientArgs,
    /// The build to run, and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Proxy {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        InstanceScope::new(&self.client.instance).context("--instance")?;
        anyhow::ensure!(
            self.client.instance.is_empty() || self.command.is_empty(),
            "--instance has no effect on a COMMAND, whose build tool names the instance; give the \
             option to `weir client-config` instead"
        );
        let cache = Arc::new(Cache::new(self.url.clone(), self.client.clone())?);
        let mut signals = Signals::catch()?;
        let directory = Directory::open(self.cache_dir.clone(), self.cache_size).await;
        let local_port = cache.local_port();
        let proxy = weir_proxy::Proxy::new(cache, Arc::clone(&directory) as _);
        let (address, server) = self.listen(&proxy).await?;
        anyhow::ensure!(
            local_port != Some(address.port()),
            "{} is the proxy's own address; give it the address of the cache",
            self.url
        );
        let url = format!("http://{address}");
        let outcome = match self.command.split_first() {
            Some((program, arguments)) => child::run(program, arguments, &url, signals).await,
            None => {
                self.print_config(&proxy, url).await;
                signals.next().await;
                0
            }
        };
        server.stop().await;
        directory.close().await;
        note(&summary(proxy.traffic()));
        match outcome {
            0 => Ok(()),
            code => Err(Exit(code).into()),
        }
    }

    async fn listen(
        &self,
        proxy: &Arc<weir_proxy::Proxy>,
    ) -> anyhow::Result<(SocketAddr, RunningServer)> {
        let port = self.port.unwrap_or(PROXY_PORT);
        let error = match proxy.listen(port).await {
            Ok(listening) => return Ok(listening),
            Err(error) => error,
        };
        let cause = error.root_cause();
        let is_taken = cause.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::AddrInUse);
        anyhow::ensure!(
            is_taken && self.port.is_none() && !self.command.is_empty(),
            "cannot listen on 127.0.0.1:{port}: {cause}; choose another port with --port"
        );
        let (address, server) = proxy.listen(0).await?;
        note(&format!(
            "warning: port {port} is taken, so this proxy is at http://{address}. Only a \
             configuration that the command makes from WEIR_PROXY_URL uses it"
        ));
        Ok((address, server))
    }

    async fn print_config(&self, proxy: &weir_proxy::Proxy, url: String) {
        let instance = &self.client.instance;
        let may_push = timeout(GREETING_TIMEOUT, proxy.may_push(instance)).await;
        let role = if may_push.unwrap_or(false) {
            Role::Push
        } else {
            Role::ReadOnly
        };
        let client = Client::of_proxy(url, role, instance.clone());
        say(Tool::BuildStream.output(&client).config.trim_end());
        note(&format!(
            "{} is served at {} until you press Ctrl-C. For another tool, run a command such as \
             `weir client-config bazel --proxy`.",
            self.url, client.url
        ));
    }
}

fn cache_size(text: &str) -> anyhow::Result<u64> {
    let bytes = parse_bytes(text)?;
    anyhow::ensure!(
        bytes >= MIN_BYTES,
        "expected at least {}",
        bytes_text(MIN_BYTES)
    );
    Ok(bytes)
}

fn summary(traffic: Traffic) -> String {
    if traffic.link_bytes == 0 {
        return "weir proxy transferred nothing to or from the cache".into();
    }
    let saved = traffic.client_bytes.saturating_sub(traffic.link_bytes);
    format!(
        "weir proxy saved {}: builds transferred {}, and {} crossed the network",
        bytes_text(saved),
        bytes_text(traffic.client_bytes),
        bytes_text(traffic.link_bytes)
    )
}
