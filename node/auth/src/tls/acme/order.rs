//! One order of a certificate from a CA (RFC 8555).

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Uri, header::RETRY_AFTER};
use http_body_util::{BodyExt, Limited};
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Error, Identifier,
    NewAccount, NewOrder, OrderStatus, Problem, RetryPolicy,
};
use serde_json::Value;
use tonic::codegen::StdError;
use weir_core::{clock::system_now, types::printable::printable};
use weir_net::outbound::http::{Connector, HttpClient};
use weir_proto::cluster::AcmeChallenge;

use super::{AcmeConfig, record::Certificate};

const ORDER_TIMEOUT: Duration = Duration::from_secs(180);

const POLLING: RetryPolicy = RetryPolicy::new()
    .backoff(1.5)
    .timeout(Duration::from_secs(90));

const MAX_RESPONSE_BYTES: usize = 1 << 20;
const MAX_ERROR_CHARACTERS: usize = 500;

pub(super) struct Order<'a> {
    config: &'a AcmeConfig,
    /// The credentials of the account, which the order creates or discards as needed.
    pub(super) account: Option<String>,
    transport: Transport,
}

impl<'a> Order<'a> {
    pub(super) fn new(config: &'a AcmeConfig, account: Option<String>) -> Self {
        let transport = Transport {
            client: HttpClient::new(Connector::default()),
            retry_after: Arc::default(),
        };
        Self {
            config,
            account,
            transport,
        }
    }

    /// The seconds for which the CA has asked to be left alone.
    pub(super) fn retry_after(&self) -> u64 {
        self.transport.retry_after.load(Relaxed)
    }

    /// `publish` must make every node that the CA may reach respond to the challenges.
    pub(super) async fn place<F: Future<Output = ()>>(
        &mut self,
        publish: impl FnOnce(Vec<AcmeChallenge>) -> F,
    ) -> Result<Certificate, String> {
        let placed = tokio::time::timeout(ORDER_TIMEOUT, self.run(publish)).await;
        let placed = placed.unwrap_or_else(|_| Err(anyhow!("the CA did not finish in time")));
        placed.map_err(|error| {
            let text = match error.downcast_ref() {
                Some(Error::Api(problem)) => {
                    if kind(problem) == "accountDoesNotExist" {
                        self.account = None;
                    }
                    format!("the CA responded: {}", describe(problem))
                }
                _ => format!("{error:#}"),
            };
            let text = printable(&text);
            text.chars().take(MAX_ERROR_CHARACTERS).collect()
        })
    }

    async fn run<F: Future<Output = ()>>(
        &mut self,
        publish: impl FnOnce(Vec<AcmeChallenge>) -> F,
    ) -> anyhow::Result<Certificate> {
        let names = Vec::from_iter(self.config.domains.iter().cloned().map(Identifier::Dns));
        let account = self.log_in().await;
        let account = account.with_context(|| format!("cannot use {}", self.config.directory))?;
        let mut order = account.new_order(&NewOrder::new(&names)).await?;
        publish(challenges(&mut order, false).await?).await;
        challenges(&mut order, true).await?;
        match order.poll_ready(&POLLING).await {
            Ok(OrderStatus::Ready) => {}
            // The order says only that a challenge has failed.
            outcome => {
                failed_challenge(&mut order).await?;
                bail!("the order is {:?}", outcome?);
            }
        }
        let key = order.finalize().await?;
        let chain = order.poll_certificate(&POLLING).await?;
        Certificate::parse(format!("{chain}\n{key}"))
    }

    async fn log_in(&mut self) -> anyhow::Result<Account> {
        let builder = Account::builder_with_http(Box::new(self.transport.clone()));
        let saved = self.account.as_deref().map(serde_json::from_str);
        if let Some(Ok(credentials)) = saved {
            return Ok(builder.from_credentials(credentials).await?);
        }
        let contact = self.config.contact.as_deref();
        let contact = contact.map(|it| format!("mailto:{}", it.trim_start_matches("mailto:")));
        let contact = contact.as_deref();
        let new = NewAccount {
            contact: contact.as_slice(),
            terms_of_service_agreed: self.config.accept_terms,
            only_return_existing: false,
        };
        let directory = self.config.directory.clone();
        let (account, credentials) = builder.create(&new, directory, None).await?;
        self.account = Some(serde_json::to_string(&credentials)?);
        Ok(account)
    }
}

/// The challenges for the names that are not validated yet. With `start`, the CA tries them.
async fn challenges(
    order: &mut instant_acme::Order,
    start: bool,
) -> anyhow::Result<Vec<AcmeChallenge>> {
    let (mut authorizations, mut challenges) = (order.authorizations(), Vec::new());
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }
        let challenge = authorization.challenge(ChallengeType::TlsAlpn01);
        let mut challenge = challenge.context("the CA does not offer TLS-ALPN-01")?;
        challenges.push(AcmeChallenge {
            domain: challenge.identifier().to_string(),
            digest: Bytes::copy_from_slice(challenge.key_authorization().digest().as_ref()),
        });
        if start {
            challenge.set_ready().await?;
        }
    }
    Ok(challenges)
}

