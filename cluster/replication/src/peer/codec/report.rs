//! Protobuf conversions of a node's [`Report`].

use weir_core::{
    NodeId, conversions,
    report::{
        Census, CertificateReport, RepairReport, Report, ScrubReport, StoreUsage, Traffic,
        VolumeState,
    },
};
use weir_proto::cluster::{
    ReportResponse,
    report_response::{self, Volume, volume::State},
};
use weir_state::ClusterVersion;

pub fn report_of(mut message: ReportResponse) -> Report {
    let volume = message.volume.take().unwrap_or_default();
    report_with_volume(message, volume)
}

conversions! {
    copied: [
        blobs, bytes, uncompressed_bytes, uncompressed_backlog_bytes, chunked_upload_bytes,
        chunked_upload_new_bytes, capacity_bytes, unkept_pushes, withdrawn_refs, raft_trouble,
        archive_trouble, acme_trouble, acme_domains, untrusted_domains, marks_trouble, shortage,
        notices, private, rejects_over_share, leaderless, state_reloads, dropped_log_lines,
        up_seconds, unix_seconds, version, searches_chunks, volume_bytes, ref_bytes, is_cut_off,
        serves_alone, release_seconds, holds_upgrade,
    ];
    pub fn report_message(report: Report) -> ReportResponse {
        volume: Some(volume_message(&report.usage, &report)),
        census: report.census.map(census_message),
        claimed_by: report.claimed_by.map(|id| id.to_string()).unwrap_or_default(),
        unreachable: report.unreachable.into_iter()
            .map(|(NodeId(node), cause)| report_response::Unreachable { node, cause })
            .collect(),
        newest_version: report.newest_version.0,
        cluster_version: report.cluster_version.0,
        repair: Some(repair_message(report.repair)),
        scrub: Some(scrub_message(report.scrub)),
        traffic: Some(traffic_message(report.traffic)),
        certificate: report.certificate.map(certificate_message),
    }
    fn report_with_volume(message: ReportResponse, volume: Volume) -> Report {
        usage: usage_of(&volume),
        volume: state_of(volume.state),
        why: volume.why,
        oldest_write_ms: volume.oldest_write_ms,
        raft_lacking_bytes: volume.raft_lacking_bytes,
        census: message.census.map(census_of),
        claimed_by: message.claimed_by.parse().ok(),
        unreachable: message.unreachable.into_iter()
            .map(|peer| (NodeId(peer.node), peer.cause))
            .collect(),
        newest_version: ClusterVersion(message.newest_version),
        cluster_version: ClusterVersion(message.cluster_version),
        repair: repair_of(message.repair.unwrap_or_default()),
        scrub: scrub_of(message.scrub.unwrap_or_default()),
        traffic: traffic_of(message.traffic.unwrap_or_default()),
        certificate: message.certificate.map(certificate_of),
    }
}

conversions! {
    copied: [
        used_bytes, high_water_bytes, written_bytes_hour, evicted_bytes_hour, evicted_bytes_day,
        evicted_bytes, evicted_blobs, evicted_idle_seconds, full_in_seconds, compacted_bytes,
        stranded_bytes, retained_bytes, retained_limit_bytes,
    ];
    fn volume_message(usage: &StoreUsage, report: &Report) -> Volume {
        state: state_message(report.volume).into(),
        why: report.why.clone(),
        oldest_write_ms: report.oldest_write_ms,
        raft_lacking_bytes: report.raft_lacking_bytes,
    }
    fn usage_of(message: &Volume) -> StoreUsage {}
}

conversions! {
    copied: [at, logical_bytes, deduplicated_bytes, kept_deduplicated_bytes];
    fn census_message(census: Census) -> report_response::Census {}
    fn census_of(message: report_response::Census) -> Census {}
}

conversions! {
    copied: [
        lacking_blobs, lacking_bytes, declined_blobs, surplus_blobs, surplus_bytes, fetched_blobs,
        fetched_bytes, bytes_per_second, settled, settled_epoch, trouble, look_age_ms,
    ];
    fn repair_message(repair: RepairReport) -> report_response::Repair {}
    fn repair_of(message: report_response::Repair) -> RepairReport {}
}

conversions! {
    copied: [running, verified_blobs, verified_bytes, damaged, passes];
    fn scrub_message(scrub: ScrubReport) -> report_response::Scrub {}
    fn scrub_of(message: report_response::Scrub) -> ScrubReport {}
}

conversions! {
    copied: [errors, lookups, hits, read_bytes, written_bytes];
    fn traffic_message(traffic: Traffic) -> report_response::Traffic {
        durations: traffic.durations.into(),
    }
    fn traffic_of(message: report_response::Traffic) -> Traffic {
        durations: message.durations.try_into().unwrap_or_default(),
    }
}

conversions! {
    copied: [expires_at, file_expires_at, client_ca_expires_at, failed_reloads];
    fn certificate_message(certificate: CertificateReport) -> report_response::Certificate {}
    fn certificate_of(message: report_response::Certificate) -> CertificateReport {}
}

fn state_message(state: VolumeState) -> State {
    match state {
        VolumeState::Ok => State::Ok,
        VolumeState::Refusing => State::Refusing,
        VolumeState::Stalled => State::Stalled,
        VolumeState::Fenced | VolumeState::Unknown => State::Fenced,
    }
}

fn state_of(number: i32) -> VolumeState {
    match State::try_from(number) {
        Ok(State::Ok) => VolumeState::Ok,
        Ok(State::Refusing) => VolumeState::Refusing,
        Ok(State::Fenced) => VolumeState::Fenced,
        Ok(State::Stalled) => VolumeState::Stalled,
        Err(_) => VolumeState::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn savings_reach_a_peer() {
        let report = Report {
            bytes: 1,
            uncompressed_bytes: 2,
            uncompressed_backlog_bytes: 3,
            chunked_upload_bytes: 4,
            chunked_upload_new_bytes: 5,
            census: Some(Census {
                at: 6,
                logical_bytes: 7,
                deduplicated_bytes: 8,
                kept_deduplicated_bytes: 9,
            }),
            ..Report::default()
        };
        assert_eq!(report_of(report_message(report.clone())), report);
    }

    #[test]
    fn fields_that_need_a_conversion_reach_a_peer() {
        let mut report = Report {
            volume: VolumeState::Stalled,
            why: "a write hangs".into(),
            oldest_write_ms: 1,
            raft_lacking_bytes: 2,
            unreachable: [(NodeId(3), "timeout".into())].into(),
            newest_version: ClusterVersion(4),
            certificate: Some(CertificateReport::default()),
            ..Report::default()
        };
        report.usage.full_in_seconds = Some(5);
        report.repair.settled_epoch = 6;
        report.scrub.passes = 7;
        report.traffic.durations[1] = 8;
        assert_eq!(report_of(report_message(report.clone())), report);
    }

    #[test]
    fn a_node_of_the_previous_release_reports_no_savings() {
        let report = report_of(ReportResponse {
            bytes: 100,
            ..ReportResponse::default()
        });
        assert_eq!((report.compression_saved_bytes(), report.census), (0, None));
    }
}
