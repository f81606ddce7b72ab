//! The consequences of a new configuration that need confirmation: anonymous
//! callers gain something, the cluster retains less, an issuer's keys change, or the operator is
//! locked out.

use std::sync::Arc;

use weir_auth::access::{Access, Identity, Permission};
use weir_listener::listen::caller::Connection;
use weir_metadata::{ClusterState, ReadMode, Settings, upstreams::Upstream};
use weir_replication::retention::rules::Rules;

/// Describes each risk of going from one state to the other.
pub(crate) fn between(
    old: &ClusterState,
    new: &ClusterState,
    operator: &Connection,
) -> Vec<String> {
    let access = Access::read(&new.access.text).unwrap_or_default();
    let before = Access::read(&old.access.text);
    let mut risks = Vec::new();
    if old.access != new.access {
        match &before {
            Ok(before) => risks.extend(access.risks_since(before)),
            Err(_) => risks.push("this node cannot read the access rules that are replaced".into()),
        }
    }
    if old.access != new.access || old.client_tokens.by_name != new.client_tokens.by_name {
        risks.extend(lockout(operator.clone(), old, new));
    }
    if old.retention.rules != new.retention.rules {
        risks.extend(of_retention(
            &old.retention.rules.text,
            &new.retention.rules.text,
        ));
    }
    risks.extend(of_settings(&old.settings, &new.settings, &access));
    for (name, upstream) in &new.upstreams {
        let found = of_upstream(
            old.upstreams.get(name),
            upstream,
            before.as_ref().ok(),
            &access,
        );
        risks.extend(found.map(|risk| format!("upstream {name} {risk}")));
    }
    if let (Some(old), Some(new)) = (&old.archive, &new.archive) {
        let old = &old.config;
        let new = &new.config;
        if new.grace_seconds < old.grace_seconds {
            risks.push("a shorter grace period deletes old backups and packs sooner".into());
        }
        if new.id != old.id || new.bucket.url != old.bucket.url {
            risks.push(format!(
                "the cluster stops using the archive in {}",
                old.bucket.url
            ));
        }
    }
    risks
}

fn lockout(mut operator: Connection, old: &ClusterState, new: &ClusterState) -> Option<String> {
    let old = Access::of_state(old).ok()?;
    let new = Access::of_state(new).ok()?;
    let identity = operator.identity.clone();
    let has_token = |rules: &Access| {
        rules
            .credentials()
            .any(|credential| credential.identity == identity)
    };
    if has_token(&old) && !has_token(&new) {
        operator.identity = Identity::Anonymous;
    }
    operator.access.as_mut()?.rules = Arc::new(new);
    operator.check_operator(Permission::Admin).err()?;
    Some(format!(
        "you ({identity}) lose the admin permission, and cannot undo this change from here"
    ))
}

fn of_retention(old: &str, new: &str) -> Vec<String> {
    let (Ok(old), Ok(new)) = (Rules::parse(old), Rules::parse(new)) else {
        return vec!["this node cannot read the retention rules that are replaced".into()];
    };
    let describe = |name| format!("retention rule {name:?} is removed, or protects less");
    old.weakened_by(&new).into_iter().map(describe).collect()
}

fn of_settings(old: &Settings, new: &Settings, access: &Access) -> impl Iterator<Item = String> {
    let adds_index = new.index_only.iter().any(|text| !old.is_index_only(text));
    let adds_origin = new
        .downloads
        .allow
        .iter()
        .any(|text| !old.downloads.allow.contains(text));
    that_apply([
        (new.replicas < old.replicas, "each blob has fewer replicas"),
        (
            new.write_quorum < old.write_quorum,
            "uploads are acknowledged with fewer replicas",
        ),
        (
            new.lease_seconds < old.lease_seconds,
            "a shorter lease lets blobs be evicted sooner",
        ),
        (
            new.ref_reads == ReadMode::Available && old.ref_reads != ReadMode::Available,
            "a node without a quorum serves what has been revoked, reverted or purged",
        ),
        (
            adds_index,
            "refs.index_only covers more instances, whose new refs retain no blobs",
        ),
        (
            adds_origin && access.is_public_within(""),
            "anonymous callers may make the nodes download from more origins",
        ),
    ])
}

fn of_upstream(
    old: Option<&Upstream>,
    new: &Upstream,
    earlier_access: Option<&Access>,
    access: &Access,
) -> impl Iterator<Item = String> + use<> {
    let is_same_source = old.is_some_and(|old| {
        let [old, new] = [old, new].map(|upstream| {
            let place = (
                &upstream.url,
                &upstream.storage_url,
                &upstream.instance,
                &upstream.upstream_instance,
            );
            (place, &upstream.token_file, &upstream.cert_file)
        });
        old == new
    });
    let was_public = is_same_source
        && earlier_access.is_some_and(|access| access.is_public_within(&new.instance));
    let has_credentials = new.token_file.is_some() || new.cert_file.is_some();
    that_apply([
        (
            has_credentials && !was_public && access.is_public_within(&new.instance),
            "serves anonymous callers with the cluster's credentials",
        ),
        (
            new.drop_absent && old.is_some_and(|old| !old.drop_absent),
            "gets drop_absent, which removes the copies of what it no longer has",
        ),
    ])
}

fn that_apply<const N: usize>(risks: [(bool, &'static str); N]) -> impl Iterator<Item = String> {
    let risks = risks.into_iter().filter(|(applies, _)| *applies);
    risks.map(|(_, text)| text.into())
}
