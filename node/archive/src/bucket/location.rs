//! Parses the bucket URLs that operators enter. Error messages do not quote a URL, as it may
//! contain a secret.

use std::fmt;

use anyhow::{Context, ensure};
use object_store::path::Path;
use url::Url;
use weir_metadata::archive::BucketConfig;

const SCHEME: &str = "s3://";

/// Maximum length of the prefix. S3 allows 1,024 bytes for the prefix and the name of an object
/// together.
const MAX_PREFIX_BYTES: usize = 512;

const NO_CREDENTIALS: &str = "a URL must not contain credentials; use --credentials";

/// A bucket and a prefix, written as `s3://BUCKET/PREFIX`. As with Amazon's tools, the prefix is
/// not percent-decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Location {
    pub(super) bucket: String,
    pub(super) prefix: Path,
}

impl Location {
    /// Returns `true` if a text starts with `s3://`, and so refers to a bucket rather than a file.
    pub fn is_bucket_url(text: &str) -> bool {
        without_scheme(text).is_some()
    }

    pub fn parse(url: &str) -> anyhow::Result<Self> {
        let rest = without_scheme(url).context(
            "expected s3://BUCKET/PREFIX; the URL of a service other than Amazon's belongs in \
             --endpoint",
        )?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        // A secret key may contain slashes.
        let has_password = bucket.contains(':') && prefix.contains('@');
        ensure!(!bucket.contains('@') && !has_password, NO_CREDENTIALS);
        ensure!(
            !rest.contains(['?', '#']),
            "a bucket's URL takes no parameters; use --endpoint, --region and --credentials"
        );
        ensure!(
            is_name(bucket, 255) && bucket.starts_with(|c: char| c.is_ascii_alphanumeric()),
            "expected s3://BUCKET/PREFIX, with letters, digits, dots and hyphens in the bucket's \
             name; a host and port belong in --endpoint"
        );
        ensure!(
            prefix.len() <= MAX_PREFIX_BYTES,
            "the prefix is longer than {MAX_PREFIX_BYTES} bytes"
        );
        let prefix = Path::parse(prefix.trim_matches('/')).ok();
        Ok(Self {
            bucket: bucket.to_owned(),
            prefix: prefix.context("the prefix contains `//`, `.`, `..` or a control character")?,
        })
    }

    /// `true` if the path of an endpoint is the name of this bucket.
    pub(super) fn is_end_of(&self, endpoint: &str) -> bool {
        Url::parse(endpoint.trim()).is_ok_and(|url| url.path().trim_matches('/') == self.bucket)
    }

    /// Returns the location in a configuration, after also validating its endpoint and region.
    pub fn of(config: &BucketConfig) -> anyhow::Result<Self> {
        config.endpoint.as_deref().map(parse_endpoint).transpose()?;
        ensure!(
            is_name(&config.region, 63),
            "expected a region such as eu-west-1"
        );
        Self::parse(&config.url)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.prefix.is_root() {
            write!(f, "{SCHEME}{}", self.bucket)
        } else {
            write!(f, "{SCHEME}{}/{}", self.bucket, self.prefix)
        }
    }
}

/// Validates the URL of an S3 service, and returns it in normalised form.
pub(super) fn parse_endpoint(text: &str) -> anyhow::Result<String> {
    const EXPECTED: &str =
        "expected an endpoint such as https://s3.example.org or http://127.0.0.1:9000";
    ensure!(!text.contains('@'), NO_CREDENTIALS);
    let url = Url::parse(text.trim()).context(EXPECTED)?;
    let is_plain = url.query().is_none() && url.fragment().is_none();
    // The library panics on a URL that only one of the two parsers accepts.
    let is_uri = url.as_str().parse::<http::Uri>().is_ok();
    ensure!(
        matches!(url.scheme(), "http" | "https") && is_plain && is_uri,
        EXPECTED
    );
    Ok(url.into())
}

pub(super) fn is_name(text: &str, max_bytes: usize) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    (1..=max_bytes).contains(&text.len()) && text.chars().all(is_allowed)
}

fn without_scheme(text: &str) -> Option<&str> {
    let (scheme, rest) = text.trim().split_at_checked(SCHEME.len())?;
    scheme.eq_ignore_ascii_case(SCHEME).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_location_have_one_normal_form() {
        for (typed, normal) in [
            ("s3://cache", "s3://cache"),
            ("s3://cache/", "s3://cache"),
            (
                " S3://my.cache//team a/weir/\n",
                "s3://my.cache/team a/weir",
            ),
            ("s3://cache/ci@2", "s3://cache/ci@2"),
        ] {
            assert_eq!(Location::parse(typed).unwrap().to_string(), normal);
        }
    }

    #[test]
    fn a_bad_url_is_rejected_without_being_quoted() {
        let location = |text| Location::parse(text).map(drop);
        let endpoint = |text| parse_endpoint(text).map(drop);
        for (result, cause) in [
            (location("https://hunter2.example/cache"), "--endpoint"),
            (location("s3://key:hunter2@cache/a"), "credentials"),
            (location("s3://key:hunter2/x@cache/a"), "credentials"),
            (location("s3://cache/a?secret=hunter2"), "no parameters"),
            (location("s3://hunter2:9000/cache"), "host and port"),
            (location("s3://"), "s3://BUCKET/PREFIX"),
            (location("s3://../a"), "s3://BUCKET/PREFIX"),
            (location("s3://cache/a/../b"), "the prefix contains"),
            (endpoint("minio:9000"), "such as https://"),
            (
                endpoint("https://s3.example/?key=hunter2"),
                "such as https://",
            ),
            (endpoint("https://key:hunter2@s3.example"), "credentials"),
        ] {
            let error = format!("{:#}", result.unwrap_err());
            assert!(error.contains(cause), "{cause} in {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
