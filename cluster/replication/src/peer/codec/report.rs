//! Protobuf conversions of a node's [`Report`].

use weir_core::{
    NodeId,
    report::{
        Census, CertificateReport, RepairReport, Report, ScrubReport, StoreUsage, Traffic,
        VolumeState,
    },
};
use weir_proto::cluster::{
    ReportResponse,
    report_response::{self, volume},
};
use weir_state::ClusterVersion;

pub(crate) fn report_message(report: Report) -> ReportResponse {
    let (repair, scrub, usage) = (report.repair, report.scrub, report.usage);
    let state = match report.volume {
        VolumeState::Ok => volume::State::Ok,
        VolumeState::Refusing => volume::State::Refusing,
        VolumeState::Stalled => volume::State::Stalled,
        VolumeState::Fenced | VolumeState::Unknown => volume::State::Fenced,
    };
    let unreachable = report.unreachable.into_iter();
    ReportResponse {
        blobs: report.blobs,
        bytes: report.bytes,
        uncompressed_bytes: report.uncompressed_bytes,
        uncompressed_backlog_bytes: report.uncompressed_backlog_bytes,
        chunked_upload_bytes: report.chunked_upload_bytes,
        chunked_upload_new_bytes: report.chunked_upload_new_bytes,
        census: report.census.map(|census| report_response::Census {
            at: census.at,
            logical_bytes: census.logical_bytes,
            deduplicated_bytes: census.deduplicated_bytes,
            kept_deduplicated_bytes: census.kept_deduplicated_bytes,
        }),
        capacity_bytes: report.capacity_bytes,
        volume: Some(report_response::Volume {
            state: state.into(),
            why: report.why,
            oldest_write_ms: report.oldest_write_ms,
            used_bytes: usage.used_bytes,
            high_water_bytes: usage.high_water_bytes,
            written_bytes_hour: usage.written_bytes_hour,
            evicted_bytes_hour: usage.evicted_bytes_hour,
            evicted_bytes_day: usage.evicted_bytes_day,
            evicted_bytes: usage.evicted_bytes,
            evicted_blobs: usage.evicted_blobs,
            evicted_idle_seconds: usage.evicted_idle_seconds,
            full_in_seconds: usage.full_in_seconds,
            raft_lacking_bytes: report.raft_lacking_bytes,
        }),
        unkept_pushes: report.unkept_pushes,
        withdrawn_refs: report.withdrawn_refs,
        raft_trouble: report.raft_trouble,
        archive_trouble: report.archive_trouble,
        acme_trouble: report.acme_trouble,
        acme_domains: report.acme_domains,
        untrusted_domains: report.untrusted_domains,
        marks_trouble: report.marks_trouble,
        shortage: report.shortage,
        notices: report.notices,
        private: report.private,
        claimed_by: report
            .claimed_by
            .map(|id| id.to_string())
            .unwrap_or_default(),
        rejects_over_share: report.rejects_over_share,
        leaderless: report.leaderless,
        unreachable: unreachable
            .map(|(NodeId(node), cause)| report_response::Unreachable { node, cause })
            .collect(),
        state_reloads: report.state_reloads,
        dropped_log_lines: report.dropped_log_lines,
        up_seconds: report.up_seconds,
        unix_seconds: report.unix_seconds,
        version: report.version,
        newest_version: report.newest_version.0,
        repair: Some(report_response::Repair {
            lacking_blobs: repair.lacking_blobs,
            lacking_bytes: repair.lacking_bytes,
            declined_blobs: repair.declined_blobs,
            surplus_blobs: repair.surplus_blobs,
            surplus_bytes: repair.surplus_bytes,
            fetched_bytes: repair.fetched_bytes,
            fetched_blobs: repair.fetched_blobs,
            bytes_per_second: repair.bytes_per_second,
            settled_epoch: repair.settled_epoch,
            settled: repair.settled,
            trouble: repair.trouble,
            look_age_ms: repair.look_age_ms,
        }),
        scrub: Some(report_response::Scrub {
            running: scrub.running,
            verified_blobs: scrub.verified_blobs,
            verified_bytes: scrub.verified_bytes,
            damaged: scrub.damaged,
            passes: scrub.passes,
        }),
        traffic: Some(report_response::Traffic {
            durations: report.traffic.durations.into(),
            errors: report.traffic.errors,
            lookups: report.traffic.lookups,
            hits: report.traffic.hits,
            read_bytes: report.traffic.read_bytes,
            written_bytes: report.traffic.written_bytes,
        }),
        certificate: report
            .certificate
            .map(|certificate| report_response::Certificate {
                expires_at: certificate.expires_at,
                file_expires_at: certificate.file_expires_at,
                client_ca_expires_at: certificate.client_ca_expires_at,
                failed_reloads: certificate.failed_reloads,
            }),
    }
}

