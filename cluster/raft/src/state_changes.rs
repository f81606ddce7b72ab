//! Changes of the cluster state, in a form that can be appended to a file.
//!
//! With thousands of tokens the state takes megabytes, and every sign-in changes it. So the ref
//! store and the cached state each hold one whole state, followed by the changes since:
//!
//! ```text
//!   len:u32 crc32c:u32 StateChange   …        integers are little-endian
//! ```
//!
//! The owner of such a file records elsewhere how many of its bytes are complete. Anything within
//! them that cannot be read is therefore damage, and never a torn write.

use std::{collections::BTreeMap, io, mem, sync::Arc};

use bytes::Buf;
use serde::{Deserialize, Serialize};
use weir_metadata::{
    ClusterState,
    client_tokens::{Checklist, ClientToken, ClientTokens},
};

use super::codec;

/// A part of the cluster state that a change omits if it is unchanged.
struct Part {
    is_equal: fn(&ClusterState, &ClusterState) -> bool,
    swap: fn(&mut ClusterState, &mut ClusterState),
}

macro_rules! parts {
    ($($($field:ident).+),+ $(,)?) => {
        &[$(Part {
            is_equal: |a, b| a.$($field).+ == b.$($field).+,
            swap: |a, b| mem::swap(&mut a.$($field).+, &mut b.$($field).+),
        }),+]
    };
}

/// The parts that can be large. Every change repeats all other fields. Stored changes refer to
/// positions in this list, so add to it only at the end.
const PARTS: &[Part] = parts![
    members,
    removed,
    epochs,
    access,
    authority,
    join_tokens,
    retention.rules,
    retention.usage,
    retention.damaged,
    purges,
    blob_purges,
    upstreams,
    archive,
];

/// The entries of a map that were set, or with `None` removed.
type Edits<K, V> = Vec<(K, Option<V>)>;

/// The difference between two cluster states.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StateChange {
    /// Index of the last log entry that the new state reflects.
    index: u64,
    /// The new state, without its client tokens and its unchanged parts.
    state: ClusterState,
    /// One bit for each of [`PARTS`], which is set if that part is unchanged.
    unchanged: u32,
    tokens: Edits<String, Arc<ClientToken>>,
    uses: Edits<String, u64>,
    checklists: Edits<u64, Arc<Checklist>>,
}

/// Returns the bytes that turn `old` into `new`, which is the state as of log entry `index`.
pub(crate) fn record(old: &ClusterState, new: &ClusterState, index: u64) -> Vec<u8> {
    let change = codec::encode(&StateChange::between(old, new, index));
    let len = change.len() as u32;
    let crc = crc32c::crc32c(&change);
    [&len.to_le_bytes()[..], &crc.to_le_bytes(), &change].concat()
}

/// Applies consecutive records to `state`, and returns the log index of the last one.
pub(crate) fn replay(state: &mut ClusterState, mut records: &[u8]) -> io::Result<Option<u64>> {
    let damaged = || {
        let reason = "a change of the cluster state is damaged";
        io::Error::new(io::ErrorKind::InvalidData, reason)
    };
    let mut index = None;
    while !records.is_empty() {
        let (mut prefix, rest) = records.split_at_checked(8).ok_or_else(damaged)?;
        let len = prefix.get_u32_le();
        let crc = prefix.get_u32_le();
        let (change, rest) = rest.split_at_checked(len as usize).ok_or_else(damaged)?;
        if crc32c::crc32c(change) != crc {
            return Err(damaged());
        }
        let change: StateChange = codec::decode(change)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        index = Some(change.index);
        change.apply(state);
        records = rest;
    }
    Ok(index)
}

impl StateChange {
    fn between(old: &ClusterState, new: &ClusterState, index: u64) -> Self {
        let mut state = new.clone();
        let mut omitted = ClusterState::default();
        let mut unchanged = 0;
        for (bit, part) in PARTS.iter().enumerate() {
            if (part.is_equal)(old, new) {
                (part.swap)(&mut state, &mut omitted);
                unchanged |= 1 << bit;
            }
        }
        let ClientTokens {
            by_name,
            last_used,
            checklists,
        } = mem::take(&mut state.client_tokens);
        let old = &old.client_tokens;
        Self {
            index,
            state,
            unchanged,
            tokens: edits(&old.by_name, &by_name),
            uses: edits(&old.last_used, &last_used),
            checklists: edits(&old.checklists, &checklists),
        }
    }

