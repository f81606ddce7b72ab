//! Helpers that tests of several tiers share.

use std::{
    fs,
    io::{BufRead, BufReader, ErrorKind, Write},
    net::TcpStream,
    path::Path,
    process::ExitStatus,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::Value;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use weir_proto::bytestream::byte_stream_client::ByteStreamClient;

use crate::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        random,
    },
    workloads::{
        buildstream::{Auth, Credentials, Remote, Remotes},
        load::content::Digest,
    },
};

/// Timeout for a command that hangs. A withdrawal waits a minute for a node that is down.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a test with a fleet in a testbed. Skips it if this machine does not support testbeds.
pub fn in_a_testbed(
    name: &'static str,
    limit: Duration,
    options: Options,
    body: impl FnOnce(&mut Fleet) -> Result<()> + Send + 'static,
) {
    Trial::run(name, limit, move |trial| {
        body(&mut Fleet::in_testbed(trial, options)?)
    });
}

/// Runs a `weir` command against the admin port of a node, and returns its output.
pub fn run_weir(fleet: &Fleet, node: usize, words: &[&str]) -> Result<String> {
    let words = [words, &["--node", &fleet.node(node).admin]].concat();
    fleet.weir(node, &words, COMMAND_TIMEOUT)
}

/// Returns incompressible bytes that depend only on the seed.
pub fn sample(seed: u64, len: usize) -> Bytes {
    random::bytes(seed, len).into()
}

/// Like [`run_weir`], for a command that must fail with this reason.
pub fn weir_fails(fleet: &Fleet, node: usize, words: &[&str], reason: &str) -> Result<()> {
    let words = [words, &["--node", &fleet.node(node).admin]].concat();
    fleet.weir_rejected(node, &words, reason, COMMAND_TIMEOUT)
}

/// Returns the JSON documents that a command prints, one per line.
pub fn documents(fleet: &Fleet, words: &[&str]) -> Result<Vec<Value>> {
    let printed = run_weir(fleet, 0, &[words, &["--json"]].concat())?;
    let lines = printed.lines().filter(|line| line.starts_with('{'));
    Ok(lines.map(serde_json::from_str).collect::<Result<_, _>>()?)
}

/// Returns the exit status and the JSON document of a report, which may span lines and follow
/// notes.
pub fn report(fleet: &Fleet, node: usize, words: &[&str]) -> Result<(ExitStatus, Value)> {
    let words = [words, &["--json", "--node", &fleet.node(node).admin]].concat();
    let (status, printed) = fleet.spawn_weir(node, &words)?.end(COMMAND_TIMEOUT)?;
    let lines = printed.lines();
    let json: String = lines
        .skip_while(|line| !line.starts_with(['{', '[']))
        .collect();
    let document = serde_json::Deserializer::from_str(&json).into_iter().next();
    let document = document.and_then(Result::ok);
    let problem = || format!("weir {}: {status}: no JSON in: {printed}", words.join(" "));
    Ok((status, document.with_context(problem)?))
}

/// Replaces the cluster's access rules, and keeps its tokens.
pub fn set_rules(fleet: &Fleet, rules: &str) -> Result<()> {
    let admin = ["--node", &fleet.node(0).admin];
    let printed = fleet.weir(0, &[&["access"], &admin[..]].concat(), COMMAND_TIMEOUT)?;
    let document = printed.find("# revision").map(|start| &printed[start..]);
    let document = document.context("the access document has no revision")?;
    let tokens = document.split("[[rule]]").next().unwrap_or_default();
    let file = fleet.node(0).dir.join("access.toml");
    fs::write(&file, format!("{tokens}\n{rules}"))?;
    let file = file.display().to_string();
    let words = [&["access", "set", &file], &admin[..]].concat();
    fleet.weir(0, &words, COMMAND_TIMEOUT).map(drop)
}

