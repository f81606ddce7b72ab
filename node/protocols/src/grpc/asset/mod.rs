//! Remote Asset API: argument validation for [`fetch`] and [`push`], and the response to pushes.

use tonic::{Response, Status, metadata::MetadataValue};
use weir_cache::{
    downloads::{CANONICAL_ID, is_header},
    publish::Published,
    refs::{Hit, RefLookup, RefNames},
    sources::Miss,
};
use weir_core::{
    Digest,
    types::instance_name::{InstanceScope, is_unprintable},
};
use weir_listener::listen::caller::InvalidInstance;
use weir_metadata::RefKind;
use weir_proto::{UNCONFIRMED_KEY, asset::Qualifier};

pub(crate) mod fetch;
pub(crate) mod push;

/// Maximum number of URIs in one call. BuildStream sends two, and mirrors add a few more.
const MAX_URIS: usize = 64;

/// Maximum length of a URI. The URI is part of a ref key, which every node stores.
const MAX_URI_BYTES: usize = 4_096;

/// Maximum number of qualifiers in one call. Qualifiers are part of each ref key.
const MAX_QUALIFIERS: usize = 32;

/// Maximum length of a qualifier's name or value.
const MAX_QUALIFIER_BYTES: usize = 1_024;

/// Maximum number of header qualifiers in one call. Bazel repeats them for each URI.
const MAX_HEADERS: usize = 4 * MAX_URIS;

/// Maximum total size of the names and values of header qualifiers. A single token can take several
/// KiB.
const MAX_HEADER_BYTES: usize = 128 << 10;

/// Response metadata key that carries the reason why a push was not stored.
const NOT_KEPT_KEY: &str = "weir-not-kept";

/// Response metadata key that carries the reason why a stored push is not retained by its rule.
const NOT_RETAINED_KEY: &str = "weir-not-retained";

/// Validates the arguments of a call that identify refs. Header qualifiers are not part of a ref's
/// name.
///
/// BuildStream probes for this service with a call without URIs, and expects
/// INVALID_ARGUMENT.
fn ref_names<'a>(
    kind: RefKind,
    instance: String,
    uris: &'a [String],
    qualifiers: &[Qualifier],
) -> Result<(InstanceScope, RefNames<'a>), Status> {
    if uris.is_empty() {
        return Err(Status::invalid_argument("uris is empty; name at least one"));
    }
    if uris.len() > MAX_URIS {
        return Err(Status::invalid_argument(format!(
            "more than {MAX_URIS} uris"
        )));
    }
    let scope = InstanceScope::new(instance).map_err(InvalidInstance::from)?;
    for uri in uris {
        check_uri(uri)?;
    }
    let names = RefNames {
        kind,
        uris,
        qualifiers: check_qualifiers(qualifiers)?,
    };
    Ok((scope, names))
}

/// Returns the hit of a lookup, or a NOT_FOUND status with the message `miss`.
pub(super) fn hit(found: RefLookup, miss: &'static str) -> Result<Hit, Status> {
    match found {
        RefLookup::Hit(hit) => Ok(hit),
        RefLookup::Absent => Err(Miss::Absent.into_status(miss)),
        RefLookup::Miss => Err(Status::not_found(miss)),
        RefLookup::Unconfirmed(reason) => {
            let reason = reason.name();
            let message = format!("{miss} that can be served now ({reason}); see `weir status`");
            let mut status = Status::not_found(message);
            let reason = MetadataValue::from_static(reason);
            status.metadata_mut().insert(UNCONFIRMED_KEY, reason);
            Err(status)
        }
    }
}

/// Builds the response to a push. If the push was not stored, the metadata gives the reason.
pub(super) fn push_response<T>(published: Published, message: T) -> Response<T> {
    let mut response = Response::new(message);
    let (key, reason) = match published {
        Published::Kept => return response,
        Published::NotRetained => (NOT_RETAINED_KEY, "the limit of build_reserve is reached"),
        Published::NotKept(reason) => (NOT_KEPT_KEY, reason),
    };
    response
        .metadata_mut()
        .insert(key, MetadataValue::from_static(reason));
    response
}

/// Checks a URI, or a key of BuildStream 1.
pub(super) fn check_uri(uri: &str) -> Result<(), Status> {
    if uri.is_empty() || uri.len() > MAX_URI_BYTES || uri.chars().any(is_unprintable) {
        return Err(Status::invalid_argument(format!(
            "uri must have 1 to {MAX_URI_BYTES} bytes and no control characters"
        )));
    }
    Ok(())
}

