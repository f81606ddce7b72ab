//! Operator histories: a few seeds, and the shortest history that reproduces each past bug.
//!
//! Every history ends with a check of all guarantees, including a restore from the bucket alone.

use anyhow::{bail, ensure};
use weir_chaos_tests::{
    chaos::histories::{History, Played, generate, play},
    harness::object_storage::SharedStorage,
};

fn assert_passes(history: History, accept: fn(&Played) -> anyhow::Result<()>) {
    SharedStorage::run_trial("history", history.limit(), move |trial, bucket| {
        trial.step(history.replay_command());
        let played = play(trial, &history, bucket)?;
        match &played.failure {
            Some(failure) => bail!("{failure}\n  again: {}", history.replay_command()),
            None => accept(&played),
        }
    });
}

/// Plays a history. Every step must take effect, or the test would not check what its name says.
fn check(history: &str) {
    assert_passes(history.parse().unwrap(), |played| {
        ensure!(played.skipped.is_empty(), "no effect: {:?}", played.skipped);
        Ok(())
    });
}

#[test]
fn a_pin_that_a_node_missed_survives_recovery_from_that_node() {
    check("nodes 3, grace long: push e, stop 3, pin e, start, recover 3, fill");
}

#[test]
fn a_member_that_is_cut_off_serves_nothing_that_was_withdrawn() {
    check("nodes 3, grace long: release a, partition 2");
}

#[test]
fn merge_requests_hide_no_build_of_main_and_are_not_pinned() {
    check(
        "nodes 1, grace long: merge-request-failure a, release a, merge-request a, push b, push-bad b, merge-request-relay b, revert, merge-request-relay b",
    );
}

#[test]
fn a_full_cache_with_a_node_down_evicts_and_accepts_pushes() {
    check("nodes 3, grace long: release a, kill 2, fill, release e, fill, release b");
}

#[test]
fn a_damaged_pin_is_named_and_heals_with_an_upload() {
    check("nodes 1, grace long: release a, rot a, check, rules none, fill, push a");
}

#[test]
fn an_import_with_a_missing_file_fails() {
    check("nodes 1, grace long: snapshot, release a, export a, rollback, import-partial a");
}

#[test]
fn a_purge_spares_a_pinned_file_that_equals_one_of_its_chunks() {
    check("nodes 1, grace long: release d, push g, purge disk");
}

#[test]
fn a_node_that_rejoins_erases_the_chunks_of_a_purge() {
    check("nodes 3, grace long: push g, kill 3, purge disk, recover 1, rejoin, check, purge disk");
}

#[test]
fn a_purge_erases_chunks_whose_list_has_left_the_bucket() {
    check(
        "nodes 1, grace short: release e, release f, release g, archive, sync, unpin g, collect, \
         purge disk",
    );
}

#[test]
fn a_cluster_from_a_snapshot_keeps_newer_releases_in_the_bucket() {
    check(
        "nodes 1, grace short: archive, release a, sync, snapshot, release d, sync, rollback, collect",
    );
}

#[test]
fn a_stale_standby_keeps_newer_releases_after_a_take_over() {
    check(
        "nodes 1, grace short: archive, release a, sync, standby, release d, sync, fail-over, \
         take-over, collect",
    );
}

#[test]
fn the_advice_of_a_rejected_take_over_works() {
    check("nodes 1, grace long: archive, release a, sync, reinit, take-over, sync");
}

#[test]
fn a_corrected_clock_hides_no_backup_and_buildstream_pulls_from_it() {
    check("nodes 1, grace long: clock +600, archive, release a, sync, clock +0, release h, sync");
}

#[test]
fn an_unpinned_release_can_be_restored_within_the_grace_period() {
    check(
        "nodes 1, grace long: archive, release d, sync, unpin d, sync, release a, sync, release b, \
         sync, release c, sync, rebuild, bring-back d",
    );
}

#[test]
fn a_truncated_pack_loses_only_the_release_at_its_end() {
    let history = "nodes 1, grace short: release a, release b, release c, archive, sync, \
                   truncate a.txt, rebuild, check, take-over, repair, collect";
    assert_passes(history.parse().unwrap(), |played| {
        // The collection runs, and exits with 1 for the damaged release.
        ensure!(played.skipped == ["collect"], "{:?}", played.skipped);
        Ok(())
    });
}

#[test]
fn a_new_release_does_not_rely_on_damaged_bytes_of_an_old_pack() {
    check("nodes 1, grace long: archive, release a, sync, flip libc, release b, sync");
}

#[test]
fn a_failure_replaces_no_cached_retained_or_archived_success() {
    check(
        "nodes 1, grace long: push-failure a, push a, push-failure a, rules archive, push b, \
         push-failure b, archive, sync, fill, push-failure b, pin b, sync, rebuild, push-failure b",
    );
}

