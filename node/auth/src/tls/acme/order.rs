//! One attempt to obtain a certificate from a CA (RFC 8555).
//!
//! The URL and the key of an order are saved, and sent to the other members, before the certificate
//! is requested. Any later attempt, on any node, continues from the state that the CA reports.

use std::time::Duration;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewAccount, NewOrder,
    Order, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::time::timeout;
use weir_proto::cluster::AcmeChallenge;

use super::{
    Acme,
    certificate::Certificate,
    failure::{Failure, Recovery},
    record::{PendingOrder, Progress},
    renewal_info::certificate_id,
    transport::Transport,
};

const ORDER_TIMEOUT: Duration = Duration::from_secs(180);

const POLLING: RetryPolicy = RetryPolicy::new()
    .backoff(1.5)
    .timeout(Duration::from_secs(90));

pub(super) struct Attempt<'a> {
    acme: &'a Acme,
    transport: Transport,
    progress: Progress,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(acme: &'a Acme) -> Self {
        Self {
            acme,
            transport: Transport::new(),
            progress: Progress::Unknown,
        }
    }

    /// Orders a certificate for all domains, and records the outcome. If the CA rejects some
    /// domains, the others get a separate certificate, and the attempt still counts as failed.
    pub(super) async fn run(mut self) -> Result<(), Failure> {
        let acme = self.acme;
        let mut names = acme.parts.config.domains.clone();
        let mut outcome = Ok(());
        while let Err(failure) = self.obtain(&names).await {
            let count = names.len();
            names.retain(|name| !failure.names.contains(name));
            let is_needed = acme.update(|record| {
                record.recover(acme.now(), failure.recovery, self.progress);
                record.fail(
                    acme.now(),
                    failure.text.clone(),
                    self.transport.retry_after(),
                );
                record.needs_separate_order(acme.now(), &names)
            });
            outcome = Err(failure);
            if names.len() == count || !is_needed {
                break;
            }
        }
        outcome
    }

    async fn obtain(&mut self, names: &[String]) -> Result<(), Failure> {
        let ordered = timeout(ORDER_TIMEOUT, self.order(names)).await;
        let ordered = ordered.unwrap_or_else(|_| Err(anyhow!("the CA did not finish in time")));
        let certificate = ordered.map_err(|error| Failure::of(error, names))?;
        tracing::info!(
            domains = certificate.names.join(", "),
            "obtained a certificate"
        );
        self.acme
            .update(|record| record.succeed(self.acme.now(), certificate));
        Ok(())
    }

    /// Completes the pending order or, if there is none, a new order for these names.
    async fn order(&mut self, names: &[String]) -> anyhow::Result<Certificate> {
        self.progress = Progress::Unknown;
        let directory = &self.acme.parts.config.directory;
        let account = self
            .log_in()
            .await
            .with_context(|| format!("cannot use {directory}"))?;
        self.progress = Progress::MayBeIssued;
        let pending = self.acme.record.lock().attempts.order.clone();
        let (mut order, pending) = match pending {
            Some(pending) => (account.order(pending.url.clone()).await?, pending),
            None => self.place(&account, names).await?,
        };
        let outcome = self.complete(&mut order, &pending).await;
        self.progress = match order.state().status {
            OrderStatus::Pending | OrderStatus::Ready => Progress::NotIssued,
            OrderStatus::Processing | OrderStatus::Valid => Progress::MayBeIssued,
            OrderStatus::Invalid => Progress::Invalid,
        };
        outcome
    }

    async fn log_in(&self) -> anyhow::Result<Account> {
        let builder = self.transport.account();
        let config = &self.acme.parts.config;
        let saved = self.acme.record.lock().attempts.account.clone();
        if let Some(Ok(credentials)) = saved.as_deref().map(serde_json::from_str) {
            return Ok(builder.from_credentials(credentials).await?);
        }
        let contact = config.contact.as_deref();
        let contact =
            contact.map(|contact| format!("mailto:{}", contact.trim_start_matches("mailto:")));
        let contact = contact.as_deref();
        let new = NewAccount {
            contact: contact.as_slice(),
            terms_of_service_agreed: config.accept_terms,
            only_return_existing: false,
        };
        let (account, credentials) = builder.create(&new, config.directory.clone(), None).await?;
        let credentials = serde_json::to_string(&credentials)?;
        self.acme.update(|record| record.register(credentials));
        Ok(account)
    }

    async fn place(
        &self,
        account: &Account,
        names: &[String],
    ) -> anyhow::Result<(Order, PendingOrder)> {
        let order = self.new_order(account, names).await?;
        let pending = PendingOrder {
            url: order.url().into(),
            names: names.to_vec(),
            key: KeyPair::generate()?.serialize_pem(),
            placed_at: self.acme.now(),
            rejections: 0,
        };
        self.acme.update(|record| record.place(pending.clone()));
        self.acme.share().await;
        Ok((order, pending))
    }

    /// Creates an order that identifies the certificate it replaces, which can exempt it from rate
    /// limits. Falls back to a plain order, because the CA may not support this or may consider the
    /// certificate already replaced.
    async fn new_order(&self, account: &Account, names: &[String]) -> anyhow::Result<Order> {
        let names = Vec::from_iter(names.iter().cloned().map(Identifier::Dns));
        let replaced = self.acme.record.lock().certificate.clone();
        let replaced = replaced
            .filter(|certificate| certificate.is_current && certificate.is_due(self.acme.now()));
        if let Some(id) = replaced.as_ref().and_then(certificate_id) {
            let outcome = account.new_order(&NewOrder::new(&names).replaces(id)).await;
            if outcome.is_ok() || self.transport.retry_after() > 0 {
                return Ok(outcome?);
            }
        }
        Ok(account.new_order(&NewOrder::new(&names)).await?)
    }

    async fn complete(
        &self,
        order: &mut Order,
        pending: &PendingOrder,
    ) -> anyhow::Result<Certificate> {
        if let Err(error) = self.validate(order).await {
            // The order only reports that a challenge failed. The reason is in the authorizations.
            let failure = failed_challenges(order).await;
            return Err(failure.map_or(error, Into::into));
        }
        if order.state().status == OrderStatus::Ready {
            let mut params = CertificateParams::new(pending.names.clone())?;
            params.distinguished_name = DistinguishedName::new();
            let request = params.serialize_request(&KeyPair::from_pem(&pending.key)?)?;
            order.finalize_csr(request.der()).await?;
        }
        let chain = match order.certificate().await? {
            Some(chain) => chain,
            None => order.poll_certificate(&POLLING).await?,
        };
        Certificate::parse(format!("{chain}\n{}", pending.key))
            .map_err(|error| Failure::new(&format!("{error:#}"), Recovery::NewOrder).into())
    }

    async fn validate(&self, order: &mut Order) -> anyhow::Result<()> {
        if order.state().status == OrderStatus::Pending {
            self.acme.publish(challenges(order, false).await?).await;
            challenges(order, true).await?;
            order.poll_ready(&POLLING).await?;
        }
        let state = order.state();
        match (state.status, state.error.clone()) {
            (OrderStatus::Invalid, Some(problem)) => Err(instant_acme::Error::Api(problem).into()),
            (OrderStatus::Invalid, None) => Err(anyhow!("the CA has cancelled the order")),
            _ => Ok(()),
        }
    }
}

