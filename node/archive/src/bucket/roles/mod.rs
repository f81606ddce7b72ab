//! Temporary keys from a cloud's credential service. The library requests and renews them.
//!
//! Left to itself, the library chooses a service by the settings that it finds, and falls back to
//! instance metadata. So it is either given the complete settings of the service that the operator
//! named, or not used at all.

use std::{fmt, sync::Arc, time::Duration};

use anyhow::{Context, bail, ensure};
use async_trait::async_trait;
use object_store::{
    CredentialProvider,
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential, AwsCredentialProvider},
};
use url::Url;
use weir_metadata::archive::{BucketConfig, CredentialSource};
use weir_net::{address::is_loopback, outbound::http::innermost};

use super::{RETRIES, transport::Transport};

const TOKEN_FILE: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";
const ROLE: &str = "AWS_ROLE_ARN";
const SESSION: &str = "AWS_ROLE_SESSION_NAME";
const STS_ENDPOINT: &str = "AWS_ENDPOINT_URL_STS";
const RELATIVE_URI: &str = "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
const FULL_URI: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
const AUTHORIZATION_FILE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";

/// Addresses of the credential agents of ECS and EKS, which do not support TLS.
const AGENTS: [&str; 3] = ["169.254.170.2", "169.254.170.23", "[fd00:ec2::23]"];

/// A credential service with its settings.
#[derive(PartialEq, Debug)]
pub(super) struct Role {
    /// Name of the service, for error messages.
    service: &'static str,
    settings: Vec<(Key, String)>,
}

impl Role {
    /// Reads the environment variables of a credential source. Returns `None` for a source with
    /// static keys. Sends no request.
    pub(super) fn of(
        source: &CredentialSource,
        variable: impl Fn(&str) -> Option<String>,
    ) -> anyhow::Result<Option<Self>> {
        let optional = |name| {
            variable(name)
                .map(|variable| variable.trim().to_owned())
                .filter(|text| !text.is_empty())
        };
        let required = |name| {
            let missing = || format!("--credentials {} needs the variable {name}", source.name());
            optional(name).with_context(missing)
        };
        let (service, settings) = match (source, optional(RELATIVE_URI)) {
            (CredentialSource::File { .. } | CredentialSource::Environment, _) => return Ok(None),
            (CredentialSource::InstanceMetadata, _) => {
                ("the instance metadata service", Vec::new())
            }
            (CredentialSource::WebIdentity, _) => {
                let mut settings = vec![
                    (Key::WebIdentityTokenFile, required(TOKEN_FILE)?),
                    (Key::RoleArn, required(ROLE)?),
                    (
                        Key::RoleSessionName,
                        optional(SESSION).unwrap_or_else(|| "weir".into()),
                    ),
                ];
                if let Some(url) = optional(STS_ENDPOINT) {
                    settings.push((Key::StsEndpoint, checked_url(STS_ENDPOINT, &url)?));
                }
                ("STS", settings)
            }
            (CredentialSource::Container, Some(path)) => {
                // The value is appended to the agent's address, so anything other than a path could
                // change the host.
                let is_path = path.starts_with('/') && path.parse::<http::Uri>().is_ok();
                ensure!(is_path, "{RELATIVE_URI} must be a path that begins with /");
                (
                    "the ECS agent",
                    vec![(Key::ContainerCredentialsRelativeUri, path)],
                )
            }
            (CredentialSource::Container, None) => {
                let Some(url) = optional(FULL_URI) else {
                    bail!(
                        "--credentials container needs the variable {FULL_URI} or {RELATIVE_URI}"
                    );
                };
                let settings = vec![
                    (
                        Key::ContainerCredentialsFullUri,
                        checked_url(FULL_URI, &url)?,
                    ),
                    (
                        Key::ContainerAuthorizationTokenFile,
                        required(AUTHORIZATION_FILE)?,
                    ),
                ];
                ("the container's credential service", settings)
            }
        };
        Ok(Some(Self { service, settings }))
    }

    pub(super) fn provider(
        self,
        config: &BucketConfig,
        stall_timeout: Duration,
    ) -> anyhow::Result<AwsCredentialProvider> {
        // MinIO and Ceph have STS on the endpoint of their buckets.
        let origin = |url: &str| Url::parse(url).ok().map(|url| url.origin());
        let endpoint = config.endpoint.as_deref().and_then(origin);
        let is_at_bucket =
            |(key, url): &(Key, String)| *key == Key::StsEndpoint && origin(url) == endpoint;
        let ca = config
            .ca
            .as_deref()
            .filter(|_| self.settings.iter().any(is_at_bucket));
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name("unused")
            .with_region(&config.region)
            .with_http_connector(Transport::for_credentials(ca, stall_timeout)?)
            .with_retry(RETRIES);
        for (key, value) in self.settings {
            builder = builder.with_config(key, value);
        }
        Ok(Arc::new(Provider {
            service: self.service,
            library: Arc::clone(builder.build()?.credentials()),
        }))
    }
}

/// Validates a URL that a token will be sent to. It must use HTTPS unless the host is loopback or
/// an ECS or EKS agent.
fn checked_url(variable: &str, text: &str) -> anyhow::Result<String> {
    let url = Url::parse(text)
        .ok()
        .filter(|url| url.as_str().parse::<http::Uri>().is_ok());
    let url = url.with_context(|| format!("{variable} is not a valid URL"))?;
    let host = url.host_str().unwrap_or_default();
    let is_near = AGENTS.contains(&host) || is_loopback(host.trim_matches(['[', ']']));
    ensure!(
        url.scheme() == "https" || (url.scheme() == "http" && is_near),
        "{variable} must use https://, unless it names this machine or the agent of ECS or EKS"
    );
    Ok(url.into())
}

/// Wraps the library's credential provider, to name the service in errors and to validate the keys
/// it returns.
struct Provider {
    service: &'static str,
    library: AwsCredentialProvider,
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.service)
    }
}

#[async_trait]
impl CredentialProvider for Provider {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let failed = |cause: &dyn fmt::Display| object_store::Error::Generic {
            store: "S3",
            source: format!("no credentials from {}: {cause}", self.service).into(),
        };
        let keys = self.library.get_credential().await;
        let keys = keys.map_err(|error| failed(&innermost(&error)))?;
        // The library panics on a value that is not valid in a header.
        let is_valid = |value: &String| value.bytes().all(|byte| byte.is_ascii_graphic());
        if is_valid(&keys.key_id) && keys.token.iter().all(is_valid) {
            Ok(keys)
        } else {
            Err(failed(&"its keys have invalid characters"))
        }
    }
}

#[cfg(test)]
mod tests;
