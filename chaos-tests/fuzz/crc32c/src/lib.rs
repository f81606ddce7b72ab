//! A stub for the checksum in fuzzed programs, which always returns 0. Otherwise a mutated file
//! would fail its checksum immediately, and never reach the code behind that check.

pub fn crc32c(_: &[u8]) -> u32 {
    0
}

pub fn crc32c_append(_: u32, _: &[u8]) -> u32 {
    0
}
