use std::io::Read;

use proptest::prelude::*;
use weir_core::testing::sample;

use super::*;

/// Decompresses input that comes in pieces of `piece` bytes.
fn decode(digest: Digest, input: &Bytes, piece: usize) -> Result<Vec<u8>, Error> {
    let mut decoder = Decoder::new(digest)?;
    let mut blob = Vec::new();
    for piece in input.chunks(piece) {
        let mut piece = input.slice_ref(piece);
        while let Some(part) = decoder.next(&mut piece)? {
            assert!(!part.is_empty() && part.len() <= PIECE_BYTES);
            blob.extend_from_slice(&part);
        }
        assert!(piece.is_empty());
    }
    blob.extend_from_slice(&decoder.finish()?);
    Ok(blob)
}

/// Generates bytes of which only some regions compress well.
fn mixed(seed: u64, size: usize) -> Bytes {
    let random = sample(seed, size);
    let repeat = |block: &[u8]| match block[0] % 3 {
        0 => block.to_vec(),
        1 => vec![block[0]; block.len()],
        _ => block.iter().map(|byte| byte % 4).collect(),
    };
    random.chunks(10_000).flat_map(repeat).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn changed_input_gives_an_error_or_no_more_than_the_size(
        seed: u64,
        at in 0usize..3_000,
        byte: u8,
    ) {
        let blob = mixed(seed, 20_000);
        let mut input = zstd::encode_all(&*blob, 3).unwrap();
        let at = at % input.len();
        input[at] = byte;
        if let Ok(changed) = decode(Digest::of(&blob), &input.into(), 700) {
            prop_assert_eq!(changed.len(), blob.len());
        }
    }
}

#[test]
fn every_cut_and_every_extra_byte_is_noticed() {
    let blob = mixed(1, 3_000);
    let digest = Digest::of(&blob);
    let input = Bytes::from(zstd::encode_all(&*blob, 3).unwrap());
    for end in 0..input.len() {
        for piece in [1, 1_000_000] {
            assert!(decode(digest, &input.slice(..end), piece).is_err(), "{end}");
        }
    }
    for extra in [&b"\0"[..], b"more", &input[..4], &input[..]] {
        let longer = Bytes::from([&input, extra].concat());
        for piece in [1, 1_000_000] {
            assert!(decode(digest, &longer, piece).is_err(), "{extra:?}");
        }
    }
}

#[test]
fn windows_and_empty_frames_have_a_limit() {
    let blob = Bytes::from(vec![0; 20 << 20]);
    let digest = Digest::of(&blob);
    for (window, expected) in [(23, true), (24, false)] {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(window).unwrap();
        std::io::copy(&mut &*blob, &mut encoder).unwrap();
        let input = encoder.finish().unwrap().into();
        assert_eq!(decode(digest, &input, 1 << 20).is_ok(), expected);
    }
    let empty = zstd::encode_all(&[][..], 1).unwrap();
    let many = |count| Bytes::from(empty.repeat(count));
    assert!(decode(Digest::EMPTY, &many(1_000), 1 << 20).is_ok());
    let rejected = decode(Digest::EMPTY, &many(200_000), 1 << 20).unwrap_err();
    assert!(
        rejected.to_string().contains("too many bytes"),
        "{rejected}"
    );
}

/// A client may send messages without data.
#[test]
fn empty_input_is_no_error() {
    let blob = mixed(1, 300_000);
    let input = Bytes::from(zstd::encode_all(&*blob, 3).unwrap());
    let mut decoder = Decoder::new(Digest::of(&blob)).unwrap();
    for part in input.chunks(input.len() / 3 + 1) {
        let mut part = input.slice_ref(part);
        while decoder.next(&mut part).unwrap().is_some() {}
        for _ in 0..50 {
            assert!(decoder.next(&mut Bytes::new()).unwrap().is_none());
        }
    }
    decoder.finish().unwrap();
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_bomb_ends_at_the_size_of_the_blob() {
        let bomb: Bytes = zstd::encode_all(std::io::repeat(0).take(1 << 30), 1)
            .unwrap()
            .into();
        let digest = Digest::of(&[0; 1_000_000]);
        let mut decoder = Decoder::new(digest).unwrap();
        let mut input = bomb.clone();
        let mut written = 0;
        let rejected = loop {
            match decoder.next(&mut input) {
                Ok(piece) => written += piece.map_or(0, |piece| piece.len()),
                Err(rejected) => break rejected,
            }
        };
        assert!(
            rejected.to_string().contains("more bytes were received"),
            "{rejected}"
        );
        assert!(written <= 1_000_000 && input.len() > bomb.len() / 2);
    }
}

mod long {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(60))]

        /// Decompression works for any blob, level and window, however the input is split into
        /// pieces and frames, and whether or not the frames state their size.
        #[test]
        #[ignore = "long"]
        fn whatever_was_compressed_is_decompressed(
            seed: u64,
            size in 0usize..600_000,
            piece in 1usize..300_000,
            frame in 1usize..700_000,
            level in -5..10,
        ) {
            let blob = mixed(seed, size);
            let digest = Digest::of(&blob);
            let piece = piece.max(size / 1_000);
            let frames = blob.chunks(frame.max(size / 100));
            let frames = frames.map(|frame| match seed % 2 {
                0 => zstd::bulk::compress(frame, level).unwrap(),
                _ => zstd::encode_all(frame, level).unwrap(),
            });
            let input: Bytes = frames.flatten().collect();
            prop_assert!(decode(digest, &input, piece).unwrap() == blob);
            prop_assert!(decompress(digest, input).unwrap() == blob);
        }
    }
}
