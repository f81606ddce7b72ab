//! Error of a read or write for which too few nodes answered. Pure.

use crate::{Error, NodeId, words::error::Shortfall};

/// Nodes without room after which a blob is sent to no further one.
const FULL_LIMIT: usize = 8;

fn full((_, error): &(NodeId, Error)) -> bool {
    matches!(error, Error::Exhausted(_))
}

/// `true` if so many nodes had no room for a blob that the cluster counts as full.
pub(super) fn is_cluster_full(causes: &[(NodeId, Error)]) -> bool {
    causes.iter().filter(|cause| full(cause)).count() >= FULL_LIMIT
}

/// `true` if a node had no room for a blob, and `holders` are too few even if all nodes that
/// failed in another way have stored it.
pub(super) fn is_refused(needed: usize, holders: usize, causes: &[(NodeId, Error)]) -> bool {
    let in_doubt = causes.iter().filter(|cause| !full(cause)).count();
    in_doubt < causes.len() && holders + in_doubt < needed
}

/// Makes the error of the write of a blob, which `awaited` more nodes may still store.
pub(super) fn write_shortfall(
    needed: usize,
    got: usize,
    awaited: usize,
    mut causes: Vec<(NodeId, Error)>,
) -> Error {
    if is_refused(needed, got + awaited, &causes) {
        causes.retain(full);
    }
    shortfall("write blob", needed, got, causes)
}

/// Makes the error of a verb for which too few nodes did their part.
pub(crate) fn shortfall(
    doing: &'static str,
    needed: usize,
    got: usize,
    causes: Vec<(NodeId, Error)>,
) -> Error {
    // Each node that did not do said that it has no room: that is an answer, not a
    // doubt (promise P12). Copies at nodes that had room are no harm: nobody was
    // told of them. The tempting answer, to be in doubt for their sake, ends the
    // builds of clients that go on without a cache that is full.
    let no_doubt = !causes.is_empty() && causes.iter().all(full);
    if no_doubt {
        return causes.into_iter().next().map_or_else(
            || Error::Internal("no cause".into()),
            |(node, error)| Error::Exhausted(format!("node {node}: {error}")),
        );
    }
    doubt(doing, needed, got, causes)
}

/// Makes the error of a verb that may have happened, whatever its causes are.
pub(crate) fn doubt(
    doing: &'static str,
    needed: usize,
    got: usize,
    causes: Vec<(NodeId, Error)>,
) -> Error {
    Error::NoQuorum(Shortfall {
        doing,
        needed,
        got,
        causes: causes
            .into_iter()
            .map(|(node, error)| (node, cause(&error)))
            .collect(),
    })
}

/// Text of an error with its sources, for a shortfall that names the node itself.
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
    fn full_everywhere_is_an_answer_and_all_else_is_a_doubt() {
        let full = |id| (NodeId(id), Error::Exhausted("the volume is full".into()));
        let node = NodeId(9);
        let cause = "refused".to_owned();
        let away = (node, Error::Unreachable { node, cause });
        for (got, causes, told) in [
            (0, vec![full(1), full(2)], true),
            (1, vec![full(1), full(2)], true),
            (0, vec![full(1), away.clone()], false),
            (0, vec![], false),
        ] {
            let error = shortfall("write blob", 2, got, causes);
            assert_eq!(matches!(error, Error::Exhausted(_)), told, "{error}");
        }
        let text = shortfall("write blob", 2, 1, vec![away]).to_string();
        assert!(
            text.contains("1 of 2") && text.contains("0000000000000009: refused"),
            "{text}"
        );
    }
}
