//! Decides between the refs that an instance and its fallback have under one name
//! (docs/design/operations.md#fallback-instances).
//!
//! The instance only adds to its fallback. Serving its own ref first would be simpler, but it
//! outlives the merge request that pushed it, and would hide the main branch's later builds.

use weir_core::Error;
use weir_metadata::{
    Ref, RefFlags, RefKey, blocks::is_blocked, consensus::Consensus,
    refs::artifact_name::ArtifactName,
};
use weir_reapi::artifact::Format;

use super::aliases::{Candidate, stored};
use crate::build_reader::BuildReader;

/// Returns the refs under one name in the order in which they are served. `own` is its key in the
/// caller's instance, and `main` is its key in the fallback.
pub(super) async fn candidates(
    consensus: &dyn Consensus,
    builds: &BuildReader,
    [own, main]: [&RefKey; 2],
) -> Result<Vec<Candidate>, Error> {
    let of_main = stored(consensus, main)?;
    let mut of_own = Vec::new();
    for (key, found) in stored(consensus, own)? {
        // A copy of a value that was reverted in the fallback is left out.
        if found.has_pins() || !is_blocked(consensus, main, found.value.digest)? {
            of_own.push((key, found));
        }
    }
    let prefers_own = match (of_own.first(), of_main.first()) {
        (Some((_, ours)), Some((_, theirs))) if ours.is_failure() || theirs.is_failure() => {
            !ours.is_failure()
        }
        (Some((_, ours)), Some((_, theirs))) if moves(own, ours, theirs) => {
            let first_pushed = |found| first_pushed(consensus, builds, [own, main], found);
            first_pushed(ours).await? > first_pushed(theirs).await?
        }
        _ => false,
    };
    let mut candidates = [of_main, of_own];
    if prefers_own {
        candidates.reverse();
    }
    Ok(candidates.into_iter().flatten().collect())
}

/// Returns `true` if the two refs differ under a name whose newest value is the one to use. That is
/// a weak key, or a name that is not one of BuildStream's cache keys.
fn moves(key: &RefKey, one: &Ref, other: &Ref) -> bool {
    let is_cache_key = ArtifactName::of(key).is_some() || Format::of(key.kind, &key.uri).is_some();
    one.value.digest != other.value.digest
        && (!is_cache_key || (one.flags | other.flags).contains(RefFlags::WEAK))
}

/// Returns when a ref's target was first pushed to either instance. A weak key does not remember
/// its former values, so an old artifact that is pushed again is dated by its strong key.
async fn first_pushed(
    consensus: &dyn Consensus,
    builds: &BuildReader,
    keys: [&RefKey; 2],
    found: &Ref,
) -> Result<(u64, u64), Error> {
    let target = found.value.digest;
    let mut first = found.first_pushed();
    // An artifact that cannot be read is not served, so its date does not matter.
    if found.flags.contains(RefFlags::WEAK)
        && let Ok((build, _)) = builds.read(keys[0].kind, target).await
        && let Some((element, _)) = keys[0].uri.rsplit_once('/')
    {
        for key in keys {
            let strong = RefKey {
                uri: format!("{element}/{}", build.strong_key),
                ..key.clone()
            };
            for (_, strong) in stored(consensus, &strong)? {
                if strong.value.digest == target {
                    first = first.min(strong.first_pushed());
                }
            }
        }
    }
    Ok(first)
}
