//! Status, readiness and metrics of nodes, and waiting for a wanted state.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use serde_json::Value;
use tonic::{Code, transport::Endpoint};
use weir_proto::{
    asset::{PushBlobRequest, push_client::PushClient},
    cluster::{StatusRequest, admin_client::AdminClient},
    reapi::{GetCapabilitiesRequest, capabilities_client::CapabilitiesClient},
};

use super::Fleet;
use crate::{
    checkers::invariants::bounds::{self, Sample},
    faults::rig::namespace::NetworkGuard,
    harness::{runtime::single_threaded, wait::until},
};

/// Timeout of a health check.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of a call to an admin port. The node itself waits two seconds for unresponsive peers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// Timeout for a node to serve, or for a leader to be known, after a start or a fault. It allows
/// for a debug build on a busy machine.
const SERVE_TIMEOUT: Duration = Duration::from_secs(90);

/// Timeout until every blob is on its owners and nowhere else.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(240);

impl Fleet {
    /// Returns the cluster status as a node sees it, requested from the node's own namespace.
    pub fn status(&self, number: usize) -> Result<Value> {
        let admin = self.node(number).own_admin.clone();
        let query = async {
            let mut client = AdminClient::connect(admin).await?;
            let reply = client.status(StatusRequest {}).await?;
            Ok::<_, anyhow::Error>(reply.into_inner().json)
        };
        let json = self
            .call(number, RESPONSE_TIMEOUT, query)?
            .with_context(|| format!("{} does not respond", self.node(number).name))??;
        Ok(serde_json::from_str(&json)?)
    }

    /// Returns the memory, open files and threads of a running node.
    pub fn usage(&self, number: usize) -> Result<Sample> {
        let node = self.node(number);
        let sample = node.pid().and_then(bounds::sample);
        sample.with_context(|| format!("{} is not running", node.name))
    }

