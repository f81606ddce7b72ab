//! Validation of the labels and weight that operators assign to a node.

use crate::ring::WEIGHT_LIMIT;

/// Checks the name, zone or host of a node.
pub fn check_label(text: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=64).contains(&text.len()) && text.bytes().all(is_plain) {
        return Ok(());
    }
    Err(format!(
        "{text:?}: expected 1 to 64 letters, digits, '-', '_' or '.'"
    ))
}

/// Checks the weight of a node. Weights above [`WEIGHT_LIMIT`] are rejected because the ring would
/// cap them.
pub fn check_weight(weight: u32) -> Result<(), String> {
    if (1..=WEIGHT_LIMIT).contains(&weight) {
        return Ok(());
    }
    Err(format!(
        "{weight}: expected a number from 1 to {WEIGHT_LIMIT}"
    ))
}
