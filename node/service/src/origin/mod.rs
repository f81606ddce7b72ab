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

use bytes::BytesMut;
use http::{Response, header::TRANSFER_ENCODING};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::time::{Instant, timeout, timeout_at};
use weir_core::{Digest, Keyspace, types::hasher::Hasher};
use weir_server::spool::{Spool, SpoolFile};
use weir_state::settings::downloads::Downloads;

use self::{checksum::Verifier, client::Client, guard::Guard};

mod addresses;
mod checksum;
mod client;
mod error;
mod guard;
mod location;

pub(crate) use checksum::Checksums;
pub use error::Failure;
pub use error::Failures;
pub(crate) use location::{Header, Location};

/// Longest silence of an origin.
const STALL: Duration = Duration::from_secs(30);

/// Bytes that are collected for one write to the temporary file.
const WRITE_BYTES: usize = 256 << 10;

/// A file to download.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Download {
    /// Mirrors, in the order in which they are tried.
    pub(crate) locations: Vec<Location>,
    pub(crate) checksums: Option<Checksums>,
    pub(crate) space: Keyspace,
    /// For all locations together.
    pub(crate) timeout: Duration,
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
        let deadline = Instant::now() + download.timeout;
        let mut failures = Failures::default();
        for location in &download.locations {
            let attempt = async {
                let reply = self.client.get(location, &guard).await?;
                check_length(&reply.response, settings.max_bytes)?;
                // Only TLS or a checksum can tell the end of such a body from a lost connection.
                if ends_by_closing(&reply.response) && !reply.is_tls && download.checksums.is_none()
                {
                    return Err(Failure::NoLength);
                }
                let body = reply.response.into_body();
                self.receive(body, download, settings.max_bytes).await
            };
            match timeout_at(deadline, attempt).await {
                Ok(Ok((digest, file))) => {
                    return Ok(Downloaded {
                        location,
                        digest,
                        file,
                    });
                }
                Ok(Err(failure)) => failures.add(location, failure),
                Err(_) => {
                    failures.add(location, Failure::TimedOut(download.timeout));
                    break;
                }
            }
        }
        Err(failures)
    }

    async fn receive(
        &self,
        mut body: Incoming,
        download: &Download,
        max_bytes: u64,
    ) -> Result<(Digest, SpoolFile), Failure> {
        let space = download.space;
        let file = self.spool.create().await.map_err(Failure::spool)?;
        let mut hasher = Hasher::new(space.function);
        let mut verifier =
            (download.checksums.as_ref()).map(|it| Verifier::new(it, space.function));
        let (mut size, mut pending) = (0, BytesMut::new());
        while let Some(frame) = timeout(STALL, body.frame())
            .await
            .map_err(|_| Failure::Stalled)?
        {
            let frame = frame.map_err(|_| Failure::Truncated(size))?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            size += data.len() as u64;
            if size > max_bytes {
                return Err(Failure::TooLarge(max_bytes));
            }
            hasher.update(&data);
            if let Some(verifier) = &mut verifier {
                verifier.update(&data);
            }
            pending.extend_from_slice(&data);
            if pending.len() >= WRITE_BYTES {
                file.append(pending.split().freeze())
                    .await
                    .map_err(Failure::spool)?;
            }
        }
        let hash = hasher.finish();
        if verifier.is_some_and(|verifier| !verifier.matches(&hash)) {
            return Err(Failure::Mismatch);
        }
        file.append(pending.freeze())
            .await
            .map_err(Failure::spool)?;
        Ok((Digest { hash, size, space }, file))
    }
}

fn check_length(response: &Response<Incoming>, max_bytes: u64) -> Result<(), Failure> {
    match response.body().size_hint().lower() > max_bytes {
        true => Err(Failure::TooLarge(max_bytes)),
        false => Ok(()),
    }
}

fn ends_by_closing(response: &Response<Incoming>) -> bool {
    let coding = response.headers().get(TRANSFER_ENCODING);
    let is_chunked = coding.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"chunked"));
    !is_chunked && response.body().size_hint().exact().is_none()
}
