use proptest::prelude::*;

use super::*;

const DAY: u64 = 86_400;

#[test]
fn sizes_are_read_as_people_write_them() {
    for (text, bytes) in [
        ("7", 7),
        ("7B", 7),
        ("7 bytes", 7),
        ("3KiB", 3 << 10),
        ("3kB", 3_000),
        ("500GB", 500_000_000_000),
        ("500gb", 500_000_000_000),
        ("500G", 500_000_000_000),
        ("2T", 2_000_000_000_000),
        ("500Gi", 500 << 30),
        ("500 GiB", 500 << 30),
        ("500\u{a0}GiB", 500 << 30),
        (" 500gib\r", 500 << 30),
        ("20.0 GiB", 20 << 30),
        ("1.5TiB", 3 << 39),
        ("1PiB", 1 << 50),
        ("1_000_000", 1_000_000),
    ] {
        assert_eq!(parse_bytes(text), Ok(bytes), "{text:?}");
    }
    for text in ["100MiB", "100MiB/s", "100 MiB/s "] {
        assert_eq!(parse_rate(text), Ok(100 << 20), "{text:?}");
    }
}

#[test]
fn a_wrong_size_is_rejected_with_its_cause_and_a_correct_form() {
    for (text, cause) in [
        ("", "empty"),
        ("GiB", "start with a number"),
        ("-1GiB", "negative"),
        ("1,5TiB", "comma"),
        ("1,500 MB", "comma"),
        ("1 5GB", "space inside"),
        ("1.5", "unit is missing"),
        ("500Gb", "bits"),
        ("100Mbit", "bits"),
        ("100 Mbps", "bits"),
        ("5 gigs", "unit is unknown"),
        ("100MiB/s", "unit is unknown"),
        ("99999999TiB", "too large"),
    ] {
        let error = parse_bytes(text).unwrap_err().to_string();
        assert!(error.contains(cause) && error.contains("100GiB"), "{error}");
    }
}

#[test]
fn durations_are_read_as_people_write_them() {
    for (text, seconds) in [
        ("0", 0),
        ("5s", 5),
        ("2000ms", 2),
        ("6m", 360),
        ("6 min", 360),
        ("3h", 10_800),
        ("3H", 10_800),
        ("1.5h", 5_400),
        ("1h30m", 5_400),
        ("2h 5m", 7_500),
        ("365d", 365 * DAY),
        (" 30d", 30 * DAY),
        ("30 days", 30 * DAY),
        ("30\u{a0}Days", 30 * DAY),
        ("2w", 14 * DAY),
        ("6mo", 15_780_096),
        ("6 months", 15_780_096),
        ("1y", 365 * DAY + DAY / 4),
    ] {
        let expected = Duration::from_secs(seconds);
        assert_eq!(parse_duration(text), Ok(expected), "{text:?}");
    }
}

#[test]
fn a_wrong_duration_is_rejected_with_its_cause_and_a_correct_form() {
    for (text, cause) in [
        ("", "empty"),
        ("30", "unit is missing"),
        ("1h30", "unit is missing"),
        ("6M", "minutes (min) or months (mo)"),
        ("1,5h", "comma"),
        ("1 5h", "space inside"),
        ("-3d", "negative"),
        ("soon", "start with a number"),
        ("3 fortnights", "unit is unknown"),
        ("1:30", "unit is unknown"),
        ("99999999999999999999d", "too large"),
        ("200y", "too large"),
    ] {
        let error = parse_seconds(text).unwrap_err().to_string();
        assert!(error.contains(cause) && error.contains("1h30m"), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn printed_values_are_read_back(number: u64, shift in 0..64u32, seconds: u32) {
        for bytes in [number >> shift, number << shift] {
            prop_assert_eq!(parse_bytes(&exact_bytes(bytes)), Ok(bytes));
        }
        for unit in [1, 60, 3_600, 86_400] {
            let seconds = seconds / unit * unit;
            prop_assert_eq!(parse_seconds(&duration_text(seconds)), Ok(seconds));
        }
    }
}
