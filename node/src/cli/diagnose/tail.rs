//! `weir tail`: shows live requests of clients.

use clap::Args;
use futures::{StreamExt, future::join_all, stream::SelectAll};
use serde_json::json;
use tonic::Streaming;
use weir_core::types::{
    printable::printable,
    units::{display::time_text, parse_duration_ms},
};
use weir_proto::cluster::{RequestFilter, RequestRow};

use crate::cli::{
    NodeArgs, Output,
    shared::{
        admin_client,
        connection::{Connection, members::Members},
        errors::explain,
        terminal::{json_help, note, try_say},
    },
};

/// Show client requests as they complete
///
/// Each line has the time, node, status, duration, method, client and instance,
/// followed by the outcome and name of a lookup or push, and by the error message or
/// the path of an HTTP request. Needs the admin permission.
///
/// Examples:
///   weir tail --client 192.0.2.7
///   weir tail --all --errors --instance main
///   weir tail --slower 500ms --json
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print JSON, one document per line"))]
pub(crate) struct Tail {
    #[command(flatten)]
    node: NodeArgs,
    /// Follow every node that can be reached from here, by the public name or its admin address
    #[arg(long)]
    all: bool,
    /// Only this instance and those below it
    #[arg(long, value_name = "NAME")]
    instance: Option<String>,
    /// Only clients with this in their identity or address
    #[arg(long, value_name = "TEXT")]
    client: Option<String>,
    /// Only methods with this in their name, e.g. Push
    #[arg(long, value_name = "TEXT")]
    method: Option<String>,
    /// Only failed requests; a cache miss is not a failure
    #[arg(long)]
    errors: bool,
    /// Include the empty requests with which BuildStream tests a server
    #[arg(long)]
    probes: bool,
    /// Only requests that took at least this long, e.g. 500ms
    #[arg(long, value_name = "TIME", value_parser = parse_duration_ms)]
    slower: Option<u64>,
    /// Exit after this many requests
    #[arg(long, short = 'n', value_name = "NUMBER")]
    count: Option<u64>,
    #[command(flatten)]
    output: Output,
}

impl Tail {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let nodes = self.nodes().await?;
        let (names, connections): (Vec<_>, Vec<_>) = nodes.into_iter().unzip();
        let open = async |connection: anyhow::Result<Connection>| self.open(connection?).await;
        let opened = join_all(connections.into_iter().map(open)).await;
        let mut requests = SelectAll::new();
        for (name, opened) in names.iter().zip(opened) {
            match opened {
                Ok(rows) => requests.push(rows.map(move |row| (name, row))),
                Err(error) if self.all => note(&format!("{name} is skipped: {}", explain(&error))),
                Err(error) => return Err(error),
            }
        }
        let mut shown = 0;
        while self.count.is_none_or(|count| shown < count) {
            match requests.next().await {
                None => {
                    anyhow::bail!("no node is left to follow, or the access rules have changed")
                }
                Some((name, Err(status))) => note(&format!(
                    "{name} is no longer followed: {}",
                    status.message()
                )),
                Some((
                    name,
                    Ok(RequestRow {
                        missed: missed @ 1..,
                        ..
                    }),
                )) => {
                    note(&format!(
                        "{missed} requests of {name} came too quickly to be shown"
                    ));
                }
                // A closed pipe (`weir tail | head`) ends the command.
                Some((name, Ok(row))) => match try_say(self.line(name, row)) {
                    Ok(()) => shown += 1,
                    Err(_) => break,
                },
            }
        }
        Ok(())
    }

    /// Connects to the nodes to follow, and returns each with its name.
    async fn nodes(&self) -> anyhow::Result<Vec<(String, anyhow::Result<Connection>)>> {
        let first = self.node.connect().await?;
        let status = self.node.status_on(first.clone()).await?;
        let name = &status.seen_by;
        let mut nodes = vec![(name.clone(), Ok(first))];
        if self.all {
            let members = &Members::locate(&self.node, &status).await?;
            let others = status.nodes.iter().filter(|node| node.name != *name);
            let others = others.map(|other| async move {
                let connection = match members.get(&other.name) {
                    Some(member) => member.target.connect().await,
                    None => Err(anyhow::anyhow!(members.obstacle(other))),
                };
                (other.name.clone(), connection)
            });
            nodes.extend(join_all(others).await);
        }
        Ok(nodes)
    }

    async fn open(&self, connection: Connection) -> anyhow::Result<Streaming<RequestRow>> {
        let filter = RequestFilter {
            instance: self.instance.clone(),
            client: self.client.clone().unwrap_or_default(),
            method: self.method.clone().unwrap_or_default(),
            least_micros: self.slower.unwrap_or(0).saturating_mul(1_000),
            errors: self.errors,
            without_probes: !self.probes,
        };
        let response = admin_client::client(connection).tail(filter).await?;
        Ok(response.into_inner())
    }

    fn line(&self, node: &str, row: RequestRow) -> String {
        let RequestRow {
            client,
            instance,
            method,
            code,
            mut detail,
            name,
            outcome,
            ..
        } = row;
        let time = time_text(row.at);
        let ms = row.micros as f64 / 1e3;
        if self.output.json {
            let line = json!({
                "time": time, "node": node, "code": code, "milliseconds": ms, "method": method,
                "client": client, "instance": instance, "detail": detail,
                "name": name, "outcome": outcome,
            });
            return line.to_string();
        }
        if !name.is_empty() {
            // The message of a miss, and the path of a value, would only repeat the outcome and the
            // name.
            if detail == name || outcome == "absent" {
                detail.clear();
            }
            detail = format!("{outcome} {name}  {detail}");
        }
        let instance = instance.unwrap_or_default();
        let line =
            format!("{time} {node} {code:9} {ms:8.1} ms  {method}  {client}/{instance}  {detail}");
        printable(line.trim_end()).into_owned()
    }
}
