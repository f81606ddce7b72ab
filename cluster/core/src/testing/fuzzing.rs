//! Support for the fuzz targets, which cover the parsers of data from clients, peers, disks and
//! buckets.
//!
//! No input may make a target panic, and parsed values must round-trip. The fuzzer in
//! `chaos-tests/fuzz` searches for inputs that violate this. Tests run the targets on the corpus
//! stored there, and on mutations of it ([`check_kept`]).

use std::{fs, path::Path};

use rand::{RngExt, SeedableRng, rngs::StdRng};

/// A fuzz target with its name.
pub type Target = (&'static str, fn(&[u8]));

/// Number of mutations that [`check_kept`] generates from each corpus input.
const MUTATIONS_PER_INPUT: usize = 200;

/// Runs each target on its stored corpus, and on random mutations of each input.
#[expect(clippy::print_stdout, reason = "it is shown if the target panics")]
pub fn check_kept(targets: &[Target]) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../chaos-tests/fuzz/kept");
    let mut random = StdRng::seed_from_u64(1);
    for (name, target) in targets {
        let files = fs::read_dir(corpus.join(name)).expect("inputs are kept for each target");
        let mut paths: Vec<_> = files.map(|file| file.expect("readable").path()).collect();
        paths.sort();
        for path in paths {
            println!("{}", path.display());
            let input = fs::read(path).expect("readable");
            target(&input);
            for _ in 0..MUTATIONS_PER_INPUT {
                target(&mutate(&input, &mut random));
            }
        }
    }
}

/// Returns `input` with a few random bytes changed, inserted, removed or repeated.
fn mutate(input: &[u8], random: &mut StdRng) -> Vec<u8> {
    let mut bytes = input.to_vec();
    for _ in 0..random.random_range(1..4) {
        let at = random.random_range(0..=bytes.len());
        let end = random.random_range(at..=bytes.len().min(at + 8));
        match random.random_range(0..4) {
            0 => drop(bytes.drain(at..end)),
            1 => bytes.extend_from_within(at..end),
            2 => bytes.insert(at, random.random()),
            _ => bytes[at..end].fill(random.random()),
        }
    }
    bytes
}
