//! Pins the encoding of the blob messages between nodes, on which nodes of different versions
//! depend during an upgrade.

use std::fmt::Debug;

use bytes::Bytes;
use prost::Message;
use weir_proto::cluster::*;

/// The encoding of an inventory version with `opened` 1 and `changes` 2.
const VERSION: &[u8] = b"\x04\x08\x01\x10\x02";

fn version() -> Option<Version> {
    Some(Version {
        opened: 1,
        changes: 2,
    })
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn check(message: &(impl Message + Debug), expected: &[&[u8]]) {
    assert_eq!(message.encode_to_vec(), expected.concat(), "{message:?}");
}

#[test]
fn questions_stay_as_they_are() {
    let find_missing = FindMissingRequest {
        digests: bytes("d"),
        epoch: 4,
        lease_seconds: 5,
        retention_pass: 0,
        recency: 0,
    };
    check(&find_missing, &[b"\x0a\x01d\x10\x04\x18\x05"]);
    let keeping = FindMissingRequest {
        retention_pass: 6,
        ..find_missing
    };
    check(&keeping, &[b"\x0a\x01d\x10\x04\x18\x05\x20\x06"]);
    let missing = vec![1, 2];
    check(&FindMissingResponse { missing }, &[b"\x0a\x02\x01\x02"]);
    let lacking = LackingRequest {
        digests: bytes("d"),
        epoch: 4,
    };
    check(&lacking, &[b"\x0a\x01d\x10\x04"]);
    let lacking = vec![1, 2];
    let idle_seconds = vec![3];
    let lacking = LackingResponse {
        lacking,
        idle_seconds,
    };
    check(&lacking, &[b"\x0a\x02\x01\x02\x12\x01\x03"]);
}

#[test]
fn reads_stay_as_they_are() {
    let get = GetRequest {
        digest: bytes("d"),
        offset: 4,
        length: 5,
        repair: true,
        verify: false,
        frames: false,
        epoch: 0,
    };
    check(&get, &[b"\x0a\x01d\x10\x04\x18\x05\x20\x01"]);
    let got = GetResponse {
        data: bytes("x"),
        uncompressed_bytes: 0,
    };
    check(&got, &[b"\x0a\x01x"]);
    let get_batch = GetBatchRequest {
        verify: Bytes::new(),
        digests: bytes("d"),
        repair: true,
        frames: false,
        epoch: 0,
    };
    check(&get_batch, &[b"\x0a\x01d\x10\x01"]);
    let item = get_batch_response::Item {
        code: 5,
        data: bytes("x"),
        message: "m".into(),
        frames: None,
        epoch: 0,
    };
    let got = GetBatchResponse { items: vec![item] };
    check(&got, &[b"\x0a\x08\x08\x05\x12\x01x\x1a\x01m"]);
}

#[test]
fn epochs_of_reads_stay_as_they_are() {
    let epoch = 7;
    check(
        &GetRequest {
            epoch,
            ..Default::default()
        },
        &[b"\x30\x07"],
    );
    check(
        &GetBatchRequest {
            epoch,
            ..Default::default()
        },
        &[b"\x20\x07"],
    );
    check(
        &SizeOfRequest {
            epoch,
            ..Default::default()
        },
        &[b"\x10\x07"],
    );
    check(
        &get_batch_response::Item {
            epoch,
            ..Default::default()
        },
        &[b"\x28\x07"],
    );
}

#[test]
fn writes_stay_as_they_are() {
    let put = PutRequest {
        start: Some(put_request::Start {
            digest: bytes("d"),
            epoch: 4,
        }),
        data: bytes("x"),
        commit: true,
        uncompressed_bytes: 0,
    };
    let start = b"\x0a\x05\x0a\x01d\x10\x04";
    check(&put, &[start, b"\x12\x01x\x18\x01"]);
    let response = PutResponse {
        present: true,
        stored: true,
    };
    check(&response, &[b"\x08\x01\x10\x01"]);
    let put_batch = PutBatchRequest {
        lease_seconds: None,
        epoch: 4,
        digests: bytes("d"),
        data: vec![bytes("x")],
        frames: Vec::new(),
    };
    check(&put_batch, &[b"\x08\x04\x12\x01d\x1a\x01x"]);
    let item = put_batch_response::Item {
        code: 5,
        message: "m".into(),
    };
    let response = PutBatchResponse { items: vec![item] };
    check(&response, &[b"\x0a\x05\x08\x05\x12\x01m"]);
}

#[test]
fn frames_stay_as_they_are() {
    const FRAMES: &[u8] = b"\x07\x0a\x05\x0a\x01x\x10\x09";
    let frames = Frames {
        frames: vec![frames::Frame {
            data: bytes("x"),
            uncompressed_bytes: 9,
        }],
    };
    let get = GetRequest {
        frames: true,
        ..GetRequest::default()
    };
    check(&get, &[b"\x28\x01"]);
    check(
        &GetRequest {
            verify: true,
            ..get
        },
        &[b"\x28\x01\x38\x01"],
    );
    let got = GetResponse {
        data: bytes("x"),
        uncompressed_bytes: 9,
    };
    check(&got, &[b"\x0a\x01x\x10\x09"]);
    let get_batch = GetBatchRequest {
        frames: true,
        ..GetBatchRequest::default()
    };
    check(&get_batch, &[b"\x18\x01"]);
    let item = get_batch_response::Item {
        frames: Some(frames.clone()),
        ..Default::default()
    };
    check(&item, &[b"\x22", FRAMES]);
    let put = PutRequest {
        uncompressed_bytes: 9,
        ..PutRequest::default()
    };
    check(&put, &[b"\x20\x09"]);
    let put_batch = PutBatchRequest {
        lease_seconds: None,
        frames: vec![frames],
        ..PutBatchRequest::default()
    };
    check(&put_batch, &[b"\x22", FRAMES]);
}

#[test]
fn inventories_stay_as_they_are() {
    let summaries = SummariesRequest {
        cluster_uptime: 0,
        epoch: 4,
        known: version(),
        slots: bytes("s"),
    };
    check(&summaries, &[b"\x08\x04\x12", VERSION, b"\x1a\x01s"]);
    let summaries = SummariesResponse {
        cluster_uptime: 0,
        version: version(),
        unchanged: true,
        filled: bytes("s"),
        summaries: bytes("x"),
    };
    let rest = b"\x10\x01\x1a\x01s\x22\x01x";
    check(&summaries, &[b"\x0a", VERSION, rest]);
    let asked = list_request::Asked {
        slot: 5,
        parts: bytes("p"),
    };
    let list = ListRequest {
        epoch: 4,
        slots: vec![asked],
        ..ListRequest::default()
    };
    check(&list, &[b"\x08\x04\x12\x05\x08\x05\x12\x01p"]);
    let held = Held {
        blobs: bytes("b"),
        passes: Bytes::new(),
    };
    let packed = b"\x03\x0a\x01b";
    let kept = Held {
        passes: bytes("p"),
        ..held.clone()
    };
    check(&kept, &[&packed[1..], b"\x1a\x01p"]);
    let listed = ListResponse {
        held: Some(held.clone()),
        summaries: bytes("x"),
        next_scan_position: None,
    };
    let scan = ListRequest {
        scan_position: Some(0),
        scan_slots: bytes("s"),
        ..ListRequest::default()
    };
    check(&scan, &[b"\x18\0\x22\x01s"]);
    let page = ListResponse {
        next_scan_position: Some(7),
        ..ListResponse::default()
    };
    check(&page, &[b"\x18\x07"]);
    check(&listed, &[b"\x0a", packed, b"\x12\x01x"]);
    let offer = OfferRequest {
        epoch: 4,
        held: Some(held),
    };
    check(&offer, &[b"\x08\x04\x1a", packed]);
    let verdicts = bytes("v");
    check(&OfferResponse { verdicts }, &[b"\x0a\x01v"]);
}

#[test]
fn check_ins_stay_as_they_are() {
    let check_in = CheckInRequest {
        node_id: 1,
        boot: 2,
        known_boots: vec![3],
        last_log_index: 4,
    };
    check(&check_in, &[b"\x08\x01\x10\x02\x1a\x01\x03\x20\x04"]);
    let response = CheckInResponse {
        cluster_version: 3,
        removed: true,
        outdated: "o".into(),
        by_leader: true,
    };
    check(&response, &[b"\x08\x01\x12\x01o\x18\x01\x20\x03"]);
}
