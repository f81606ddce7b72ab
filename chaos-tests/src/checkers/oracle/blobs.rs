//! Checks blobs (guarantees P1, P6 and P12): a blob that was acknowledged or reported as present must
//! be found from then on.
//!
//! If FindMissingBlobs reports a blob as missing, the blob is not necessarily lost. While an owner
//! is down or blobs are moving, the response means "upload it again". Only in an undisturbed
//! cluster is it a violation.
//!
//! A blob is modelled as a key with a single value, so uploads of the same bytes by different
//! clients are equivalent. Between an upload with an unknown outcome and its retry, a blob may
//! appear and disappear, because only some owners may have it. After an acknowledgement, it must
//! stay present for as long as its lease lasts.

use super::{Verdict, Violation, is_leased, per_key};
use crate::checkers::history::{ABSENT, Kind, Operation, Outcome};

pub const LOST: &str =
    "a blob is said to be absent after it was acknowledged or reported as present";
pub const INVENTED: &str = "a blob was found before any upload of it had started";

/// Checks a history of blobs. `undisturbed` means that all nodes were up and no data moved. `lease`
/// is how long a guarantee holds, in microseconds; `None` means for the whole history.
#[must_use]
pub fn check(history: &[Operation], undisturbed: bool, lease: Option<u64>) -> Verdict {
    let mut verdict = Verdict::default();
    per_key(history, |_, operations| {
        verdict.keys += 1;
        verdict.operations += operations.len();
        verdict
            .violations
            .extend(lost(operations, undisturbed, lease).or_else(|| invented(operations)));
    });
    verdict
}

fn lost(operations: &[Operation], undisturbed: bool, lease: Option<u64>) -> Option<Violation> {
    let absent = |op: &&Operation| {
        op.outcome == Outcome::Ok
            && (op.kind == Kind::Read || undisturbed && op.kind == Kind::Ask)
            && op.value == ABSENT
    };
    operations.iter().filter(absent).find_map(|lost| {
        let holds = |op: &&Operation| {
            op.outcome == Outcome::Ok && guarantees_presence(op) && is_leased(op, lost, lease)
        };
        let promise = operations.iter().filter(holds).min_by_key(|op| op.end)?;
        Some(violated(LOST, *lost, vec![*promise]))
    })
}

/// Returns `true` if a response guarantees that the blob is present from now on. A successful read
/// does not, because it may have found the only copy.
fn guarantees_presence(op: &Operation) -> bool {
    op.kind == Kind::Write || op.kind == Kind::Ask && op.value != ABSENT
}

fn invented(operations: &[Operation]) -> Option<Violation> {
    let first = operations
        .iter()
        .filter(|op| op.may_change())
        .min_by_key(|op| op.start);
    let found = |op: &&Operation| {
        op.outcome == Outcome::Ok
            && matches!(op.kind, Kind::Read | Kind::Ask)
            && op.value != ABSENT
            && first.is_none_or(|first| op.end < first.start)
    };
    let found = operations.iter().find(found)?;
    Some(violated(
        INVENTED,
        *found,
        first.copied().into_iter().collect(),
    ))
}

fn violated(rule: &'static str, impossible: Operation, because: Vec<Operation>) -> Violation {
    Violation {
        key: impossible.key,
        rule,
        impossible,
        because,
    }
}