/// Returns the challenges for the names that are not validated yet. If `start` is set, also tells
/// the CA to validate them.
async fn challenges(order: &mut Order, start: bool) -> anyhow::Result<Vec<AcmeChallenge>> {
    let mut authorizations = order.authorizations();
    let mut challenges = Vec::new();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }
        let unsupported = "the CA does not offer TLS-ALPN-01; choose another in acme.directory";
        let challenge = authorization.challenge(ChallengeType::TlsAlpn01);
        let mut challenge =
            challenge.ok_or_else(|| Failure::new(unsupported, Recovery::NewOrder))?;
        challenges.push(AcmeChallenge {
            domain: challenge.identifier().to_string(),
            digest: Bytes::copy_from_slice(challenge.key_authorization().digest().as_ref()),
        });
        // An earlier attempt may have started this challenge.
        if start && challenge.status == ChallengeStatus::Pending {
            challenge.set_ready().await?;
        }
    }
    Ok(challenges)
}

/// Returns a failure that lists the names that the CA could not validate, with its reason for the
/// first of them.
async fn failed_challenges(order: &mut Order) -> Option<Failure> {
    let mut authorizations = order.authorizations();
    let mut names = Vec::new();
    let mut first = None;
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.ok()?;
        let state = authorization.refresh().await.ok()?;
        if let Some(problem) = state
            .challenges
            .iter()
            .find_map(|challenge| challenge.error.clone())
        {
            names.push(state.identifier().to_string());
            first.get_or_insert(problem);
        }
    }
    Some(Failure {
        recovery: Recovery::NewOrder,
        ..Failure::of_problem(&first?, names)
    })
}
