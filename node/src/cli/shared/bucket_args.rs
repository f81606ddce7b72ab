//! Command-line options for connecting to a bucket.

use std::path::{self, Path};

use anyhow::{Context, ensure};
use clap::Args;
use weir_admin::sources::archive::ENVIRONMENT;
use weir_archive::bucket::Location;
use weir_metadata::archive::{BucketConfig, CredentialSource};

use super::ca_option::read_ca;

const DEFAULT_REGION: &str = "us-east-1";
const DEFAULT_PROFILE: &str = "default";

#[derive(Args, Default, PartialEq)]
#[command(next_help_heading = "Bucket")]
pub(crate) struct BucketArgs {
    /// URL of the S3 service, e.g. https://minio.example:9000. By default, Amazon S3
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Region of the bucket. By default, us-east-1
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Trust these CA certificates for the endpoint, instead of the system's
    #[arg(long, value_name = "FILE")]
    bucket_ca: Option<String>,
    /// Source of the access keys: a file in AWS's INI format, at the same path on each node;
    /// `environment` (the default), for AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY;
    /// `instance-metadata`, for the role of an EC2 instance; `web-identity`, for that of an EKS
    /// service account; or `container`, for EKS Pod Identity and ECS
    #[arg(long, value_name = "SOURCE")]
    credentials: Option<String>,
    /// Profile in the credentials file. By default, `default`
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
}

impl BucketArgs {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Builds and validates the bucket configuration for a URL. Omitted options keep their values
    /// from `current`, and empty ones return to their defaults.
    pub(crate) fn config(
        &self,
        url: &str,
        current: Option<&BucketConfig>,
    ) -> anyhow::Result<BucketConfig> {
        let endpoint = current.and_then(|config| config.endpoint.as_deref());
        let region = chosen(&self.region, current.map(|config| &*config.region));
        let ca = match self.bucket_ca.as_deref() {
            None => current.and_then(|config| config.ca.clone()),
            Some("") => None,
            Some(file) => Some(read_ca(Path::new(file)).context("--bucket-ca")?),
        };
        let config = BucketConfig {
            url: Location::parse(url)?.to_string(),
            endpoint: chosen(&self.endpoint, endpoint).map(str::to_owned),
            region: region.unwrap_or(DEFAULT_REGION).to_owned(),
            ca,
            credentials: self.credentials(current.map(|config| &config.credentials))?,
        };
        Location::of(&config)?;
        Ok(config)
    }

    fn credentials(&self, current: Option<&CredentialSource>) -> anyhow::Result<CredentialSource> {
        let source = chosen(&self.credentials, current.map(CredentialSource::name));
        let source = source.unwrap_or(ENVIRONMENT);
        if let Some(named) = CredentialSource::named(source) {
            ensure!(self.profile.is_none(), "--profile needs --credentials FILE");
            return Ok(named);
        }
        // A relative path is valid only if it exists on this machine. Otherwise the value may be an
        // access key that was typed by mistake, so it must not be sent or quoted.
        ensure!(
            Path::new(source).is_absolute() || Path::new(source).exists(),
            "--credentials: expected {}, or the absolute path of a file on the nodes",
            CredentialSource::NAMED.map(|(name, _)| name).join(", ")
        );
        let profile = chosen(&self.profile, current.and_then(CredentialSource::profile));
        Ok(CredentialSource::File {
            path: path::absolute(source)?.display().to_string(),
            profile: profile.unwrap_or(DEFAULT_PROFILE).to_owned(),
        })
    }
}

fn chosen<'a>(given: &'a Option<String>, current: Option<&'a str>) -> Option<&'a str> {
    let value = given.as_deref().or(current).map(str::trim);
    value.filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_that_are_not_given_again_keep_their_values() {
        let certified = rcgen::generate_simple_self_signed(["s3.example".to_owned()]).unwrap();
        let key = certified.signing_key.serialize_pem();
        let ca = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&ca, key + &certified.cert.pem()).unwrap();
        let first = BucketArgs {
            endpoint: Some("https://s3.example".into()),
            region: Some("eu-west-1".into()),
            bucket_ca: Some(ca.path().display().to_string()),
            credentials: Some("/etc/weir/bucket.ini".into()),
            profile: Some("ci".into()),
        };
        let mut expected = first.config("s3://cache/weir/", None).unwrap();
        assert_eq!(expected.ca, Some(certified.cert.pem()));
        let again = |args: BucketArgs, current| args.config("s3://cache/weir", Some(current));
        let current = expected.clone();
        assert_eq!(again(BucketArgs::default(), &current).unwrap(), expected);

        let change = BucketArgs {
            endpoint: Some(String::new()),
            credentials: Some(ENVIRONMENT.into()),
            ..BucketArgs::default()
        };
        (expected.endpoint, expected.credentials) = (None, CredentialSource::Environment);
        assert_eq!(again(change, &current).unwrap(), expected);
    }

    #[test]
    fn a_key_in_place_of_a_path_is_rejected_without_being_quoted() {
        let args = BucketArgs {
            credentials: Some("id:hunter2".into()),
            ..BucketArgs::default()
        };
        let error = args.config("s3://cache", None).unwrap_err().to_string();
        assert!(
            error.contains("path") && !error.contains("hunter2"),
            "{error}"
        );
    }
}
