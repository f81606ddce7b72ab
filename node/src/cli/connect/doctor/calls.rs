//! The checks that call the cache as a build tool does.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use rand::Rng;
use tonic::{Code, Status};
use weir_core::{Digest, DigestFunction};
use weir_proto::{asset::FetchBlobRequest, reapi::compressor::Value as Compressor};
use weir_reapi::client::Client;

use super::report::{Failed, Report};
use crate::cli::shared::connection::{
    ClientArgs, Connection, Target,
    address::Address,
    introduction::{self, Introduction},
};

const BLOB_BYTES: usize = 64 << 10;
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const ROUND_TRIPS: usize = 5;

/// Round-trip time from which the check warns, because it slows down builds with many small calls.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(50);

pub(super) struct Calls<'a> {
    pub(super) connection: Connection,
    pub(super) url: &'a Address,
    pub(super) client: &'a ClientArgs,
    pub(super) target: &'a Target,
}

impl Calls<'_> {
    pub(super) async fn check(&self, report: &mut Report, must_push: bool) -> Result<(), Failed> {
        let introduction = report.require("gRPC", with_timeout(self.introduce()).await)?;
        self.identity(report, &introduction)?;
        let may_upload = self.permissions(report, &introduction, must_push).await?;
        let stored = self.write_and_read(report, may_upload).await;
        match with_timeout(self.look_up_ref()).await {
            Ok(()) => report.pass("refs", "lookups work"),
            Err(error) => report.fail("refs", error),
        }
        self.compression(report, &introduction, stored).await;
        self.round_trip(report).await
    }

    async fn introduce(&self) -> anyhow::Result<Introduction> {
        introduction::introduce(&self.connection, self.url, &self.client.instance).await
    }

    fn identity(&self, report: &mut Report, node: &Introduction) -> Result<(), Failed> {
        let is_anonymous = node.identity == "anonymous";
        match &node.rejection {
            Some(reason) => {
                let advice =
                    "check the token, or create one on a node with `weir client-token create`";
                return Err(report.stop("identity", format_args!("{reason}; {advice}")));
            }
            None if is_anonymous && self.target.credentials.has_certificate() => report.warn(
                "identity",
                "anonymous: the certificate is not used; that needs https://, and tls.client_ca \
                 or tls.client_certificates on the node",
            ),
            None if is_anonymous && self.target.token.is_some() => report.warn(
                "identity",
                "anonymous: the token is not used; the cluster has no access rules, or a proxy \
                 drops the header",
            ),
            None => report.pass("identity", &node.identity),
        }
        Ok(())
    }

    /// Checks the caller's permissions. Returns `true` if the caller may upload.
    async fn permissions(
        &self,
        report: &mut Report,
        node: &Introduction,
        must_push: bool,
    ) -> Result<bool, Failed> {
        const NAME: &str = "permissions";
        let advice = "pushing needs https://, --token-file or --cert, and an access rule with may \
                      = \"push\" (see `weir access explain`)";
        match node.may.as_str() {
            "nothing" => {
                let denial = introduction::denial(&self.connection, &self.client.instance).await;
                let advice = "check the credentials, --instance, and `weir access` on a node";
                return Err(report.stop(NAME, format_args!("{denial}; {advice}")));
            }
            may @ ("pull" | "store") if must_push => {
                report.fail(NAME, format_args!("may only {may}; {advice}"));
            }
            may => report.pass(NAME, format_args!("may {may}")),
        }
        Ok(node.may != "pull")
    }

    /// Uploads a test blob if that is permitted, and reads it back. Returns the blob if it was
    /// stored.
    async fn write_and_read(&self, report: &mut Report, may_upload: bool) -> Option<Bytes> {
        let blob = new_blob();
        let stored = if may_upload {
            let written = report.require("write", with_timeout(self.write(&blob)).await);
            written
                .map(|()| report.pass("write", "stored 64 KiB"))
                .is_ok()
        } else {
            report.skip("write", "no permission to upload");
            false
        };
        match (
            with_timeout(self.read(&blob, Compressor::Identity)).await,
            stored,
        ) {
            (Ok(Some(read)), true) if read == blob => report.pass("read", "got the same bytes"),
            (Ok(None), false) => report.pass("read", "an unknown blob is a miss"),
            (Ok(_), _) => {
                let advice = "did not get what was written; all nodes behind this address have \
                              to be in one cluster";
                report.fail("read", advice);
            }
            (Err(error), _) => report.fail("read", error),
        }
        stored.then_some(blob)
    }

    async fn compression(&self, report: &mut Report, node: &Introduction, stored: Option<Bytes>) {
        const NAME: &str = "compression";
        let offered = &node.capabilities.supported_compressors;
        if !offered.contains(&(Compressor::Zstd as i32)) {
            let advice = "not offered; remove --remote_cache_compression from Bazel's options, or \
                          set api.compression = true on all nodes";
            return report.skip(NAME, advice);
        }
        let Some(blob) = stored else {
            return report.pass(NAME, "zstd is offered");
        };
        match with_timeout(self.read(&blob, Compressor::Zstd)).await {
            Ok(Some(read)) if read == blob => report.pass(NAME, "zstd works"),
            Ok(_) => {
                report.fail(
                    NAME,
                    "a compressed read returned different bytes; please report it",
                );
            }
            Err(error) => report.fail(NAME, error),
        }
    }

    async fn round_trip(&self, report: &mut Report) -> Result<(), Failed> {
        const NAME: &str = "round trip";
        let mut times = Vec::new();
        for _ in 0..ROUND_TRIPS {
            let began = Instant::now();
            report.require(NAME, with_timeout(self.introduce()).await)?;
            times.push(began.elapsed());
        }
        times.sort();
        let median = times[ROUND_TRIPS / 2];
        let text = format!("{:.1} ms", median.as_secs_f64() * 1e3);
        if median < SLOW_ROUND_TRIP {
            report.pass(NAME, text);
        } else {
            let advice = "every request waits that long; use a closer node if there is one";
            report.warn(NAME, format_args!("{text}; {advice}"));
        }
        Ok(())
    }

    fn cache(&self) -> Client {
        let mut cache = Client::new(self.connection.clone(), &self.client.instance);
        cache.function = Some(DigestFunction::Sha256);
        cache.without_retries()
    }

    async fn write(&self, blob: &Bytes) -> anyhow::Result<()> {
        let written = self
            .cache()
            .write_batch(&[(Digest::of(blob), blob.clone())])
            .await;
        written
            .and_then(|written| written.into_values().collect())
            .map_err(advise)
    }

    /// Reads the bytes that the cache stores under the digest of `blob`. Returns `None` for a miss.
    async fn read(&self, blob: &Bytes, compressor: Compressor) -> anyhow::Result<Option<Bytes>> {
        let read = self
            .cache()
            .read_batch(&[Digest::of(blob)], Some(compressor))
            .await;
        let read = read.map_err(advise)?.into_values().next();
        match read.context("the response is empty")? {
            Ok(read) if compressor == Compressor::Zstd => {
                ensure!(
                    read.compressor == compressor as i32,
                    "the response is not compressed; set api.compression on all nodes"
                );
                Ok(Some(zstd::bulk::decompress(&read.data, BLOB_BYTES)?.into()))
            }
            Ok(read) => Ok(Some(read.data)),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(advise(status)),
        }
    }

    /// Looks up a ref, as BuildStream does. A proxy may forward the CAS service but not this one.
    async fn look_up_ref(&self) -> anyhow::Result<()> {
        let request = FetchBlobRequest {
            uris: vec![format!("urn:weir:doctor:{:x}", rand::random::<u128>())],
            ..FetchBlobRequest::default()
        };
        match self.cache().fetch(&request, false).await {
            Err(status) if status.code() != Code::NotFound => Err(advise(status)),
            _ => Ok(()),
        }
    }
}

/// Returns a random blob that compresses well.
fn new_blob() -> Bytes {
    let mut blob = vec![0; BLOB_BYTES];
    rand::rng().fill_bytes(&mut blob[..BLOB_BYTES / 4]);
    blob.into()
}

async fn with_timeout<T>(call: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let response = tokio::time::timeout(CALL_TIMEOUT, call).await;
    response.context("no response; run `weir status` on a node")?
}

/// Converts a failed call into an error with advice.
fn advise(status: Status) -> anyhow::Error {
    let advice = match status.code() {
        Code::ResourceExhausted => "the cache is full or overloaded: see `weir status` on a node",
        Code::PermissionDenied | Code::Unauthenticated => "see `weir access explain` on a node",
        Code::Unimplemented => "a proxy in front of the node has to pass on all gRPC services",
        _ => "run `weir status` on a node",
    };
    anyhow::anyhow!("{}; {advice}", status.message())
}