/// Writes access rules that let anyone push, and that define a token whose secret is its name.
/// Returns the path of the file.
pub fn write_rules_with_token(trial: &Trial, name: &str) -> Result<String> {
    let hash = Digest::of(name.as_bytes()).hex();
    let rules = format!(
        "[[rule]]\nwho = 'anyone'\nmay = 'push'\n\n[[token]]\nname = '{name}'\nsha256 = '{hash}'\n"
    );
    write_file(trial, "access.toml", &rules)
}

/// Writes and then reads one value with a token, and returns both HTTP statuses.
pub fn put_and_get(fleet: &Fleet, token: &str) -> Result<[u16; 2]> {
    let status = |request, body| {
        http_status(
            &fleet.node(0).client,
            request,
            "localhost",
            Some(token),
            body,
        )
    };
    Ok([
        status("PUT /kv/test/key", "value")?,
        status("GET /kv/test/key", "")?,
    ])
}

/// Sends a method and a path to the port at `url`, and returns the status of the response. Any 2xx
/// status is returned as 200.
pub fn http_status(
    url: &str,
    request: &str,
    host: &str,
    token: Option<&str>,
    body: &str,
) -> Result<u16> {
    let mut stream = TcpStream::connect(url.trim_start_matches("http://"))?;
    stream.set_read_timeout(Some(COMMAND_TIMEOUT))?;
    let credentials = token.map(|token| format!("authorization: Bearer {token}\r\n"));
    let request = format!(
        "{request} HTTP/1.1\r\nhost: {host}\r\n{}content-length: {}\r\n\r\n{body}",
        credentials.unwrap_or_default(),
        body.len()
    );
    stream.write_all(request.as_bytes())?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    match line.split(' ').nth(1).context("no status")?.parse()? {
        200..300 => Ok(200),
        other => Ok(other),
    }
}

/// Returns the options for a single node, with or without TLS for clients.
pub fn one_node(tls: bool) -> Options {
    Options {
        nodes: 1,
        tls,
        ..Options::plain()
    }
}

/// Returns BuildStream remotes for the first node over TLS, with optional client credentials.
pub fn tls_remotes(fleet: &Fleet, own: Option<Credentials>) -> Remotes {
    let auth = Auth {
        server_ca: fleet.certificate("ca.pem"),
        own,
    };
    Remotes {
        artifacts: vec![Remote {
            auth: Some(auth),
            ..Remote::all(&fleet.node(0).client)
        }],
        sources: Vec::new(),
    }
}

/// Connects over TLS, and trusts only this CA.
pub async fn tls_client(url: &str, ca: &Path) -> Result<ByteStreamClient<Channel>> {
    let ca = Certificate::from_pem(fs::read(ca)?);
    let tls = ClientTlsConfig::new().ca_certificate(ca);
    let endpoint = Endpoint::from_shared(url.to_owned())?.tls_config(tls)?;
    Ok(ByteStreamClient::new(endpoint.connect().await?))
}

/// Writes a file in the directory of the trial, and returns its path.
pub fn write_file(trial: &Trial, name: &str, text: &str) -> Result<String> {
    let file = trial.dir().join(name);
    fs::write(&file, text)?;
    Ok(file.display().to_string())
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &to)?
        } else {
            fs::copy(entry.path(), &to).map(drop)?
        }
    }
    Ok(())
}

/// Returns `true` if a file below `directory` contains these bytes.
pub fn is_on_disk(directory: &Path, secret: &[u8]) -> Result<bool> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let is_found = match fs::read(&path) {
            _ if path.is_dir() => is_on_disk(&path, secret)?,
            Ok(bytes) => contains(&bytes, secret),
            // A running node replaces files.
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => return Err(error.into()),
        };
        if is_found {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns `true` if `secret`, which must not be empty, occurs in `bytes`.
pub fn contains(bytes: &[u8], secret: &[u8]) -> bool {
    (0..bytes.len()).any(|at| bytes[at] == secret[0] && bytes[at..].starts_with(secret))
}

/// Fails unless `text` contains `what`.
pub fn ensure_contains(text: &str, what: &str) -> Result<()> {
    ensure!(text.contains(what), "{what:?} is not in: {text}");
    Ok(())
}
