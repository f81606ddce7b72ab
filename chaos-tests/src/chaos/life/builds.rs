//! The simulated nightly builds, and the number of them that an exact LRU cache would hold.

use std::collections::HashSet;

use anyhow::Result;
use bytes::Bytes;

use crate::{
    harness::random,
    workloads::{
        client::BlockingClient,
        load::content::Digest,
        synthetic_artifact::{Element, SyntheticArtifact},
    },
};

/// Number of nights in a month. Every month ends with a release.
pub(super) const MONTH: u64 = 30;

/// Builds are retained for a week. Each release also has an SDK, which stays on the nodes forever.
pub(super) const RULES: &str = "[[rule]]\nname = 'week'\nelement = 'os'\nkeep = '7d'\n\
                                [[rule]]\nname = 'sdk'\nelement = 'sdk'\nkeep = 'forever'\n";

/// The zeros at the start of each image. They are one chunk, which compresses to almost nothing.
const IMAGE_ZEROS: usize = 1 << 20;

/// The number of files that builds share. Each night, one of them changes.
const BASE_FILES: u64 = 20;

/// Bytes that any cache needs per blob in addition to its content: a header and a manifest entry.
const BLOB_OVERHEAD: u64 = 128;

fn file(night: u64, number: u64, size: usize) -> Bytes {
    random::bytes(night << 8 | number, size).into()
}

pub(super) fn os(night: u64) -> SyntheticArtifact {
    let base = (0..BASE_FILES).map(|age| file(night + BASE_FILES - age, 0, 8_000));
    let own = (1..=10).map(|number| file(night, number, 16_000));
    let image = [&vec![0; IMAGE_ZEROS][..], &file(night, 11, 150_000)].concat();
    Element::named("os")
        .in_version(night)
        .success(base.chain(own).chain([image.into()]))
}

pub(super) fn sdk(night: u64) -> SyntheticArtifact {
    Element::named("sdk")
        .in_version(night)
        .success((20..25).map(|number| file(night, number, 10_000)))
}

/// Returns the nights of the releases up to `night`.
pub(super) fn releases(night: u64) -> impl Iterator<Item = u64> {
    (1..=night / MONTH).map(|month| month * MONTH)
}

/// Uploads the missing blobs of a night's artifacts, interleaved as parallel jobs would upload
/// them, and pushes the refs. Returns the size of the new blobs.
pub(super) fn push(client: &BlockingClient, night: u64) -> Result<u64> {
    let mut artifacts = vec![os(night)];
    artifacts.extend(night.is_multiple_of(MONTH).then(|| sdk(night)));
    let blobs = artifacts.iter().flat_map(SyntheticArtifact::blobs);
    let mut blobs: Vec<_> = blobs
        .map(|blobs| (Digest::of(blobs), blobs.clone()))
        .collect();
    let missing = client.find_missing(&Vec::from_iter(blobs.iter().map(|blob| blob.0)))?;
    blobs.retain(|(digest, _)| missing.contains(digest));
    blobs.sort_unstable();
    let bytes = blobs.iter().map(|(_, blob)| stored_size(blob)).sum();
    for (_, image) in blobs.extract_if(.., |(_, blob)| blob.len() > IMAGE_ZEROS) {
        client.write(image)?;
    }
    client
        .call(async |node| node.batch_update(&blobs).await)?
        .into_iter()
        .collect::<Result<(), _>>()?;
    artifacts
        .iter()
        .try_for_each(|artifact| artifact.push_ref(client, None))?;
    Ok(bytes)
}

/// Returns how many of the last builds fit into `capacity` beside the retained SDKs.
pub(super) fn exact_lru_nights(night: u64, capacity: u64) -> usize {
    let mut seen = HashSet::new();
    let mut used = 0;
    let mut fits = |artifact: SyntheticArtifact| {
        let new = artifact
            .blobs()
            .filter(|blob| seen.insert(Digest::of(blob)));
        used += new.map(stored_size).sum::<u64>();
        used <= capacity
    };
    releases(night).for_each(|release| _ = fits(sdk(release)));
    (1..=night)
        .rev()
        .take_while(|night| fits(os(*night)))
        .count()
}

fn stored_size(blob: &Bytes) -> u64 {
    (blob.len() % IMAGE_ZEROS) as u64 + BLOB_OVERHEAD
}
