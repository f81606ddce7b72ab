//! The commands that inspect and change what the cache stores.

mod action_cache;
mod blob;
mod import;
mod key_value;
mod refs;
mod retention;
mod upstream;

#[cfg(any(test, fuzzing))]
pub(crate) use self::refs::key_list;
pub(super) use self::{
    action_cache::ActionCache, blob::Blob, import::Import, key_value::KeyValue, refs::Refs,
    retention::Retention, upstream::Upstream,
};