    /// Requests a page from a node's admin port, in the node's own namespace. Returns the status
    /// code and the body.
    pub fn get(&self, number: usize, path: &str) -> Result<(u16, String)> {
        let _inside = self.enter_namespace_of(number)?;
        let admin = &self.node(number).own_admin;
        let address = admin
            .strip_prefix("http://")
            .context("the admin URL is not plain HTTP")?;
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        // With HTTP/1.0, the response is not chunked and ends when the connection closes.
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply)?;
        let parts = reply.split_once("\r\n\r\n");
        let (head, body) = parts.with_context(|| format!("no response to {path}: {reply:?}"))?;
        let code = head
            .split_whitespace()
            .nth(1)
            .and_then(|code| code.parse().ok());
        Ok((code.context("no status code")?, body.to_owned()))
    }

    /// Returns the endpoint of a node's client port inside the node's own namespace.
    pub fn endpoint(&self, number: usize) -> Result<Endpoint> {
        let endpoint = Endpoint::from_shared(self.node(number).own_client.clone())?;
        Ok(if self.options.tls {
            endpoint.tls_config(self.client_tls()?)?
        } else {
            endpoint
        })
    }

    /// Returns `true` if a node serves clients, probed from its own namespace.
    pub fn serves(&self, number: usize) -> Result<bool> {
        if self.options.secure || !self.node(number).acme_settings.is_empty() {
            // The node's CA is not known until it serves, so TLS cannot be used here.
            return Ok(matches!(self.get(number, "/readyz"), Ok((200, _))));
        }
        let endpoint = self.endpoint(number)?;
        let probe = async {
            let channel = endpoint.connect().await.ok()?;
            let mut client = CapabilitiesClient::new(channel);
            let request = GetCapabilitiesRequest::default();
            client.get_capabilities(request).await.ok()
        };
        Ok(self.call(number, PROBE_TIMEOUT, probe)?.flatten().is_some())
    }

    /// Returns `true` if BuildStream would push through a node. At startup, BuildStream sends a
    /// push without URIs and expects INVALID_ARGUMENT.
    pub fn passes_push_probe(&self, number: usize) -> Result<bool> {
        let endpoint = self.endpoint(number)?;
        let probe = async {
            let mut client = PushClient::new(endpoint.connect().await?);
            anyhow::Ok(client.push_blob(PushBlobRequest::default()).await)
        };
        let response = self.call(number, RESPONSE_TIMEOUT, probe)?;
        let response = response.context("no response to the push probe")??;
        Ok(response.is_err_and(|status| status.code() == Code::InvalidArgument))
    }

    /// Returns the leader's number, according to the first healthy member that knows a leader.
    pub fn leader(&self) -> Result<Option<usize>> {
        for number in self.healthy() {
            let Ok(status) = self.status(number) else {
                continue;
            };
            let leads = |name: &str| self.nodes.iter().position(|node| node.name == name);
            if let Some(leader) = status["leader"].as_str().and_then(leads) {
                return Ok(Some(leader));
            }
        }
        Ok(None)
    }

    /// Returns the voters, according to the leader's status.
    pub fn voters(&self) -> Result<Vec<usize>> {
        let status = self.status(self.wait_leader()?)?;
        let mut voters = self.members();
        voters.retain(|number| votes(row(&status, &self.node(*number).name)));
        Ok(voters)
    }

    /// Waits until a node serves clients.
    pub fn wait_serving(&mut self, number: usize) -> Result<()> {
        let name = self.node(number).name.clone();
        until(format!("{name} to serve"), SERVE_TIMEOUT, || {
            self.ensure_running(number)?;
            Ok(self.serves(number)?.then_some(()))
        })
    }

    /// Waits until all members serve. Fails if one of them is not running.
    pub fn wait_all_serving(&mut self) -> Result<()> {
        for number in self.members() {
            self.wait_serving(number)?;
        }
        Ok(())
    }

    /// Waits until some member knows a leader, and returns its number.
    pub fn wait_leader(&self) -> Result<usize> {
        until("a leader", SERVE_TIMEOUT, || self.leader())
    }

    /// Like [`wait_leader`](Self::wait_leader), but waits for a leader other than `not`.
    pub fn wait_other_leader(&self, not: usize) -> Result<usize> {
        until("another leader", SERVE_TIMEOUT, || {
            Ok(self.leader()?.filter(|leader| *leader != not))
        })
    }

    /// See [`Options::may_fill`](super::Options::may_fill).
    #[must_use]
    pub fn may_fill(&self) -> bool {
        self.options.may_fill
    }

    /// Waits until a node's status satisfies the predicate, and returns that status.
    pub fn wait_status(
        &self,
        number: usize,
        what: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        let mut last = String::new();
        let what = format!("{} to see {what}", self.node(number).name);
        let waited = until(what, SERVE_TIMEOUT, || {
            match self.status(number) {
                Ok(status) if predicate(&status) => return Ok(Some(status)),
                Ok(status) => last = status.to_string(),
                Err(error) => last = format!("{error:#}"),
            }
            Ok(None)
        });
        waited.map_err(|error| anyhow!("{error:#}; last seen: {last}"))
    }

    /// Waits until every member reports exactly the expected members, all active, with a leader and
    /// the full number of voters.
    pub fn wait_members(&mut self) -> Result<()> {
        let may_fill = self.may_fill();
        self.wait_on_all_members("all members", |status, members| {
            not_ready_reason(status, members, may_fill)
        })
    }

    /// Like [`wait_members`](Self::wait_members), and also waits until each member reports that
    /// every blob is on its owners and nowhere else.
    pub fn wait_settled(&mut self) -> Result<()> {
        let may_fill = self.may_fill();
        self.wait_on_all_members("everything settled", |status, members| {
            not_ready_reason(status, members, may_fill).or_else(|| unsettled_reason(status))
        })
    }

    fn wait_on_all_members(
        &mut self,
        what: &str,
        find_problem: impl Fn(&Value, &[&str]) -> Option<String>,
    ) -> Result<()> {
        let members = self.members();
        let names = members.iter().map(|number| self.node(*number).name.clone());
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        for number in members {
            let mut last = String::new();
            let what = format!("{} to see {what}", self.node(number).name);
            until(what, SETTLE_TIMEOUT, || {
                self.ensure_running(number)?;
                match self.status(number) {
                    Err(error) => last = format!("{error:#}"),
                    Ok(status) => match find_problem(&status, &names) {
                        None => return Ok(Some(())),
                        Some(reason) => last = reason,
                    },
                }
                Ok(None)
            })
            .map_err(|error| anyhow!("{error:#}; last seen: {last}"))?;
        }
        Ok(())
    }

    /// Moves the calling thread into the namespace of a node, for calls to it.
    fn enter_namespace_of(&self, number: usize) -> Result<Option<NetworkGuard>> {
        let node = self.node(number);
        let has_namespace = node.namespace_number.is_some();
        has_namespace.then(|| node.namespace.enter()).transpose()
    }

    pub(super) fn call<F: Future>(
        &self,
        number: usize,
        limit: Duration,
        call: F,
    ) -> Result<Option<F::Output>> {
        let _inside = self.enter_namespace_of(number)?;
        // The runtime uses only this thread, so its sockets are created in the node's namespace.
        let runtime = single_threaded()?;
        let timed = async { tokio::time::timeout(limit, call).await };
        Ok(runtime.block_on(timed).ok())
    }
}