pub fn report_of(message: ReportResponse) -> Report {
    let repair = message.repair.unwrap_or_default();
    let scrub = message.scrub.unwrap_or_default();
    let volume = message.volume.unwrap_or_default();
    let traffic = message.traffic.unwrap_or_default();
    let unreachable = message.unreachable.into_iter();
    Report {
        blobs: message.blobs,
        bytes: message.bytes,
        uncompressed_bytes: message.uncompressed_bytes,
        uncompressed_backlog_bytes: message.uncompressed_backlog_bytes,
        chunked_upload_bytes: message.chunked_upload_bytes,
        chunked_upload_new_bytes: message.chunked_upload_new_bytes,
        census: message.census.map(|census| Census {
            at: census.at,
            logical_bytes: census.logical_bytes,
            deduplicated_bytes: census.deduplicated_bytes,
            kept_deduplicated_bytes: census.kept_deduplicated_bytes,
        }),
        capacity_bytes: message.capacity_bytes,
        volume: match volume::State::try_from(volume.state) {
            Ok(volume::State::Ok) => VolumeState::Ok,
            Ok(volume::State::Refusing) => VolumeState::Refusing,
            Ok(volume::State::Fenced) => VolumeState::Fenced,
            Ok(volume::State::Stalled) => VolumeState::Stalled,
            Err(_) => VolumeState::Unknown,
        },
        why: volume.why,
        oldest_write_ms: volume.oldest_write_ms,
        usage: StoreUsage {
            used_bytes: volume.used_bytes,
            high_water_bytes: volume.high_water_bytes,
            written_bytes_hour: volume.written_bytes_hour,
            evicted_bytes_hour: volume.evicted_bytes_hour,
            evicted_bytes_day: volume.evicted_bytes_day,
            evicted_bytes: volume.evicted_bytes,
            evicted_blobs: volume.evicted_blobs,
            evicted_idle_seconds: volume.evicted_idle_seconds,
            full_in_seconds: volume.full_in_seconds,
        },
        raft_lacking_bytes: volume.raft_lacking_bytes,
        unkept_pushes: message.unkept_pushes,
        withdrawn_refs: message.withdrawn_refs,
        raft_trouble: message.raft_trouble,
        archive_trouble: message.archive_trouble,
        acme_trouble: message.acme_trouble,
        acme_domains: message.acme_domains,
        untrusted_domains: message.untrusted_domains,
        marks_trouble: message.marks_trouble,
        shortage: message.shortage,
        notices: message.notices,
        private: message.private,
        claimed_by: message.claimed_by.parse().ok(),
        rejects_over_share: message.rejects_over_share,
        leaderless: message.leaderless,
        unreachable: unreachable
            .map(|peer| (NodeId(peer.node), peer.cause))
            .collect(),
        state_reloads: message.state_reloads,
        dropped_log_lines: message.dropped_log_lines,
        up_seconds: message.up_seconds,
        unix_seconds: message.unix_seconds,
        version: message.version,
        newest_version: ClusterVersion(message.newest_version),
        repair: RepairReport {
            lacking_blobs: repair.lacking_blobs,
            lacking_bytes: repair.lacking_bytes,
            declined_blobs: repair.declined_blobs,
            surplus_blobs: repair.surplus_blobs,
            surplus_bytes: repair.surplus_bytes,
            fetched_bytes: repair.fetched_bytes,
            fetched_blobs: repair.fetched_blobs,
            bytes_per_second: repair.bytes_per_second,
            settled_epoch: repair.settled_epoch,
            settled: repair.settled,
            trouble: repair.trouble,
            look_age_ms: repair.look_age_ms,
        },
        scrub: ScrubReport {
            running: scrub.running,
            verified_blobs: scrub.verified_blobs,
            verified_bytes: scrub.verified_bytes,
            damaged: scrub.damaged,
            passes: scrub.passes,
        },
        traffic: Traffic {
            durations: traffic.durations.try_into().unwrap_or_default(),
            errors: traffic.errors,
            lookups: traffic.lookups,
            hits: traffic.hits,
            read_bytes: traffic.read_bytes,
            written_bytes: traffic.written_bytes,
        },
        certificate: message.certificate.map(|certificate| CertificateReport {
            expires_at: certificate.expires_at,
            file_expires_at: certificate.file_expires_at,
            client_ca_expires_at: certificate.client_ca_expires_at,
            failed_reloads: certificate.failed_reloads,
        }),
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
    fn a_node_of_the_previous_release_reports_no_savings() {
        let report = report_of(ReportResponse {
            bytes: 100,
            ..ReportResponse::default()
        });
        assert_eq!((report.compression_saved_bytes(), report.census), (0, None));
    }
}
