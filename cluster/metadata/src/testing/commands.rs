//! Short ways to build the commands that most tests begin with.

use crate::{
    Command, NewPin, Pin, PinId, RefFlags, RefKey, RefValue,
    push::{Push, PushedName},
};

/// Returns the push of `value` under `keys`, at its own push time and without flags.
#[must_use]
pub fn set_refs(keys: Vec<RefKey>, value: RefValue) -> Command {
    let name = |key| PushedName {
        key,
        flags: RefFlags::empty(),
        protection: None,
        lost: None,
    };
    Command::Publish(Push {
        names: keys.into_iter().map(name).collect(),
        now: value.pushed_at,
        value,
        address: String::new(),
    })
}

/// Returns the command that sets the unnamed pin of refs, or removes it.
#[must_use]
pub fn pin_refs(refs: Vec<(RefKey, u64)>, pin: Option<Pin>) -> Command {
    let id = PinId::default();
    match pin {
        Some(pin) => Command::AddPin {
            refs,
            new: NewPin {
                id,
                pin,
                force: true,
            },
            now: 0,
        },
        None => Command::RemovePin { refs, id },
    }
}