    fn apply(self, state: &mut ClusterState) {
        let mut old = mem::replace(state, self.state);
        for (bit, part) in PARTS.iter().enumerate() {
            if self.unchanged & (1 << bit) != 0 {
                (part.swap)(state, &mut old);
            }
        }
        state.client_tokens = old.client_tokens;
        let tokens = &mut state.client_tokens;
        edit(Arc::make_mut(&mut tokens.by_name), self.tokens);
        edit(Arc::make_mut(&mut tokens.last_used), self.uses);
        edit(&mut tokens.checklists, self.checklists);
    }
}

/// Returns the edits that turn `old` into `new`, in one pass over both.
fn edits<K: Ord + Clone, V: Eq + Clone>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Edits<K, V> {
    let mut edits = Vec::new();
    let mut old = old.iter().peekable();
    for (key, value) in new {
        while let Some((removed, _)) = old.next_if(|(old, _)| *old < key) {
            edits.push((removed.clone(), None));
        }
        let before = old.next_if(|(old, _)| *old == key);
        if before.is_none_or(|(_, before)| before != value) {
            edits.push((key.clone(), Some(value.clone())));
        }
    }
    edits.extend(old.map(|(removed, _)| (removed.clone(), None)));
    edits
}

fn edit<K: Ord, V>(map: &mut BTreeMap<K, V>, edits: Edits<K, V>) {
    for (key, value) in edits {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use weir_metadata::{ClusterVersion, testing::states::state_of};

    use super::*;

    /// Returns a state with large access and retention rules, and the tokens with these numbers.
    pub(crate) fn with_tokens(numbers: impl IntoIterator<Item = u64>) -> ClusterState {
        let mut state = ClusterState::clone(&state_of(&["a", "b", "c"], 3, 2));
        state.version = ClusterVersion::NEWEST;
        state.access.text = "# An access rule.\n".repeat(8_000);
        state.retention.rules.text = "# A retention rule.\n".repeat(1_000);
        let tokens = &mut state.client_tokens;
        for number in numbers {
            let name = format!("token-{number}");
            let token = Arc::new(ClientToken {
                sha256: format!("{number:064x}"),
                ..ClientToken::default()
            });
            Arc::make_mut(&mut tokens.by_name).insert(name.clone(), token);
            Arc::make_mut(&mut tokens.last_used).insert(name, number);
            tokens.checklists.insert(number % 7, Arc::default());
        }
        state
    }

    #[test]
    fn a_record_turns_any_state_into_any_other() {
        let mut replaced = with_tokens([2, 3]);
        let tokens = &mut replaced.client_tokens;
        Arc::make_mut(&mut tokens.by_name).insert("token-2".into(), Arc::default());
        Arc::make_mut(&mut tokens.last_used).insert("token-3".into(), 99);
        replaced.access.text.clear();
        replaced.retention.pass = 4;
        let states = [
            ClusterState::default(),
            with_tokens([]),
            with_tokens([1, 3, 5]),
            with_tokens([2, 3]),
            replaced,
        ];
        for old in &states {
            for new in &states {
                let mut state = old.clone();
                assert_eq!(replay(&mut state, &record(old, new, 7)).unwrap(), Some(7));
                assert!(state == *new);
            }
        }
    }

    #[test]
    fn a_sign_in_and_the_end_of_a_pass_repeat_neither_tokens_nor_rules() {
        let old = with_tokens(0..2_000);
        let mut passed = old.clone();
        (passed.retention.pass, passed.retention.usage.at) = (1, 1);
        for new in [with_tokens(1..2_001), passed] {
            let bytes = record(&old, &new, 7).len();
            assert!(bytes < 1_000, "{bytes}");
        }
    }

    #[test]
    fn a_damaged_or_truncated_record_is_an_error() {
        let old = ClusterState::default();
        let new = ClusterState {
            blocks: 1,
            ..ClusterState::default()
        };
        let intact = record(&old, &new, 7);
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 1;
            replay(&mut old.clone(), &damaged).unwrap_err();
            replay(&mut old.clone(), &intact[..at.max(1)]).unwrap_err();
        }
    }
}
