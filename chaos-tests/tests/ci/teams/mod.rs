//! Access for a team, on real nodes and against a mock provider.

mod explanations;
mod fallbacks;
mod merge_requests;
mod permissions;
mod tokens;

use std::{fs, time::Duration};

use anyhow::{Context, Result};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tower::ServiceExt;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        oidc_issuer::Issuer,
        runtime::single_threaded,
        support::{one_node, report, set_rules},
    },
};

const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

/// Sends plain HTTP requests and gRPC calls to a client port.
struct Visitor {
    runtime: tokio::runtime::Runtime,
    channel: Channel,
    header: Option<(&'static str, String)>,
}

impl Visitor {
    fn of(fleet: &Fleet, node: usize) -> Result<Self> {
        Self::with_certificate(fleet, node, None)
    }

    fn with_certificate(fleet: &Fleet, node: usize, name: Option<&str>) -> Result<Self> {
        let mut endpoint = Endpoint::from_shared(fleet.node(node).client.clone())?;
        if fleet.options().tls {
            let read = |file: &str| fs::read(fleet.certificate(file));
            let mut tls =
                ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read("ca.pem")?));
            if let Some(name) = name {
                tls = tls.identity(Identity::from_pem(
                    read(&format!("{name}.crt"))?,
                    read(&format!("{name}.key"))?,
                ));
            }
            endpoint = endpoint.tls_config(tls)?;
        }
        let runtime = single_threaded()?;
        let channel = runtime.block_on(endpoint.connect())?;
        Ok(Self {
            runtime,
            channel,
            header: None,
        })
    }

    fn with_token(self, token: &str) -> Self {
        Self {
            header: Some(("authorization", format!("Bearer {token}"))),
            ..self
        }
    }

    fn with_cookie(self, cookie: &str) -> Self {
        Self {
            header: Some(("cookie", cookie.into())),
            ..self
        }
    }

    /// Sends `METHOD PATH`, or with a bare path a gRPC call, and returns the start of the response.
    fn begin(&self, route: &str, body: Bytes) -> Result<Response<tonic::body::Body>> {
        let mut request = match route.split_once(' ') {
            Some((method, path)) => Request::builder().method(method).uri(path),
            None => Request::post(route).header("content-type", "application/grpc"),
        };
        if let Some((name, value)) = &self.header {
            request = request.header(*name, value);
        }
        let request = request.body(tonic::body::Body::new(Full::new(body)))?;
        Ok(self
            .runtime
            .block_on(self.channel.clone().oneshot(request))?)
    }

    fn send(&self, route: &str, body: impl Into<Bytes>) -> Result<Response<String>> {
        let (head, body) = self.begin(route, body.into())?.into_parts();
        let body = self.runtime.block_on(body.collect())?.to_bytes();
        Ok(Response::from_parts(
            head,
            String::from_utf8_lossy(&body).into(),
        ))
    }

    fn get(&self, path: &str) -> Result<Response<String>> {
        self.send(&format!("GET {path}"), "")
    }

    /// Makes a gRPC call, and returns its status code. The responses of a stream are not read.
    fn call(&self, method: &str, message: &[u8]) -> Result<tonic::Code> {
        let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        let status = tonic::Status::from_header_map(self.begin(method, framed.into())?.headers());
        Ok(status.map_or(tonic::Code::Ok, |status| status.code()))
    }
}

/// Returns the entries that trust the provider, as `staff` for people and as `ci` for jobs.
fn trusting(fleet: &Fleet, provider: &Issuer) -> String {
    let issuer = provider.url();
    let url = &fleet.node(0).client;
    format!(
        "login = {{ name = 'staff', issuer = '{issuer}', client_id = 'weir-login', url = '{url}' }}
         jwt = [{{ name = 'ci', issuer = '{issuer}', audience = 'weir', keys_url = '{issuer}/keys' }}]"
    )
}

/// Starts a node that serves commands on its client port, and a provider that its rules trust.
fn start_public(trial: &Trial, rules: &str) -> Result<(Fleet, Issuer)> {
    let mut options = one_node(true);
    options.settings.push("listen.public_admin=true".into());
    let fleet = Fleet::on_loopback(trial, options)?;
    let provider = Issuer::start_provider(trial)?;
    set_rules(&fleet, &(trusting(&fleet, &provider) + rules))?;
    Ok((fleet, provider))
}

/// Begins a sign-in on the first node, and finishes it on the last. Returns the token or the error
/// page.
fn sign_in(
    fleet: &Fleet,
    provider: &Issuer,
    alter: impl Fn(&str) -> String,
) -> Result<Result<String, String>> {
    let cookie = |response: &Response<String>| {
        Some(
            response
                .headers()
                .get("set-cookie")?
                .to_str()
                .ok()?
                .split(';')
                .next()?
                .to_owned(),
        )
    };
    let begun = Visitor::of(fleet, 0)?.get("/ui/signin")?;
    let Some(attempt) = cookie(&begun) else {
        return Ok(Err(begun.into_body()));
    };
    let callback = provider
        .state
        .lock()
        .authorize(begun.headers()["location"].to_str()?)?;
    let path = alter(
        callback
            .strip_prefix(&fleet.node(0).client)
            .context("the callback has another address")?,
    );
    let ended = Visitor::of(fleet, fleet.nodes().len() - 1)?
        .with_cookie(&attempt)
        .get(&path)?;
    let sessions = fleet.sessions()?;
    Ok(cookie(&ended)
        .and_then(|cookie| sessions.open(cookie.strip_prefix("weir_token=")?))
        .ok_or(ended.into_body()))
}

fn create_token(fleet: &Fleet, node: usize, options: &str) -> Result<String> {
    let words = ["client-token", "create"]
        .into_iter()
        .chain(options.split(' '));
    let (_, created) = report(fleet, node, &Vec::from_iter(words))?;
    Ok(created["token"].as_str().context("no token")?.into())
}
