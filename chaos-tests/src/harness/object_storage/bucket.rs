//! A client of a bucket. It uses `curl`, so that it shares no code with the S3 client of Weir.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use super::{ACCESS_KEY, SECRET_KEY};
use crate::faults::http_proxy::HttpProxy;

/// A prefix in a bucket. Names of objects are relative to it, like `archive.json` and `packs/…`.
#[derive(Clone)]
pub struct Bucket {
    curl: PathBuf,
    address: SocketAddr,
    /// The server's directory.
    dir: PathBuf,
    name: String,
    prefix: String,
}

impl Bucket {
    pub(crate) fn new(curl: PathBuf, address: SocketAddr, dir: PathBuf) -> Bucket {
        Bucket {
            curl,
            address,
            dir,
            name: "weir".into(),
            prefix: "archive".into(),
        }
    }

    /// Returns a new, empty prefix in the same bucket.
    #[must_use]
    pub fn with_new_prefix(&self) -> Bucket {
        Bucket {
            prefix: format!("archive-{:016x}", rand::random::<u64>()),
            ..self.clone()
        }
    }

    /// Creates another bucket on the same server, with versioning and Object Lock.
    pub fn create_with_object_lock(&self, name: &str) -> Result<Bucket> {
        let bucket = Bucket {
            name: name.into(),
            ..self.clone()
        };
        let lock = "x-amz-bucket-object-lock-enabled: true";
        bucket.request("", &["--request", "PUT", "--header", lock])?;
        Ok(bucket)
    }

    /// Starts a proxy, and returns it with a client that reaches the same objects through it.
    pub fn behind_proxy(&self) -> Result<(HttpProxy, Bucket)> {
        let proxy = HttpProxy::to(self.address)?;
        let address = proxy.address();
        Ok((
            proxy,
            Bucket {
                address,
                ..self.clone()
            },
        ))
    }

    /// Returns the path of an object, for [`request`](Self::request).
    pub fn path(&self, name: &str) -> String {
        format!("/{}/{name}", self.prefix)
    }

    /// Returns the `s3://` URL for an archive.
    pub fn url(&self) -> String {
        format!("s3://{}/{}", self.name, self.prefix)
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the path of an AWS credentials file with the keys that the server accepts.
    pub fn credentials_file(&self) -> PathBuf {
        self.dir.join("credentials")
    }

    /// Returns the bucket flags that follow [`url`](Self::url) in a `weir` command.
    pub fn args(&self) -> Vec<String> {
        self.args_with(&self.credentials_file())
    }

    /// Like [`args`](Self::args), with another file from
    /// [`write_credentials`](super::write_credentials).
    pub fn args_with(&self, credentials: &Path) -> Vec<String> {
        vec![
            "--endpoint".into(),
            self.endpoint(),
            "--credentials".into(),
            credentials.display().to_string(),
        ]
    }

    /// Returns the names and sizes of the objects whose names start with `start`, sorted by name.
    pub fn list(&self, start: &str) -> Result<Vec<(String, u64)>> {
        // Older versions of curl sign the query as it is written, so it must be in canonical form.
        let start = start.replace('/', "%2F");
        let query = format!("?list-type=2&prefix={}%2F{start}", self.prefix);
        let xml = String::from_utf8(self.request(&query, &[])?)?;
        ensure!(element(&xml, "IsTruncated")? == "false", "too many objects");
        let objects = xml.split("<Contents>").skip(1).map(|object| {
            let name = &element(object, "Key")?[self.prefix.len() + 1..];
            Ok((name.to_owned(), element(object, "Size")?.parse()?))
        });
        let mut objects = objects.collect::<Result<Vec<_>>>()?;
        objects.sort();
        Ok(objects)
    }

    pub fn read(&self, name: &str) -> Result<Vec<u8>> {
        self.request(&self.path(name), &[])
    }

    /// Creates or overwrites an object.
    pub fn write(&self, name: &str, data: &[u8]) -> Result<()> {
        let file = tempfile::NamedTempFile::new_in(&self.dir)?;
        fs::write(&file, data)?;
        let upload = ["--upload-file", &file.path().display().to_string()];
        self.request(&self.path(name), &upload)?;
        Ok(())
    }

    pub fn delete(&self, name: &str) -> Result<()> {
        self.request(&self.path(name), &["--request", "DELETE"])?;
        Ok(())
    }

    /// Sends a signed request for a path in the bucket, and returns the body of the response.
    pub fn request(&self, path: &str, options: &[&str]) -> Result<Vec<u8>> {
        let url = format!("{}/{}{path}", self.endpoint(), self.name);
        let output = Command::new(&self.curl)
            .args(["--disable", "--silent", "--show-error", "--fail"])
            .args(["--max-time", "60", "--noproxy", "*"])
            .args(["--aws-sigv4", "aws:amz:us-east-1:s3"])
            .args(["--user", &format!("{ACCESS_KEY}:{SECRET_KEY}")])
            .args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
            .args(options)
            .arg(&url)
            .output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{url}: {error}");
        Ok(output.stdout)
    }
}

/// Returns the text of the first XML element with this name.
fn element<'a>(xml: &'a str, name: &str) -> Result<&'a str> {
    let rest = xml.split_once(&format!("<{name}>"));
    let text = rest.and_then(|(_, rest)| rest.split('<').next());
    text.with_context(|| format!("no {name} in {xml}"))
}
