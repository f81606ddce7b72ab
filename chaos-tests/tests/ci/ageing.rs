//! Protects: age makes a cluster neither less safe nor more expensive.

use anyhow::{Context, ensure};
use weir_chaos_tests::{
    Trial,
    chaos::life::{ArchivingNode, Span, check_push_costs, live},
    harness::{
        fleet::{Fleet, Options},
        stepped_time::{DAY, HOUR, MemoryBucket, SteppedTime},
        support::{ensure_contains, run_weir, sample},
        wait::eventually,
    },
    workloads::{client::BlockingClient, synthetic_artifact::SyntheticArtifact},
};

#[test]
fn a_push_costs_no_more_with_more_refs_or_after_a_restart() {
    Trial::run("push-costs", HOUR / 4, |trial| {
        check_push_costs(trial, 8_000)
    });
}

#[test]
fn a_restore_across_a_missing_increment_fails_and_suspends_collection() {
    Trial::run("missing-increment", HOUR / 4, |trial| {
        let old = ArchivingNode::start(trial, "old", 300)?;
        let first = old.archive_build(1)?;
        let second = old.archive_build(2)?;
        let (increment, _) = old
            .bucket
            .list("backups/")?
            .pop()
            .context("there is no backup")?;
        let third = old.archive_build(3)?;
        let ArchivingNode { fleet, bucket } = old;
        let options = Options {
            nodes: 0,
            time: fleet.options().time.clone(),
            ..Options::plain()
        };
        drop(fleet);
        let content = bucket.read(&increment)?;
        bucket.delete(&increment)?;

        let bucket_args = [vec![bucket.url()], bucket.args()].concat();
        let bucket_args = Vec::from_iter(bucket_args.iter().map(String::as_str));
        let with_bucket = |words: &[&'static str]| [words, &bucket_args].concat();
        let names_it = |error: Option<anyhow::Error>| {
            let text = format!("{:#}", error.context("the command succeeded")?);
            ensure_contains(&text, &increment)
                .and(ensure_contains(&text, "--discard-later-history"))
        };
        let mut new = Fleet::on_loopback(trial, options)?;
        new.make()?;
        names_it(new.init_with(0, &with_bucket(&["--restore"])).err())?;
        new.start_all(&[0])?;
        let client = BlockingClient::of(new.node(0))?;
        for build in [&first, &third] {
            eventually("a restored build", HOUR / 60, || build.pull(&client))?;
        }
        ensure!(
            second.fetch(&client).is_err(),
            "another backup has the build"
        );
        let take_over = with_bucket(&["archive", "set", "--take-over"]);
        let restore = with_bucket(&["restore"]);
        names_it(run_weir(&new, 0, &restore).err())?;
        names_it(run_weir(&new, 0, &take_over).err())?;

        bucket.write(&increment, &content)?;
        run_weir(&new, 0, &restore)?;
        run_weir(&new, 0, &take_over)?;
        second.pull(&client)
    });
}

#[test]
fn a_grace_period_must_also_end_by_the_clock_of_the_bucket() {
    Trial::run("bucket-clock", HOUR / 4, |trial| {
        let time = SteppedTime::new(trial)?;
        let bucket_time = SteppedTime::new(trial)?;
        let bucket = MemoryBucket::start(&bucket_time)?;
        let fleet = Fleet::on_loopback(
            trial,
            Options {
                nodes: 1,
                time: Some(time),
                ..Options::plain()
            },
        )?;
        let set = [
            vec!["archive".into(), "set".into(), bucket.url()],
            bucket.args(),
        ]
        .concat();
        run_weir(&fleet, 0, &Vec::from_iter(set.iter().map(String::as_str)))?;
        let packs_after_sync = || {
            eventually("a collection", HOUR / 60, || {
                run_weir(&fleet, 0, &["archive", "sync"])
            })?;
            anyhow::Ok(bucket.list("packs/")?.len())
        };
        SyntheticArtifact::new("urn:release", [sample(1, 1_000)])
            .push(&BlockingClient::of(fleet.node(0))?)?;
        for verb in ["pin", "unpin"] {
            run_weir(&fleet, 0, &["ref", verb, "urn:release"])?;
            ensure!(packs_after_sync()? == 1);
        }
        fleet.skip_time(365 * DAY)?;
        ensure!(
            packs_after_sync()? == 1,
            "a wrong clock ended the grace period"
        );
        bucket_time.skip(8 * DAY)?;
        ensure!(packs_after_sync()? == 0, "the grace period did not end");
        Ok(())
    });
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_simulated_year_loses_no_release_and_stays_close_to_lru() {
        Trial::run("short-life", HOUR, |trial| {
            live(
                trial,
                Span {
                    years: 1,
                    // At this size, the other nodes evict builds that the absent node still retains.
                    capacity_mib: 11,
                    nights_per_year: 100,
                    runs_alone: false,
                },
            )
        });
    }
}
