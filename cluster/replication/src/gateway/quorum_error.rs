//! Pure functions that classify a missed quorum as a rejection or as an indeterminate outcome.

use weir_core::{Error, NodeId, types::error::QuorumError};

/// Number of nodes that must report being full before a blob is offered to no further node.
const FULL_LIMIT: usize = 8;

fn full((_, error): &(NodeId, Error)) -> bool {
    matches!(error, Error::Exhausted(_))
}

/// Returns `true` if so many nodes had no free space for a blob that the cluster counts as full.
pub(super) fn is_cluster_full(causes: &[(NodeId, Error)]) -> bool {
    causes.iter().filter(|cause| full(cause)).count() >= FULL_LIMIT
}

/// Returns `true` if a write was definitely rejected: a node had no free space, and `holders` would
/// be too few even if every node that failed for another reason had stored the blob.
pub(super) fn is_write_rejected(needed: usize, holders: usize, causes: &[(NodeId, Error)]) -> bool {
    let indeterminate = causes.iter().filter(|cause| !full(cause)).count();
    indeterminate < causes.len() && holders + indeterminate < needed
}

/// Builds the error for a failed blob write. `awaited` is the number of nodes that may still store
/// the blob.
pub(super) fn write_error(
    needed: usize,
    got: usize,
    awaited: usize,
    mut causes: Vec<(NodeId, Error)>,
) -> Error {
    if is_write_rejected(needed, got + awaited, &causes) {
        causes.retain(full);
    }
    quorum_error("write blob", needed, got, causes)
}

/// Builds the error for an operation that succeeded on too few nodes.
pub(crate) fn quorum_error(
    doing: &'static str,
    needed: usize,
    got: usize,
    causes: Vec<(NodeId, Error)>,
) -> Error {
    // If every node that failed is full, the write is rejected, not indeterminate (guarantee
    // P12). Copies on the other nodes do no harm: they were never acknowledged. Reporting an
    // indeterminate outcome because of them would fail the builds of clients that can continue
    // without a full cache.
    let is_rejected = !causes.is_empty() && causes.iter().all(full);
    if is_rejected {
        return causes.into_iter().next().map_or_else(
            || Error::Internal("no cause".into()),
            |(node, error)| Error::Exhausted(format!("node {node}: {error}")),
        );
    }
    indeterminate_error(doing, needed, got, causes)
}

/// Builds the error for an operation that may or may not have taken effect, regardless of `causes`.
pub(crate) fn indeterminate_error(
    doing: &'static str,
    needed: usize,
    got: usize,
    causes: Vec<(NodeId, Error)>,
) -> Error {
    Error::NoQuorum(QuorumError {
        doing,
        needed,
        got,
        causes: causes
            .into_iter()
            .map(|(node, error)| (node, cause(&error)))
            .collect(),
    })
}

/// Formats an error with its source, for a quorum error that already names the node.
fn cause(error: &Error) -> String {
    match error {
        Error::Unreachable { cause, .. } => cause.clone(),
        Error::Io { source, .. } => format!("{error}: {source}"),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_full_nodes_make_a_rejection_and_other_failures_are_indeterminate() {
        let full = |id| (NodeId(id), Error::Exhausted("the volume is full".into()));
        let node = NodeId(9);
        let cause = "refused".to_owned();
        let away = (node, Error::Unreachable { node, cause });
        for (got, causes, is_full) in [
            (0, vec![full(1), full(2)], true),
            (1, vec![full(1), full(2)], true),
            (0, vec![full(1), away.clone()], false),
            (0, vec![], false),
        ] {
            let error = quorum_error("write blob", 2, got, causes);
            assert_eq!(matches!(error, Error::Exhausted(_)), is_full, "{error}");
        }
        let text = quorum_error("write blob", 2, 1, vec![away]).to_string();
        assert!(
            text.contains("1 of 2") && text.contains("0000000000000009: refused"),
            "{text}"
        );
    }
}