/// Fails with the CA's reason, if it could not validate a name.
async fn failed_challenge(order: &mut instant_acme::Order) -> anyhow::Result<()> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        let state = authorization.refresh().await?;
        if let Some(problem) = state.challenges.iter().find_map(|it| it.error.as_ref()) {
            bail!(
                "the CA must reach a client port at {}:443, with no TLS proxy in between: {}",
                state.identifier(),
                describe(problem)
            );
        }
    }
    Ok(())
}

fn kind(problem: &Problem) -> &str {
    let urn = problem.r#type.as_deref().unwrap_or("error");
    urn.trim_start_matches("urn:ietf:params:acme:error:")
}

fn describe(problem: &Problem) -> String {
    let detail = problem.detail.as_deref().unwrap_or("no details");
    format!("{detail} ({})", kind(problem))
}

/// Sends requests as `[outbound]` says, and notes the `Retry-After` of those that fail.
#[derive(Clone)]
struct Transport {
    client: HttpClient<BodyWrapper<Bytes>>,
    retry_after: Arc<AtomicU64>,
}

impl instant_acme::HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let this = self.clone();
        Box::pin(async move { this.send(request).await.map_err(Error::Other) })
    }
}

impl Transport {
    async fn send(&self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, StdError> {
        let (parts, body) = self.client.send(request).await?.into_parts();
        let status = parts.status;
        if !status.is_success() {
            let seconds = retry_after(&parts.headers).unwrap_or_default();
            self.retry_after.fetch_max(seconds, Relaxed);
        }
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?;
        let body = body.to_bytes();
        let document = serde_json::from_slice::<Value>(&body).unwrap_or_default();
        if !status.is_success() && !document.is_object() {
            return Err(format!("the server responded with HTTP status {status}").into());
        }
        // The library would panic.
        if let Some(url) = document["newNonce"]
            .as_str()
            .filter(|it| it.parse::<Uri>().is_err())
        {
            return Err(format!("the directory has the malformed URL {url:?}").into());
        }
        let body = Box::new(body);
        Ok(BytesResponse { parts, body })
    }
}

fn retry_after(headers: &HeaderMap) -> Option<u64> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    value.parse().ok().or_else(|| {
        let until = httpdate::parse_http_date(value).ok()?;
        Some(until.duration_since(system_now()).ok()?.as_secs())
    })
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    /// The error and the pause of an order from a CA that sends these responses, with its own URL in
    /// place of `URL`.
    async fn order_from(responses: &[(&str, &str)]) -> (String, u64) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let ca = async {
            for (status, body) in responses {
                let (mut socket, _) = listener.accept().await.unwrap();
                let mut request = vec![0; 1 << 16];
                assert!(socket.read(&mut request).await.unwrap() > 0);
                let headers = "Replay-Nonce: 1\r\nRetry-After: 7200\r\nConnection: close";
                let body = body.replace("URL", &url);
                let length = format!("Content-Length: {}", body.len());
                let response = format!("HTTP/1.1 {status}\r\n{headers}\r\n{length}\r\n\r\n{body}");
                socket.write_all(response.as_bytes()).await.unwrap();
                // The client closes or resets it.
                let _ = socket.read_to_end(&mut request).await;
            }
        };
        let config = AcmeConfig {
            directory: url.clone(),
            ..AcmeConfig::default()
        };
        let mut order = Order::new(&config, None);
        let (outcome, ()) = tokio::join!(order.place(|_| async {}), ca);
        (outcome.err().unwrap(), order.retry_after())
    }

    const DIRECTORY: &str = r#"{"newNonce": "URL", "newAccount": "URL", "newOrder": "URL"}"#;

    #[tokio::test]
    async fn a_rate_limit_is_reported_with_its_pause() {
        let problem =
            r#"{"type": "urn:ietf:params:acme:error:rateLimited", "detail": "slow\u001b"}"#;
        let responses = [
            ("200 OK", DIRECTORY),
            ("200 OK", ""),
            ("429 Later", problem),
        ];
        let (error, pause) = order_from(&responses).await;
        assert_eq!(error, "the CA responded: slow\\u001b (rateLimited)");
        assert_eq!(pause, 7_200);
    }

    #[tokio::test]
    async fn a_server_that_is_no_working_ca_is_an_error() {
        let malformed = DIRECTORY.replace("URL", "a b");
        for (response, cause) in [
            (("200 OK", &*malformed), "malformed URL"),
            (("404 Not Found", "<html>"), "HTTP status 404"),
        ] {
            let (error, _) = order_from(&[response]).await;
            assert!(error.contains(cause), "{error}");
        }
    }
}
