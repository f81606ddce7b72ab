//! Fuzz targets of Raft's formats: see [`crate::fuzzing`].

use std::{io, sync::Arc};

use openraft::raft::{AppendEntriesRequest, SnapshotResponse};
use weir_core::disk::Disk;
use weir_metadata::{
    ClusterState, ClusterVersion, Ref, RefKey,
    command::Command,
    records::{Record, RecordKey, Row},
    testing::states::state_of,
};

use crate::{
    codec::{Codec, decode, encode},
    ref_store::{Position, decode_key, decode_record_key, encode_key, encode_record_key},
    snapshot::{SnapshotHeader, Snapshots},
    state_machine::{CommittedState, state_file::StateFile},
    transport::messages::{
        AppendResponse, Candidacy, ForwardResponse, ReadIndexResponse, StreamHeader,
    },
    types::{Entry, Proposal, SnapshotMeta, TypeConfig, Vote},
};

/// Fuzzes the decoding of Raft values. The first byte of the input selects the type.
pub(crate) fn value(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else {
        return;
    };
    let check = match kind % 17 {
        0 => check::<Entry>,
        1 => check::<Vote>,
        2 => check::<Candidacy>,
        3 => check::<AppendEntriesRequest<TypeConfig>>,
        4 => check::<AppendResponse>,
        5 => check::<SnapshotMeta>,
        6 => check::<SnapshotResponse<TypeConfig>>,
        7 => check::<SnapshotHeader>,
        8 => check::<Vec<(RefKey, Ref)>>,
        9 => check::<StreamHeader>,
        10 => check::<Proposal>,
        11 => check::<CommittedState>,
        12 => check::<ForwardResponse>,
        13 => check::<ReadIndexResponse>,
        14 => check::<Vec<Command>>,
        15 => check::<Vec<(RecordKey, Record)>>,
        _ => check::<ClusterState>,
    };
    check(bytes);
}

/// Checks that a value that decodes successfully survives another encoding round trip.
fn check<T: Codec>(bytes: &[u8]) {
    if let Ok(value) = decode::<T>(bytes) {
        let written = encode(&value);
        let again = decode::<T>(&written).expect("what was written can be read");
        assert_eq!(encode(&again), written);
    }
}

/// Fuzzes the decoding of row keys, and checks that each ref key has exactly one encoding.
pub(crate) fn ref_key(input: &[u8]) {
    if let Ok(key) = decode_key(input) {
        assert_eq!(encode_key(&key), input, "{key:?}");
    }
    if let Ok(key) = decode_record_key(input) {
        assert_eq!(decode_record_key(&encode_record_key(&key)).ok(), Some(key));
    }
}

/// Writes a cached cluster state, followed by one change that adds a client token.
pub(crate) fn write_cached_state(disk: &dyn Disk) -> io::Result<()> {
    let mut state = ClusterState::clone(&state_of(&["a"], 1, 1));
    state.version = ClusterVersion::NEWEST;
    let file = StateFile::create(disk, 1, &state)?;
    Arc::make_mut(&mut state.client_tokens.by_name).insert("ci".into(), Arc::default());
    file.update(disk, 2, &state).map(drop)
}

/// Reads the cached cluster state, and checks that it can be written again.
pub(crate) fn read_cached_state(disk: &dyn Disk) {
    if let Ok(Some(read)) = CommittedState::cached(disk) {
        read.cache(disk).expect("the disk has free space");
        // A change may have raised the version beyond the supported ones.
        if let Ok(again) = CommittedState::cached(disk) {
            assert_eq!(again, Some(read));
        }
    }
}

/// Writes a snapshot with one ref.
pub(crate) fn write_snapshot(disk: Arc<dyn Disk>, key: RefKey, row: Ref) -> io::Result<()> {
    let snapshots = Snapshots::open(disk)?;
    let mut writer = snapshots.write(&SnapshotHeader::default())?;
    writer.push(Row::of_ref((key, row)))?;
    snapshots.publish(&Position::default(), writer.finish()?)?;
    Ok(())
}

/// Reads the whole of the newest snapshot, and returns the number of refs in it.
pub(crate) fn read_snapshot(disk: Arc<dyn Disk>) -> io::Result<usize> {
    let snapshots = Snapshots::open(disk)?;
    let Some((file, _)) = snapshots.newest()? else {
        return Ok(0);
    };
    let (_, refs) = snapshots.read(&file)?;
    refs.map(|frame| Ok(frame?.len())).sum()
}
