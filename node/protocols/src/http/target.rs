//! Parses the path of an HTTP request into the requested resource and its instance.

use std::borrow::Cow;

use http::StatusCode;
use percent_encoding::percent_decode_str;
use weir_auth::access::SPACES;
use weir_core::BlobHash;

use super::error_status::Rejection;

/// The resource that the path of an HTTP request refers to.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Target<'a> {
    /// The welcome page at `/`.
    Welcome,
    /// The node's statistics at `/status`.
    Status,
    /// A blob at `/[INSTANCE/]cas/HASH`, or an action result at `/[INSTANCE/]ac/HASH`.
    Cache(EntryKind, Cow<'a, str>, BlobHash),
    /// A key-value entry at `/kv/SPACE/KEY`, which belongs to the instance `kv/SPACE`.
    Value(String, KeyPath<'a>),
}

/// The percent-decoded part of a path after `/kv/SPACE/`.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct KeyPath<'a> {
    pub(super) whole: Cow<'a, [u8]>,
    /// Number of extra slashes at the start of `whole`.
    slashes: usize,
}

impl KeyPath<'_> {
    /// Returns the key. A key that is empty or ends in a slash denotes a directory.
    pub(super) fn key(&self) -> &[u8] {
        &self.whole[self.slashes..]
    }
}

/// The kind of cache entry that a path refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EntryKind {
    Blobs,
    Results,
}

/// Parses the path of a request. Instance names and keys may be percent-encoded; instance names are
/// validated later, when the caller is created. Repeated slashes count as one, except inside a key,
/// because clients append their paths to a URL that may already end in a slash.
pub(super) fn parse(path: &str) -> Result<Target<'_>, Rejection> {
    let path = path.trim_start_matches('/');
    match path {
        "" => return Ok(Target::Welcome),
        "status" => return Ok(Target::Status),
        _ => {}
    }
    // Check this prefix first, because keys can look like anything. In ccache's layout `bazel` they
    // look like action results.
    if let Some(path) = path
        .strip_prefix(SPACES)
        .and_then(|rest| rest.strip_prefix('/'))
    {
        let path = path.trim_start_matches('/');
        let (space, key) = path.split_once('/').unwrap_or((path, ""));
        let space = decode(space)?;
        if space.contains('/') {
            let text = "the name of a space cannot contain a slash";
            return Err(Rejection::new(StatusCode::BAD_REQUEST, text));
        }
        let key = KeyPath {
            whole: percent_decode_str(key).into(),
            slashes: key.len() - key.trim_start_matches('/').len(),
        };
        return Ok(Target::Value(format!("{SPACES}/{space}"), key));
    }
    let (rest, hash) = split_last(path);
    let (instance, kind) = split_last(rest);
    let kind = match kind {
        "cas" => EntryKind::Blobs,
        "ac" => EntryKind::Results,
        _ => return Err(unknown()),
    };
    let hash = BlobHash::parse(hash).map_err(|error| {
        Rejection::new(StatusCode::BAD_REQUEST, format!("invalid path: {error}"))
    })?;
    let instance = if instance.contains("//") {
        let segments: Vec<_> = instance
            .split('/')
            .filter(|part| !part.is_empty())
            .collect();
        decode(&segments.join("/"))?.into_owned().into()
    } else {
        decode(instance)?
    };
    Ok(Target::Cache(kind, instance, hash))
}

/// Splits a path before its last segment.
fn split_last(path: &str) -> (&str, &str) {
    let (rest, last) = path.rsplit_once('/').unwrap_or(("", path));
    (rest.trim_end_matches('/'), last)
}

fn decode(instance: &str) -> Result<Cow<'_, str>, Rejection> {
    let no_text = |_| Rejection::new(StatusCode::BAD_REQUEST, "the instance name is not UTF-8");
    percent_decode_str(instance).decode_utf8().map_err(no_text)
}

