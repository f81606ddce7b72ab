//! Gives a restored ref the pins that it had in the backup.

use tonic::Status;
use weir_metadata::{
    Command, NewPin, Pin, PinId, Ref, RefKey,
    releases::{MAX_BATCH_PINS, PinBatch, ReleaseReader},
};

use crate::{refs::Refs, to_status};

impl Refs {
    /// Applies the trimming and the pins of a saved ref to the cluster's ref with the same content.
    /// A pin is never shortened.
    pub(super) async fn trim_and_pin(
        &self,
        key: &RefKey,
        set: &Ref,
        saved: &Ref,
        now: u64,
    ) -> Result<(), Status> {
        let mut commands = Vec::new();
        let is_unfinished = set.value == saved.value && !set.has_pins();
        if is_unfinished && set.without != saved.without {
            commands.push(Command::TrimRefs {
                refs: vec![(key.clone(), set.revision)],
                parts: saved.without,
                unless_pinned_at: None,
            });
        }
        let is_same = set.value.digest == saved.value.digest;
        let mut pins = self.unrestored_pins(set, saved)?;
        pins.retain(|(_, pin)| is_unfinished || (is_same && pin.holds_at(now)));
        // The unnamed pin, which is not a release, can only be the first.
        let releases = pins.split_off(pins.len().min(1));
        if let Some((id, pin)) = pins.pop() {
            let new = NewPin {
                id,
                pin,
                force: false,
            };
            let refs = vec![(key.clone(), set.revision)];
            commands.push(Command::AddPin { refs, new, now });
        }
        for pins in releases.chunks(MAX_BATCH_PINS) {
            let batch = PinBatch {
                pins: pins.to_vec(),
                refs: vec![(key.clone(), set.revision, (0..).take(pins.len()).collect())],
            };
            commands.push(Command::RestorePins { batch, now });
        }
        for command in commands {
            self.cluster.propose(command).await?;
        }
        Ok(())
    }

    /// Returns the pins of a saved ref that the cluster's ref does not have, or has with an earlier
    /// expiry.
    pub(super) fn unrestored_pins(
        &self,
        set: &Ref,
        saved: &Ref,
    ) -> Result<Vec<(PinId, Pin)>, Status> {
        let releases = ReleaseReader::new(&*self.cluster.consensus);
        let mut pins = Vec::new();
        for (id, pin) in saved.pins() {
            let held = releases.pin_by_id(set, id).map_err(to_status)?;
            if held.is_none_or(|held| held.end() < pin.end()) {
                pins.push((id.clone(), pin.clone()));
            }
        }
        Ok(pins)
    }
}
