//! Keeps a space usable as a Nix binary cache, although each of its values can be evicted or
//! expire.
//!
//! A store path is two values: `HASH.narinfo`, and the NAR archive that its `URL` line names. Nix
//! uploads a path only if the narinfo is absent, so a narinfo must not outlive its archive.

use axum::body::Body;
use http::{HeaderValue, Method, Response, StatusCode, header::CACHE_CONTROL, request::Parts};
use weir_cache::values::ValueKey;
use weir_listener::listen::caller::Caller;

use super::{
    HttpCache,
    error_status::Rejection,
    target::KeyPath,
    upload_body::UploadBody,
    values::{Entry, miss},
    whole,
};

/// The file without which Nix does not use a cache, and its content if none is stored. Without a
/// `StoreDir` line, it suits every store.
const CACHE_INFO: &[u8] = b"nix-cache-info";
const DEFAULT_CACHE_INFO: &str = "WantMassQuery: 1\nPriority: 30\n";

/// The bytes of a narinfo that are searched for its `URL`, which Nix writes as the second line.
const SEARCHED_BYTES: u64 = 4 << 10;

/// Returns `true` if reads of this key need [`HttpCache::read_nix_file`].
pub(super) fn is_nix_file(key: &[u8]) -> bool {
    key.ends_with(b".narinfo") || split(key).1 == CACHE_INFO
}

impl HttpCache {
    /// Handles GET and HEAD of a narinfo, or of `nix-cache-info`.
    pub(super) async fn read_nix_file(
        &self,
        caller: &Caller,
        path: &KeyPath<'_>,
        head: &Parts,
        body: &mut UploadBody,
    ) -> Result<Response<Body>, Rejection> {
        let entry = Entry::at(path);
        let (directory, name) = split(path.key());
        if let Some(key) = entry.key.filter(|_| name != CACHE_INFO)
            && self
                .has_lost_archive(caller, key, directory)
                .await
                .map_err(miss)?
        {
            if head.method == Method::GET {
                self.values.count_incomplete(caller);
            }
            return Err(Rejection::new(
                StatusCode::NOT_FOUND,
                "the NAR archive of this path is not in the cache",
            ));
        }
        match self.respond_value(caller, entry, head, body).await {
            Err(error) if name == CACHE_INFO && error.status() == StatusCode::NOT_FOUND => {
                let mut response =
                    whole(StatusCode::OK, "text/x-nix-cache-info", DEFAULT_CACHE_INFO);
                response
                    .headers_mut()
                    .insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
                Ok(response)
            }
            outcome => outcome,
        }
    }

    /// Returns `true` if a narinfo names an archive that is absent. One that is present gets a
    /// lease.
    async fn has_lost_archive(
        &self,
        caller: &Caller,
        narinfo: ValueKey,
        directory: &[u8],
    ) -> Result<bool, Rejection> {
        let Some(found) = self.values.find(caller, narinfo).await? else {
            return Ok(false);
        };
        let text = self.values.beginning(found, SEARCHED_BYTES).await?;
        let Some(archive) = archive_of(&text) else {
            return Ok(false);
        };
        let key = ValueKey::new(&[directory, &archive].concat());
        Ok(self.values.find(caller, key).await?.is_none())
    }
}

/// Splits a key after its last slash.
fn split(key: &[u8]) -> (&[u8], &[u8]) {
    key.split_at(
        key.iter()
            .rposition(|byte| *byte == b'/')
            .map_or(0, |at| at + 1),
    )
}

/// Returns the key of a narinfo's archive, relative to its directory. Returns `None` if the text
/// names none, or one in another place.
fn archive_of(narinfo: &[u8]) -> Option<Vec<u8>> {
    let url = narinfo
        .split(|byte| *byte == b'\n')
        .find_map(|line| line.strip_prefix(b"URL:"))?;
    let path = str::from_utf8(url).ok()?.trim().split('?').next()?;
    let is_below = path.split('/').all(|part| !matches!(part, "" | "." | ".."));
    is_below.then(|| percent_encoding::percent_decode_str(path).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_archive_below_the_narinfo_is_checked() {
        let archive = |url| archive_of(format!("StorePath: /nix/store/a\nURL: {url}\n").as_bytes());
        for url in ["nar/b.nar", "nar/b.nar\r", "nar/%62.nar?hash=c"] {
            assert_eq!(archive(url).unwrap(), b"nar/b.nar");
        }
        for url in ["", "https://other.example/b.nar", "/b.nar", "../b.nar"] {
            assert_eq!(archive(url), None, "{url}");
        }
    }
}