#[test]
fn a_rebuild_replaces_no_pinned_or_immutable_release() {
    check(
        "nodes 1, grace long: release a, push-rebuild a, push b, push-rebuild b, rules immutable, \
         push b, push-failure c, push c, push-rebuild c, fill",
    );
}

#[test]
fn a_revert_restores_builds_and_blocks_the_bad_ones_across_a_recovery() {
    check(
        "nodes 3, grace long: rules keep, push a, push-bad a, relay-bad a, push-bad b, push-bad c, \
         pin c, kill 1, revert, recover 2, relay-bad a, relay-bad b, lift, relay-bad b, fill",
    );
}

#[test]
fn a_revert_reaches_a_bad_push_that_is_days_old() {
    check("nodes 1, grace long: push-bad c, wait 2d, revert");
}

#[test]
fn a_release_is_exported_from_the_bucket_while_a_node_is_down() {
    check("nodes 3, grace long: archive, release b, sync, rot b, stop 1, export b");
}

#[test]
fn the_bucket_keeps_its_build_when_an_older_state_pins_another() {
    check(
        "nodes 1, grace short: archive, sync, snapshot, release a, sync, rollback, push-rebuild a, \
         pin a, collect",
    );
}

#[test]
fn a_restore_merges_later_history_into_a_state_from_before_the_archive() {
    check(
        "nodes 1, grace short: snapshot, release c, archive, sync, rollback, push-rebuild c, \
         take-over, collect",
    );
}

#[test]
fn an_archive_that_an_old_backup_brings_back_keeps_its_later_history() {
    check(
        "nodes 1, grace short: snapshot, release c, archive, sync, backup, release b, sync, \
         rollback, restore, collect",
    );
}

#[test]
fn a_round_resumes_after_its_leader_is_killed() {
    check("nodes 3, grace short: archive, sync, hold write-pack, release e, interrupt kill-leader");
}

#[test]
fn the_first_round_resumes_after_the_only_node_is_killed() {
    check("nodes 1, grace short: release f, archive, hold write-pack, interrupt kill-leader");
}

/// Every fault hits a round of archiving at every stage.
mod long {
    use super::*;

    const FAULTS: [&str; 6] = [
        "kill-leader",
        "pause-leader",
        "kill-follower",
        "cut-bucket",
        "freeze-bucket",
        "lose-volumes",
    ];

    /// Plays `steps` once for each fault, with another release in place of `_`. The release `g`
    /// stays pinned, and must survive all of them.
    fn interrupt_with_each_fault(steps: &str) {
        let rounds = FAULTS.iter().zip(["a", "b", "c", "d", "e", "f"]);
        let round =
            |(fault, release)| format!("{}, interrupt {fault}", steps.replace('_', release));
        let rounds = Vec::from_iter(rounds.map(round)).join(", ");
        check(&format!(
            "nodes 3, grace short: release g, archive, sync, {rounds}"
        ));
    }

    #[test]
    #[ignore = "long"]
    fn releases_survive_faults_while_a_pack_is_written() {
        interrupt_with_each_fault("hold write-pack, release _");
    }

    #[test]
    #[ignore = "long"]
    fn releases_survive_faults_while_a_pack_is_read() {
        interrupt_with_each_fault("hold read-pack, release _");
    }

    #[test]
    #[ignore = "long"]
    fn releases_survive_faults_while_a_backup_is_written() {
        interrupt_with_each_fault("hold write-backup, release _");
    }

    #[test]
    #[ignore = "long"]
    fn releases_survive_faults_while_a_pack_is_deleted() {
        interrupt_with_each_fault("release _, sync, hold delete-pack, unpin _");
    }

    /// Version 1.2.0 fails the seeds 1, 2 and 4: it pins a failed build, or lets one replace a success.
    /// Seed 3 has merge requests.
    #[test]
    #[ignore = "long"]
    fn generated_histories_satisfy_every_guarantee() {
        std::thread::scope(|scope| {
            for seed in [1, 2, 3, 4] {
                let test = std::thread::Builder::new().name(format!("history of seed {seed}"));
                let body = move || assert_passes(generate(seed, 30), |_| Ok(()));
                test.spawn_scoped(scope, body).unwrap();
            }
        });
    }

    #[test]
    #[ignore = "long"]
    fn releases_outlast_months_in_which_a_node_is_off() {
        check(
            "nodes 3, grace long: archive, release a, sync, stop 3, wait 270d, release e, sync, \
         wait 40d, start, wait 2d, fill, collect",
        );
    }
}
