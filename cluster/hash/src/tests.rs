//! Compares every backend that this processor supports with the `sha2` crate.

use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};
use sha2::Digest;

use crate::{Backend, Batch, Sha256};

const SEED: u64 = 256;

fn expected(message: &[u8]) -> [u8; 32] {
    sha2::Sha256::digest(message).into()
}

/// Runs a check on each backend, with random bytes to take messages from.
#[expect(clippy::print_stdout, reason = "a failure shows its backend and seed")]
fn on_each_backend(check: impl Fn(Backend, &mut StdRng, &[u8])) {
    for backend in Backend::all() {
        println!("{backend}, seed {SEED}");
        let mut random = StdRng::seed_from_u64(SEED);
        let mut bytes = vec![0; 1 << 17];
        random.fill_bytes(&mut bytes);
        check(backend, &mut random, &bytes);
    }
}

/// Returns a random slice of `bytes` with arbitrary alignment. Lengths are spread evenly over the
/// orders of magnitude.
fn message<'a>(random: &mut StdRng, bytes: &'a [u8]) -> &'a [u8] {
    let limit = 1 << random.random_range(0..=16);
    &bytes[random.random_range(0..1 << 16)..][..random.random_range(0..limit)]
}

#[test]
fn all_short_lengths_hash_correctly_at_all_alignments() {
    on_each_backend(|backend, _, bytes| {
        for len in 0..=3 * 64 + 1 {
            let messages: Vec<_> = (0..64).map(|start| &bytes[start..start + len]).collect();
            let hashes: Vec<_> = messages.iter().map(|message| expected(message)).collect();
            assert_eq!(Batch::with(backend, &messages).finish(), hashes, "{len}");
            for (message, hash) in messages.iter().zip(hashes) {
                assert_eq!(Sha256::digest(backend, message), hash, "{len}");
            }
        }
    });
}

#[test]
fn messages_of_different_lengths_keep_their_order() {
    on_each_backend(|backend, random, bytes| {
        for count in (0..40).cycle().take(400) {
            let messages: Vec<_> = (0..count).map(|_| message(random, bytes)).collect();
            let hashes: Vec<_> = messages.iter().map(|message| expected(message)).collect();
            assert_eq!(Batch::with(backend, &messages).finish(), hashes);
        }
    });
}

#[test]
fn a_stream_and_a_batch_that_run_together_do_not_affect_each_other() {
    on_each_backend(|backend, random, bytes| {
        for count in (0..10).cycle().take(400) {
            let messages: Vec<_> = (0..count).map(|_| message(random, bytes)).collect();
            let hashes: Vec<_> = messages.iter().map(|message| expected(message)).collect();
            let mut stream = Sha256::with(backend);
            let mut whole = Vec::new();
            let mut batch = Batch::with(backend, &messages);
            for _ in 0..random.random_range(0..8) {
                let piece = message(random, bytes);
                whole.extend_from_slice(piece);
                if random.random() {
                    stream.update_beside(piece, &mut batch)
                } else {
                    stream.update(piece)
                }
            }
            assert_eq!(stream.finish(), expected(&whole));
            assert_eq!(batch.finish(), hashes);
        }
    });
}

#[test]
fn the_list_of_disabled_paths_is_read_as_people_type_it() {
    let name = |list| Backend::without(list).map(|backend| backend.to_string());
    assert_eq!(Backend::without(" ").unwrap(), Backend::all()[0]);
    assert_eq!(name("SHA_NI, avx2 aws-lc,\r\n").unwrap(), "sha2");
    for path in ["sha-ni", "avx2", "aws-lc"] {
        assert!(!name(path).unwrap().contains(path));
    }
    let error = name("avx2,avx512").unwrap_err().to_string();
    assert!(error.contains("\"avx512\""), "{error}");
}
