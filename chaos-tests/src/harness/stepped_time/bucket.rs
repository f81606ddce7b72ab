//! An in-memory S3 bucket that supports the requests that an archive sends. It checks no
//! signatures, takes its `Date` header from the stepped time, and counts its traffic.

use std::{collections::BTreeMap, mem, ops::Deref, sync::Arc};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::{Request, Response, response::Builder};
use parking_lot::Mutex;

use super::{SteppedTime, server::Server};
use crate::harness::{
    object_storage::{Bucket, SECRET_KEY, write_credentials},
    tools::require,
};

/// A running server. It dereferences to a client of its bucket.
pub struct MemoryBucket {
    client: Bucket,
    state: Arc<Mutex<State>>,
    _server: Server,
}

/// A number of requests, and the total size of their request and response bodies.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub requests: u64,
    pub bytes: u64,
}

#[derive(Default)]
struct State {
    /// The ETag and the content of each object.
    objects: BTreeMap<String, (String, Bytes)>,
    /// The parts of the multipart upload of each key.
    uploads: BTreeMap<String, BTreeMap<u32, Bytes>>,
    writes: u64,
    traffic: Traffic,
}

impl MemoryBucket {
    pub fn start(time: &SteppedTime) -> Result<Self> {
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        let clock = time.clone();
        let handler = move |request: Request<Bytes>| {
            let head = Response::builder().header("date", httpdate::fmt_http_date(clock.now()));
            let mut state = shared.lock();
            let (head, body) = state.respond(&request, head)?;
            let sent = if request.method() == "HEAD" {
                0
            } else {
                body.len()
            };
            state.traffic.requests += 1;
            state.traffic.bytes += (request.body().len() + sent) as u64;
            Ok(head.body(body)?)
        };
        let server = Server::start(None, Arc::new(handler))?;
        let client = Bucket::new(
            require("curl", "curl")?,
            server.address,
            time.directory.clone(),
        );
        write_credentials(&client.credentials_file(), SECRET_KEY)?;
        Ok(Self {
            client,
            state,
            _server: server,
        })
    }

    /// Returns the traffic since the previous call.
    pub(crate) fn take_traffic(&self) -> Traffic {
        mem::take(&mut self.state.lock().traffic)
    }
}

impl Deref for MemoryBucket {
    type Target = Bucket;

    fn deref(&self) -> &Bucket {
        &self.client
    }
}

impl State {
    fn respond(&mut self, request: &Request<Bytes>, head: Builder) -> Result<(Builder, Bytes)> {
        let key = request
            .uri()
            .path()
            .splitn(3, '/')
            .nth(2)
            .unwrap_or_default()
            .to_owned();
        let query =
            url::form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes());
        let query: BTreeMap<_, _> = query.collect();
        let header = |name| {
            request
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok())
        };
        let body = request.body().clone();
        Ok(
            match (request.method().as_str(), query.contains_key("uploadId")) {
                ("GET", _) if key.is_empty() => {
                    (head, self.list(query.get("prefix").map_or("", |text| text)))
                }
                ("GET" | "HEAD", _) => self.get(&key, header("range"), head)?,
                ("PUT", false) => {
                    let tag = self.objects.get(&key).map(|(tag, _)| &**tag);
                    if header("if-none-match").and(tag).is_some()
                        || header("if-match").is_some_and(|header| Some(header) != tag)
                    {
                        return Ok(error(head, 412, "PreconditionFailed"));
                    }
                    (head.header("etag", self.put(key, body)), Bytes::new())
                }
                ("POST", false) => (head, "<Result><UploadId>1</UploadId></Result>".into()),
                ("PUT", true) => {
                    let number = query
                        .get("partNumber")
                        .context("the part has no number")?
                        .parse()?;
                    self.uploads.entry(key).or_default().insert(number, body);
                    (head.header("etag", number), Bytes::new())
                }
                ("POST", true) => {
                    let parts = self.uploads.remove(&key).unwrap_or_default();
                    let tag = self.put(key, parts.into_values().flatten().collect());
                    (head, format!("<Result><ETag>{tag}</ETag></Result>").into())
                }
                ("DELETE", is_upload) => {
                    if is_upload {
                        drop(self.uploads.remove(&key))
                    } else {
                        drop(self.objects.remove(&key))
                    }
                    (head.status(204), Bytes::new())
                }
                (method, _) => bail!("{method} is not implemented"),
            },
        )
    }

    fn put(&mut self, key: String, content: Bytes) -> String {
        self.writes += 1;
        let tag = format!("\"{:032x}\"", self.writes);
        self.objects.insert(key, (tag.clone(), content));
        tag
    }

    fn get(&self, key: &str, range: Option<&str>, head: Builder) -> Result<(Builder, Bytes)> {
        let Some((tag, content)) = self.objects.get(key) else {
            return Ok(error(head, 404, "NoSuchKey"));
        };
        let head = head.header("etag", tag);
        let size = content.len();
        let Some((first, last)) =
            range.and_then(|range| range.strip_prefix("bytes=")?.split_once('-'))
        else {
            return Ok((head.header("content-length", size), content.clone()));
        };
        let first = first.parse()?;
        let end = size.min(last.parse::<usize>()? + 1);
        if first >= end {
            return Ok(error(head, 416, "InvalidRange"));
        }
        let range = format!("bytes {first}-{}/{size}", end - 1);
        Ok((
            head.status(206).header("content-range", range),
            content.slice(first..end),
        ))
    }

    fn list(&self, prefix: &str) -> Bytes {
        let mut xml = "<ListBucketResult><IsTruncated>false</IsTruncated>".to_owned();
        for (key, (tag, content)) in self
            .objects
            .iter()
            .filter(|object| object.0.starts_with(prefix))
        {
            xml += &format!(
                "<Contents><Key>{key}</Key><Size>{}</Size><ETag>{tag}</ETag>\
                 <LastModified>2000-01-01T00:00:00Z</LastModified></Contents>",
                content.len()
            );
        }
        (xml + "</ListBucketResult>").into()
    }
}

fn error(head: Builder, status: u16, code: &str) -> (Builder, Bytes) {
    (
        head.status(status),
        format!("<Error><Code>{code}</Code></Error>").into(),
    )
}
