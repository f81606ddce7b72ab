//! Tests of the sums and the forecast of a survey.

use super::*;

fn closure(numbers: std::ops::Range<u32>) -> Vec<(Digest, ArtifactParts)> {
    let digest = |number: u32| Digest {
        size: 1_000,
        ..Digest::of(&number.to_le_bytes())
    };
    let parts = ArtifactParts::FILES;
    numbers.map(|number| (digest(number), parts)).collect()
}

fn kept(by: RuleSet, until: u64) -> Kept {
    let parts = ArtifactParts::all();
    Kept { by, parts, until }
}

#[test]
fn a_shared_blob_counts_once_in_each_row() {
    let rules = Rules::parse("[[rule]]\nname = \"all\"\nkeep = \"1d\"").unwrap();
    let mut survey = Survey::default();
    for (instance, by, blobs) in [
        ("a", RuleSet::of(0), 0..10),
        ("b", RuleSet::default(), 5..20),
    ] {
        let counting = Counting {
            instance,
            kept: kept(by, 1),
            pushed_at: 0,
        };
        survey.add(&counting, closure(blobs));
    }
    let usage = survey.usage(&rules, 7);
    let rows = |rows: &[UsageRow]| {
        let rows = rows.iter();
        rows.map(|row| (row.name.clone(), row.refs, row.bytes / 1_000))
            .collect::<Vec<_>>()
    };
    let row = |name: &str, refs, bytes| (name.to_owned(), refs, bytes);
    assert_eq!(
        rows(&usage.rules),
        [row("all", 1, 10), row("no rule", 1, 10)]
    );
    assert_eq!(rows(&usage.instances), [row("a", 1, 10), row("b", 1, 15)]);
    assert_eq!(rows(&usage.parts), [row("files", 0, 20)]);
    assert_eq!(survey.kept_bytes(), 10_000);
}

#[test]
fn a_rule_that_keeps_nothing_has_a_row() {
    let rules = Rules::parse("[[rule]]\nname = \"typo\"\nkeep = \"1d\"").unwrap();
    let expected = UsageRow {
        name: "typo".into(),
        ..UsageRow::default()
    };
    assert_eq!(Survey::default().usage(&rules, 7).rules, [expected]);
}

/// Ten blobs are added each day, and are retained for 30 days or forever.
#[test]
fn the_forecast_knows_that_what_comes_goes_again() {
    const NOW: u64 = 1_000 * DAY;
    for (keep, capacity, expected) in [
        (30, 300_000, None),
        (30, 299_000, Some(0)),
        (3_000, 310_000, Some(1)),
        (3_000, 1_300_000, Some(100)),
    ] {
        let mut survey = Survey::at(NOW);
        for day in 0..30 {
            let pushed_at = NOW - day * DAY;
            let counting = Counting {
                instance: "",
                kept: kept(RuleSet::of(0), pushed_at + keep * DAY),
                pushed_at,
            };
            let first = 10 * day as u32;
            survey.add(&counting, closure(first..first + 10));
        }
        let days = survey.days_until_full(capacity);
        let near = |days: u32| expected.is_some_and(|expected: u32| days.abs_diff(expected) <= 1);
        assert!(
            days.map_or(expected.is_none(), near),
            "{days:?}, {keep} days"
        );
    }
}

const MIB: u64 = 1 << 20;

fn sized(name: impl std::fmt::Debug, size: u64) -> Digest {
    Digest {
        size,
        ..Digest::of(format!("{name:?}").as_bytes())
    }
}

/// Counts a ref to an image that consists of these chunks of 1 MiB.
fn add_image(survey: &mut Survey, kept: Kept, pushed_at: u64, chunks: &[u64]) {
    let image = sized(chunks, chunks.len() as u64 * MIB);
    let counting = Counting {
        instance: "",
        kept,
        pushed_at,
    };
    survey.add(&counting, [(image, ArtifactParts::FILES)]);
    let chunks = chunks.iter().map(|number| sized(number, MIB));
    let large = survey.take_large();
    survey.add_chunks(&image, large[&image], chunks);
}

#[test]
fn a_shared_chunk_counts_once_and_rows_stay_logical() {
    let rules = Rules::parse("[[rule]]\nname = \"all\"\nkeep = \"1d\"").unwrap();
    let by_rule = kept(RuleSet::of(0), 1);
    let by_none = kept(RuleSet::default(), 0);
    let mut survey = Survey::at(7);
    add_image(&mut survey, by_rule, 0, &[1, 2, 3, 3]);
    add_image(&mut survey, by_rule, 0, &[1, 2, 3, 4]);
    add_image(&mut survey, by_none, 0, &[1, 2, 5]);
    // A second ref to the same image, and a large blob that is stored whole.
    add_image(&mut survey, by_none, 0, &[1, 2, 5]);
    let counting = Counting {
        instance: "",
        kept: by_rule,
        pushed_at: 0,
    };
    let whole = sized("whole", 10 * MIB);
    survey.add(&counting, [(whole, ArtifactParts::FILES)]);

    let expected = Census {
        at: 7,
        logical_bytes: 21 * MIB,
        deduplicated_bytes: 15 * MIB,
        kept_deduplicated_bytes: 14 * MIB,
    };
    assert_eq!(survey.census(), expected);
    assert_eq!(survey.kept_bytes(), 18 * MIB);
    let mib = |rows: Vec<UsageRow>| Vec::from_iter(rows.iter().map(|row| row.bytes / MIB));
    assert_eq!(mib(survey.usage(&rules, 7).rules), [18, 3]);
    assert_eq!(mib(survey.deduplicated_rules(&rules)), [14, 1]);
}

/// Each night adds an image of 100 MiB, of which 1 MiB is new.
#[test]
fn the_forecast_counts_only_new_chunks() {
    const NOW: u64 = 1_000 * DAY;
    let mut survey = Survey::at(NOW);
    for day in 0..30 {
        let chunks: Vec<_> = (0..99).chain([100 + day]).collect();
        let forever = kept(RuleSet::of(0), u64::MAX);
        add_image(&mut survey, forever, NOW - day * DAY, &chunks);
    }
    assert_eq!(survey.kept_bytes(), 3_000 * MIB);
    let days = survey.days_until_full(229 * MIB).unwrap();
    assert!(days.abs_diff(100) <= 1, "{days}");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn many_blobs_are_estimated_in_little_memory() {
        let mut survey = Survey::default();
        for first in (0..1_000_000).step_by(10_000) {
            let counting = Counting {
                instance: &first.to_string(),
                kept: kept(RuleSet::of(0), 1),
                pushed_at: 0,
            };
            survey.add(&counting, closure(first..first + 20_000));
        }
        assert!(survey.small.blobs.len() <= MAX_SAMPLE_SIZE);
        let found = survey.kept_bytes() as f64;
        let expected = 1_010_000_000.0;
        assert!((found / expected - 1.0).abs() < 0.02, "{found}");
        let usage = survey.usage(&Rules::default(), 0);
        assert_eq!(usage.instances.len(), MAX_USAGE_ROWS);
        assert_eq!(usage.instances[MAX_USAGE_ROWS - 1].refs, 100 - 63);
    }
}