fn check_qualifiers(qualifiers: &[Qualifier]) -> Result<Vec<(String, String)>, Status> {
    let (headers, qualifiers): (Vec<_>, Vec<_>) = qualifiers
        .iter()
        .partition(|qualifier| is_header(&qualifier.name));
    let header_bytes: usize = headers
        .iter()
        .map(|qualifier| qualifier.name.len() + qualifier.value.len())
        .sum();
    if headers.len() > MAX_HEADERS || header_bytes > MAX_HEADER_BYTES {
        return Err(Status::invalid_argument(format!(
            "more than {MAX_HEADERS} header qualifiers, or more than {MAX_HEADER_BYTES} bytes in them"
        )));
    }
    if qualifiers.len() > MAX_QUALIFIERS {
        return Err(Status::invalid_argument(format!(
            "more than {MAX_QUALIFIERS} qualifiers"
        )));
    }
    let mut checked: Vec<(String, String)> = Vec::with_capacity(qualifiers.len());
    for Qualifier { name, value } in qualifiers {
        // Bazel's id lists every mirror of a file.
        let value = if name == CANONICAL_ID && value.len() > MAX_QUALIFIER_BYTES {
            &format!("sha256:{}", Digest::of(value.as_bytes()).hash_hex())
        } else {
            value
        };
        // Backups and exports write `name=value`, and split it at the first '='.
        let is_plain = !name.chars().any(is_unprintable) && !name.contains('=');
        if name.is_empty() || !is_plain || name.len().max(value.len()) > MAX_QUALIFIER_BYTES {
            return Err(Status::invalid_argument(format!(
                "qualifiers must have a printable name without '=', and at most \
                 {MAX_QUALIFIER_BYTES} bytes in name and value each"
            )));
        }
        if checked.iter().any(|(other, _)| other == name) {
            return Err(Status::invalid_argument("qualifier names must be unique"));
        }
        checked.push((name.clone(), value.clone()));
    }
    Ok(checked)
}

/// Converts a timestamp to Unix seconds, rounded up, so that content stays available until the end
/// of the second in which it expires.
fn seconds(timestamp: &prost_types::Timestamp, field: &str) -> Result<u64, Status> {
    Ok(whole_seconds(timestamp, field)? + u64::from(timestamp.nanos > 0))
}

/// Converts a timestamp to Unix seconds, rounded down like the recorded time of a push.
fn whole_seconds(timestamp: &prost_types::Timestamp, field: &str) -> Result<u64, Status> {
    let invalid = || Status::invalid_argument(format!("{field} is not a time after 1970"));
    if !(0..1_000_000_000).contains(&timestamp.nanos) {
        return Err(invalid());
    }
    u64::try_from(timestamp.seconds).map_err(|_| invalid())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn qualifier(name: &str, value: &str) -> Qualifier {
        Qualifier {
            name: name.into(),
            value: value.into(),
        }
    }

    #[test]
    fn arguments_are_bounded_and_printable() {
        let good = qualifier("a", "b");
        let long = "x".repeat(MAX_URI_BYTES + 1);
        let header = qualifier("http_header_url:0:Authorization", &long);
        for (instance, uris, qualifiers, expected) in [
            ("", vec!["urn:x"], vec![good.clone()], true),
            ("a/b", vec!["urn:x", "urn:y"], vec![], true),
            ("", vec![], vec![], false),
            ("", vec![""], vec![], false),
            ("", vec!["urn:x", ""], vec![], false),
            ("", vec!["urn:\n"], vec![], false),
            ("", vec![&long], vec![], false),
            ("", vec!["urn:x"; MAX_URIS + 1], vec![], false),
            ("..", vec!["urn:x"], vec![], false),
            ("", vec!["urn:x"], vec![good.clone(), good.clone()], false),
            ("", vec!["urn:x"], vec![qualifier("", "b")], false),
            ("", vec!["urn:x"], vec![qualifier("a=b", "c")], false),
            ("", vec!["urn:x"], vec![qualifier("a", "b=c")], true),
            ("", vec!["urn:x"], vec![qualifier("a", &long)], false),
            (
                "",
                vec!["urn:x"],
                vec![qualifier(CANONICAL_ID, &long)],
                true,
            ),
            ("", vec!["urn:x"], vec![header.clone(); 8], true),
            ("", vec!["urn:x"], vec![header.clone(); 32], false),
            (
                "",
                vec!["urn:x"],
                vec![qualifier("http_header:A", ""); MAX_HEADERS + 1],
                false,
            ),
        ] {
            let uris: Vec<_> = uris.into_iter().map(String::from).collect();
            let names = ref_names(RefKind::Blob, instance.into(), &uris, &qualifiers);
            assert_eq!(names.is_ok(), expected, "{instance:?} {qualifiers:?}");
        }
    }

    #[test]
    fn times_are_rounded_up_and_checked() {
        for (seconds_in, nanos, expected) in [
            (5, 0, Some(5)),
            (5, 1, Some(6)),
            (0, 0, Some(0)),
            (-1, 0, None),
            (1, -1, None),
            (1, 1_000_000_000, None),
        ] {
            let timestamp = prost_types::Timestamp {
                seconds: seconds_in,
                nanos,
            };
            assert_eq!(seconds(&timestamp, "expire_at").ok(), expected);
        }
    }
}
