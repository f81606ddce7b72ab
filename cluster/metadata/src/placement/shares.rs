//! Fair shares of the slot table, computed by water-filling.
//!
//! Only integer arithmetic is used, so that every machine gets the same result.

/// A participant that receives a share of a total in proportion to its weight, bounded by `min` and
/// `max`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Participant {
    pub weight: u64,
    pub min: u64,
    pub max: u64,
}

/// Divides `total` by water-filling: raises a common level until the shares add up to `total` or
/// all have reached their `max`. Shares are rounded up, so their sum may exceed the total by up to
/// one per participant.
pub(super) fn water_fill(total: u64, participants: &[Participant]) -> Vec<u64> {
    let held = |level: u128| -> u64 {
        participants
            .iter()
            .map(|participant| part(level, *participant))
            .sum()
    };
    // At this level even the participant with the lowest weight reaches its maximum.
    let full = participants
        .iter()
        .map(|participant| u128::from(participant.max))
        .max();
    let mut low = 0;
    let mut high = full.unwrap_or(0) << LEVEL_BITS;
    while low < high {
        let middle = low + (high - low) / 2;
        if held(middle) >= total {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    participants
        .iter()
        .map(|participant| part(low, *participant))
        .collect()
}

/// Number of fractional bits in a level, which is a share per unit of weight.
const LEVEL_BITS: u32 = 32;

fn part(level: u128, participant: Participant) -> u64 {
    let raised = (level * u128::from(participant.weight.max(1))).div_ceil(1 << LEVEL_BITS);
    u64::try_from(raised)
        .unwrap_or(u64::MAX)
        .min(participant.max)
        .max(participant.min)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(total: u64, participants: &[(u64, u64, u64)]) -> Vec<u64> {
        let participants: Vec<_> = participants
            .iter()
            .map(|&(weight, min, max)| Participant { weight, min, max })
            .collect();
        water_fill(total, &participants)
    }

    #[test]
    fn parts_follow_weights_within_their_bounds() {
        for (total, participants, parts) in [
            (300, vec![(1, 0, 1000); 3], vec![100, 100, 100]),
            (
                300,
                vec![(1, 0, 1000), (2, 0, 1000), (3, 0, 1000)],
                vec![50, 100, 150],
            ),
            // The excess above one participant's maximum goes to the others.
            (
                300,
                vec![(1, 0, 100), (1, 0, 100), (4, 0, 100)],
                vec![100; 3],
            ),
            (
                200,
                vec![(1, 0, 100), (1, 0, 100), (4, 0, 100)],
                vec![50, 50, 100],
            ),
            // One participant's minimum reduces the shares of the others.
            (300, vec![(1, 100, 100), (3, 100, 300)], vec![100, 200]),
            (90, vec![(1, 40, 100), (8, 0, 100)], vec![40, 50]),
            // If the total exceeds the sum of the maximums, all get their maximum.
            (999, vec![(1, 0, 10), (1, 0, 20)], vec![10, 20]),
            (5, vec![], vec![]),
        ] {
            assert_eq!(
                fill(total, &participants),
                parts,
                "{total} over {participants:?}"
            );
        }
    }
}
