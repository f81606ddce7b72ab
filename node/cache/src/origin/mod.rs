//! Downloads of files from allowed origins, into temporary files.
//!
//! ```text
//! Location ─► guard: URL ─► DNS ─► guard: addresses ─► GET ─► spool file ─► checksums
//!                 ▲                                     │
//!                 └────────────── redirect ─────────────┘
//! ```
//!
//! A connection goes only to an address that `guard` has accepted. No error and no log line has
//! the value of a header, or the user information or query of a URL.

use std::{sync::Arc, time::Duration};

use http::{Response, header::TRANSFER_ENCODING};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::time::{Instant, timeout, timeout_at};
use weir_core::{Digest, Keyspace};
use weir_listener::spool::{Spool, SpoolFile};
use weir_metadata::settings::downloads::Downloads;
use weir_net::retry::Retries;

use self::{
    client::Client,
    file::{NewFile, ReceivedFile},
    guard::Guard,
};

mod addresses;
mod checksum;
mod client;
mod error;
mod file;
mod guard;
mod gzip;
mod location;

pub(crate) use checksum::{Checksums, Verifier};
pub use error::Failure;
pub use error::Failures;
pub(crate) use location::{Header, Location};

/// Time without data from an origin after which a download fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Time since the start of a download after which failures are no longer retried. By then the
/// client should use its own fallback.
const RETRY_WITHIN: Duration = Duration::from_secs(10);

/// A file to download.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Download {
    /// Mirrors, in the order in which they are tried.
    pub(crate) locations: Vec<Location>,
    pub(crate) checksums: Option<Checksums>,
    pub(crate) space: Keyspace,
}

/// A file that is complete, and matches its checksum.
pub(crate) struct Downloaded<'a> {
    pub(crate) location: &'a Location,
    pub(crate) digest: Digest,
    pub(crate) file: SpoolFile,
}

pub(crate) struct Downloader {
    spool: Spool,
    client: Client,
}

impl Downloader {
    pub(crate) fn new(spool: Spool) -> Arc<Self> {
        let client = Client::default();
        Arc::new(Self { spool, client })
    }

    /// Downloads the file from the first location that delivers it.
    pub(crate) async fn download<'a>(
        &self,
        download: &'a Download,
        settings: &Downloads,
    ) -> Result<Downloaded<'a>, Failures> {
        let guard = Guard::new(settings.entries());
        let start = Instant::now();
        let limit = Duration::from_secs(settings.timeout_seconds.into());
        let mut failures = Failures::default();
        let mut retries = Retries::STANDARD;
        let mut locations: Vec<_> = download.locations.iter().collect();
        loop {
            for location in std::mem::take(&mut locations) {
                let attempt = self.attempt(download, location, &guard, settings.max_bytes);
                let Ok(outcome) = timeout_at(start + limit, attempt).await else {
                    failures.set(location, Failure::TimedOut(limit));
                    return Err(failures);
                };
                match outcome {
                    Ok(ReceivedFile { digest, file, .. }) => {
                        return Ok(Downloaded {
                            location,
                            digest,
                            file,
                        });
                    }
                    Err(failure) => {
                        locations.extend(failure.is_transient().then_some(location));
                        failures.set(location, failure);
                    }
                }
            }
            if locations.is_empty() || start.elapsed() >= RETRY_WITHIN || !retries.pause().await {
                return Err(failures);
            }
        }
    }

    async fn attempt(
        &self,
        download: &Download,
        location: &Location,
        guard: &Guard,
        max_bytes: u64,
    ) -> Result<ReceivedFile, Failure> {
        let reply = self.client.get(location, guard).await?;
        check_length(&reply.response, max_bytes)?;
        // With a checksum, neither withheld headers nor truncation can go unnoticed.
        if download.checksums.is_none() {
            if reply.has_withheld_headers {
                return Err(Failure::CredentialsWithheld);
            }
            if ends_by_closing(&reply.response) && !reply.is_tls {
                return Err(Failure::NoLength);
            }
        }
        let mut file = NewFile::create(&self.spool, download, max_bytes).await?;
        receive(reply.response.into_body(), &mut file).await?;
        let mut file = file.finish().await?;
        // Bazel does not decode gzip if its rule has the type `tar.gz`. Only a matching checksum
        // reveals that case.
        if reply.is_gzip && file.matches != Some(true) {
            let mut plain = NewFile::create(&self.spool, download, max_bytes).await?;
            gzip::decode(&file, &mut plain).await?;
            file = plain.finish().await?;
        }
        match file.matches {
            Some(false) => Err(Failure::Mismatch),
            _ => Ok(file),
        }
    }
}

/// `true` if these settings let a node download from the URI.
pub(crate) fn is_allowed(uri: &str, settings: &Downloads) -> bool {
    let guard = Guard::new(settings.entries());
    Location::parse(0, uri).is_some_and(|location| guard.start(&location.url).is_ok())
}

async fn receive(mut body: Incoming, file: &mut NewFile) -> Result<(), Failure> {
    while let Some(frame) = timeout(STALL_TIMEOUT, body.frame())
        .await
        .map_err(|_| Failure::Stalled)?
    {
        if let Ok(data) = frame
            .map_err(|_| Failure::Truncated(file.size))?
            .into_data()
        {
            file.append(&data).await?;
        }
    }
    Ok(())
}

fn check_length(response: &Response<Incoming>, max_bytes: u64) -> Result<(), Failure> {
    if response.body().size_hint().lower() > max_bytes {
        Err(Failure::TooLarge(max_bytes))
    } else {
        Ok(())
    }
}

fn ends_by_closing(response: &Response<Incoming>) -> bool {
    let coding = response.headers().get(TRANSFER_ENCODING);
    let is_chunked = coding.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"chunked"));
    !is_chunked && response.body().size_hint().exact().is_none()
}