fn rows(status: &Value) -> &[Value] {
    status["nodes"].as_array().map_or(&[][..], Vec::as_slice)
}

fn votes(row: &Value) -> bool {
    row["role"] == "leader" || row["role"] == "voter"
}

/// Returns a node's row in a status document, or null if there is none.
#[must_use]
pub fn row<'a>(status: &'a Value, name: &str) -> &'a Value {
    let found = rows(status).iter().find(|row| row["name"] == name);
    found.unwrap_or(&Value::Null)
}

/// Returns the first reason why the cluster is not ready, if any. Blob placement is not checked.
fn not_ready_reason(status: &Value, members: &[&str], may_fill: bool) -> Option<String> {
    let rows = rows(status);
    let mut found: Vec<&str> = rows.iter().filter_map(|row| row["name"].as_str()).collect();
    found.sort_unstable();
    if found != members {
        return Some(format!("the members are {found:?}, not {members:?}"));
    }
    if status["leader"].is_null() {
        return Some("there is no leader".into());
    }
    let is_healthy = |volume: &Value| volume == "ok" || (may_fill && volume == "refusing");
    if let Some(row) = rows
        .iter()
        .find(|row| row["state"] != "active" || !is_healthy(&row["volume"]))
    {
        let name = &row["name"];
        let state = &row["state"];
        let volume = &row["volume"];
        return Some(format!("{name} is {state}, its volume {volume}"));
    }
    let voters = rows.iter().filter(|row| votes(row)).count();
    // The cluster uses an odd number of voters, at most five.
    let wanted = rows.len().min(5).div_ceil(2) * 2 - 1;
    (voters < wanted).then(|| format!("{voters} nodes vote, not {wanted}"))
}

/// Returns the first sign that blobs are missing or misplaced, if any.
fn unsettled_reason(status: &Value) -> Option<String> {
    for key in ["under_replicated", "older_epochs"] {
        if status[key] != 0 {
            return Some(format!("{key} is {}", status[key]));
        }
    }
    rows(status).iter().find_map(|row| {
        let repair = &row["repair"];
        let is_settled = repair["settled"] == true
            && repair["settled_epoch"] == status["epoch"]
            && repair["lacking_blobs"] == 0
            && repair["surplus_blobs"] == 0;
        (!is_settled).then(|| format!("the repair of {} is {repair}", row["name"]))
    })
}
