//! Fuzz target of download requests: see [`weir_core::testing::fuzzing`].

use url::Url;
use weir_core::{DigestFunction, testing::fuzzing::Target};
use weir_metadata::RefKind;

use super::{AssetRequest, is_header};
use crate::{origin::Verifier, refs::RefNames};

/// The fuzz targets of this crate.
pub const TARGETS: &[Target] = &[("download", download)];

/// Fuzzes download requests. The input has one line for each URI, and one line `NAME<tab>VALUE` for
/// each qualifier. Checks that the URL stored in a ref has no user information and no query.
fn download(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let mut uris = Vec::new();
    let mut pairs = Vec::new();
    for line in text.lines() {
        match line.split_once('\t') {
            Some((name, value)) => pairs.push((name.to_owned(), value.to_owned())),
            None => uris.push(line.to_owned()),
        }
    }
    let (headers, qualifiers) = pairs.into_iter().partition(|(name, _)| is_header(name));
    let request = AssetRequest {
        names: RefNames {
            kind: RefKind::Blob,
            uris: &uris,
            qualifiers,
        },
        headers,
        oldest: None,
    };
    if let Ok(Some(checksums)) = request.valid_checksums() {
        let mut verifier = Verifier::new(&checksums, DigestFunction::Sha256);
        verifier.update(input);
        let _ = verifier.matches(&[0; 32]);
    }
    let _ = (request.has_credentials(), request.public_qualifiers());
    let public = request.public_uris();
    for location in request.locations().unwrap_or_default() {
        let url = Url::parse(&public[location.index]).expect("it is still a URL");
        assert!(url.username().is_empty() && url.password().is_none() && url.query().is_none());
    }
}

#[cfg(test)]
mod tests {
    mod slow {
        #[test]
        #[ignore = "slow"]
        fn kept_inputs_and_changes_of_them_break_nothing() {
            weir_core::testing::fuzzing::check_kept(super::super::TARGETS);
        }
    }
}
