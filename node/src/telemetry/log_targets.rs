//! Support for the log targets of earlier releases in `log.filter` and `WEIR_LOG`.
//!
//! The target of an event is the path of its module, so moving a module would silently break
//! the filters that operators have written.

/// Modules that have moved, as pairs of the released path and the current path.
#[rustfmt::skip]
const MOVED: &[(&str, &str)] = &[
    ("weir_node::store", "weir_store"),
    ("weir_cluster::raft::rows", "weir_cluster::raft::ref_store"),
    ("weir_cluster::journal::disk", "weir_core::disk"),
    ("weir_cluster::disk", "weir_core::disk"),
    ("weir_cluster::journal", "weir_core::journal"),
    ("weir_cluster::http2", "weir_net::http2"),
    ("weir_cluster::placement", "weir_state::placement"),
    ("weir_cluster::action_cache", "weir_replication::action_cache"),
    ("weir_cluster::chunking", "weir_replication::chunking"),
    ("weir_cluster::peer", "weir_replication::peer"),
    ("weir_cluster::repair", "weir_replication::repair"),
    ("weir_cluster::retention", "weir_replication::retention"),
    ("weir_cluster::replication", "weir_replication::gateway"),
    ("weir_node::assemble::taking_part", "weir_node::assemble::raft_lifecycle"),
    ("weir_node::access", "weir_auth::access"),
    ("weir_node::tls", "weir_auth::tls"),
    ("weir_node::listen", "weir_server::listen"),
    ("weir_node::listen::greeting", "weir_server::listen::handshake"),
    ("weir_node::telemetry", "weir_server::telemetry"),
    ("weir_node::service", "weir_service"),
    ("weir_node::removals", "weir_service::removals"),
    ("weir_node::upstream", "weir_upstream"),
    ("weir_node::archive", "weir_archive"),
    ("weir_node::http", "weir_api::http"),
    ("weir_node::admin", "weir_admin"),
    ("weir_node::admin::census", "weir_admin::monitor::deduplication_stats"),
    ("weir_node::admin::pins", "weir_admin::refs::pins"),
    ("weir_node::admin::damage", "weir_admin::refs::damage"),
    ("weir_node::admin::purge_blobs", "weir_admin::purges::blobs"),
];

/// Returns `filter` with added directives that give moved modules the level of their old path.
pub(super) fn with_moved_targets(filter: &str) -> String {
    let mut directives: Vec<_> = filter.split(',').map(split_target).collect();
    // The later of two directives for one target wins, so the more specific one must come last.
    directives.sort_by_key(|(target, _)| target.len());
    let mut added = String::new();
    for (target, rest) in directives {
        for (old, new) in MOVED {
            if let Some(below) = target.strip_prefix(old) {
                added += &format!("{new}{below}{rest},");
            } else if old.starts_with(target) && !new.starts_with(target) {
                added += &format!("{new}{rest},");
            }
        }
    }
    added + filter
}

/// Splits a directive into its target and the span and level that follow it.
fn split_target(directive: &str) -> (&str, &str) {
    directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()))
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled, subscriber::with_default};
    use tracing_subscriber::{EnvFilter, Registry, layer::SubscriberExt};

    use super::*;

    #[test]
    fn filters_of_earlier_releases_still_select_the_store() {
        for (filter, has_debug) in [
            ("info", false),
            ("info,weir_node=debug", true),
            ("info,weir_node::store=debug", true),
            ("info,weir_node::store::eviction=debug", true),
            ("info,weir_node::store::scrub=debug", false),
            ("weir_node::store=warn,weir_node=debug", false),
            ("weir_store=warn,weir_node=debug", false),
            ("info,weir_node::grpc=debug", false),
        ] {
            let log = Registry::default().with(EnvFilter::new(with_moved_targets(filter)));
            let seen = with_default(
                log,
                || enabled!(target: "weir_store::eviction", Level::DEBUG),
            );
            assert_eq!(seen, has_debug, "{filter}");
        }
    }
}
