//! Protects: the replay of a saved run finds its violations.

use std::path::Path;

use weir_chaos_tests::{
    chaos::{
        run::{
            judge::Terms,
            record::{Record, replay, save_history},
            workloads::Kind,
        },
        scenario::Reads,
    },
    checkers::{
        history::{ABSENT, Kind as Call, Operation},
        oracle::unreliable::UnreliableSpans,
    },
};

use crate::operations::done;

fn operation(kind: Call, start: u64, value: u64) -> Operation {
    done(kind, value, start, start + 5)
}

#[test]
fn a_saved_run_can_be_replayed_with_each_checker() {
    let good = [operation(Call::Write, 10, 1), operation(Call::Read, 20, 1)];
    let lost = [
        operation(Call::Write, 10, 1),
        operation(Call::Read, 20, ABSENT),
    ];
    let kinds = [Kind::Refs, Kind::Artifacts, Kind::Blobs, Kind::Presence];
    for reads in [Reads::Confirmed, Reads::Linearizable, Reads::Available] {
        for (history, wrong) in [(&good, 0), (&lost, kinds.len())] {
            let dir = tempfile::tempdir().unwrap();
            let record = Record {
                scenario: "calm".into(),
                seed: 1,
                terms: Terms {
                    reads,
                    undisturbed: true,
                    unreliable: UnreliableSpans::default(),
                    lease: None,
                    faults: Vec::new(),
                },
                kinds: kinds.to_vec(),
            };
            record.save(dir.path()).unwrap();
            for kind in kinds {
                save_history(dir.path(), kind, history).unwrap();
            }
            let (lines, problems) = replay(dir.path()).unwrap();
            assert_eq!((lines.len(), problems.len()), (5, wrong), "{problems:?}");
        }
    }
    assert!(replay(Path::new("/nowhere")).is_err());
}