fn unknown() -> Rejection {
    Rejection::new(
        StatusCode::NOT_FOUND,
        "there is nothing at this path. This is a Weir cache, with\n  /cas/HASH or \
         /INSTANCE/cas/HASH  blobs by their SHA-256\n  /ac/HASH or /INSTANCE/ac/HASH    results \
         of actions\n  /kv/SPACE/KEY                    files of ccache, sccache, Gradle and \
         others\n  /status                          statistics of this node\n  \
         /                                how to use it",
    )
}

#[cfg(test)]
mod tests {
    use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
    use proptest::prelude::*;
    use weir_core::Digest;

    use super::*;

    fn value(path: &str) -> Option<(String, Vec<u8>)> {
        match parse(path) {
            Ok(Target::Value(instance, path)) => Some((instance, path.key().into())),
            _ => None,
        }
    }

    proptest! {
        /// A key is parsed correctly whatever bytes it contains, and however many of them the
        /// client percent-encodes.
        #[test]
        fn keys_are_read_as_they_were_meant(key: Vec<u8>, space in "[a-z%ü]{1,9}") {
            let encoded = percent_encode(&key, NON_ALPHANUMERIC);
            let path = format!("/kv/{}/{encoded}", percent_encode(space.as_bytes(), NON_ALPHANUMERIC));
            prop_assert_eq!(value(&path), Some((format!("kv/{space}"), key.clone())));
        }
    }

    #[test]
    fn all_below_a_space_is_a_key() {
        let hash = Digest::of(b"weir").hash_hex();
        for (path, instance, key) in [
            ("/kv/ccache/ab/cdef", "kv/ccache", "ab/cdef"),
            (
                &*format!("/kv/ccache/ac/{hash}"),
                "kv/ccache",
                &*format!("ac/{hash}"),
            ),
            ("/kv/a%20b/%C3%BC//x", "kv/a b", "ü//x"),
            ("/kv/sccache/a/b/", "kv/sccache", "a/b/"),
            ("/kv/sccache/", "kv/sccache", ""),
            ("/kv/sccache", "kv/sccache", ""),
            ("/kv/", "kv/", ""),
            ("//kv//nx///v1/cache/1", "kv/nx", "v1/cache/1"),
            ("/kv/a//%2Fb", "kv/a", "/b"),
        ] {
            assert_eq!(value(path), Some((instance.into(), key.into())), "{path}");
        }
        for path in ["/kv", "/kva/b", "/kv%2Fa/b", "/kv/a%2Fb/c"] {
            assert!(parse(path).is_err(), "{path}");
        }
    }

    #[test]
    fn an_instance_name_may_stand_before_the_door() {
        let digest = Digest::of(b"weir");
        let hash = digest.hash_hex();
        let blob = BlobHash::from(digest);
        for (path, kind, instance) in [
            ("/cas/", EntryKind::Blobs, ""),
            // moon, without an instance.
            ("//ac/", EntryKind::Results, ""),
            ("//moon-outputs/cas/", EntryKind::Blobs, "moon-outputs"),
            ("/a//b///cas//", EntryKind::Blobs, "a/b"),
            ("/main/ac/", EntryKind::Results, "main"),
            ("/a/b/cas/", EntryKind::Blobs, "a/b"),
            ("/ac/cas/", EntryKind::Blobs, "ac"),
            (
                "/with%20space/%C3%BC/cas/",
                EntryKind::Blobs,
                "with space/ü",
            ),
        ] {
            let path = format!("{path}{hash}");
            let target = parse(&path).ok();
            assert_eq!(target, Some(Target::Cache(kind, instance.into(), blob)));
        }
        assert_eq!(parse("/").ok(), Some(Target::Welcome));
        assert_eq!(parse("/status").ok(), Some(Target::Status));
        let upper = hash.to_uppercase();
        let short = &hash[1..];
        for (path, status) in [
            (format!("/{hash}"), 404),
            (format!("/main/{hash}"), 404),
            (format!("/cas/{hash}/"), 404),
            ("/status/".into(), 404),
            (format!("/cas/{upper}"), 400),
            (format!("/cas/{short}"), 400),
            (format!("/%ff/cas/{hash}"), 400),
        ] {
            let rejected = parse(&path).expect_err(&path).into_response();
            assert_eq!(rejected.status(), status, "{path}");
        }
    }
}
