//! Writes the cluster's configuration as a document for `weir apply`.

use toml_edit::{DocumentMut, Item, Value};
use weir_admin::sources::upstreams::from_message;
use weir_auth::access::StoredRules;
use weir_core::types::units::{duration_text, exact_bytes};
use weir_metadata::{archive::ArchiveConfig, upstreams::Upstream};
use weir_monitor::status::ClusterStatus;
use weir_proto::cluster::{
    GetAccessRequest, GetRetentionRequest, ListUpstreamsRequest, StatusRequest,
};

use crate::cli::{
    NodeArgs,
    shared::{archive_args::current_config, settings::INITIAL_NODES_SETTING},
};

pub(super) async fn current_document(node: &NodeArgs) -> anyhow::Result<String> {
    // All calls go to one node, and the first makes it catch up with the leader.
    let mut admin = node.admin().await?;
    let access = admin.get_access(GetAccessRequest {}).await?;
    let access = StoredRules::parse(&access.get_ref().text);
    let retention = admin.get_retention(GetRetentionRequest {}).await?;
    let status = admin.status(StatusRequest {}).await?;
    let mut sections = vec![
        rules("access", &access.text)?,
        rules("retention", &retention.get_ref().text)?,
        settings(&node.parse(&status.get_ref().json)?),
    ];
    let response = admin
        .list_upstreams(ListUpstreamsRequest::default())
        .await?;
    let rows = response.into_inner().rows.into_iter();
    sections.extend(
        rows.filter_map(|row| row.upstream)
            .map(from_message)
            .map(upstream),
    );
    sections.extend(current_config(&mut admin).await?.map(archive));
    Ok(sections.join("\n"))
}

/// Converts a rules document into the section `name`. Keeps its comments and omits its tokens.
fn rules(name: &str, text: &str) -> anyhow::Result<String> {
    let mut document: DocumentMut = text.replace("\r\n", "\n").parse()?;
    let mut section = std::mem::take(document.as_table_mut());
    section.remove("token");
    section.set_implicit(!section.is_empty());
    document.insert(name, Item::Table(section));
    Ok(format!("{}\n", document.to_string().trim()))
}

fn settings(status: &ClusterStatus) -> String {
    let settings = status
        .settings
        .iter()
        .filter(|setting| setting.name != INITIAL_NODES_SETTING);
    let values = settings.map(|setting| {
        let number = setting
            .value
            .parse::<i64>()
            .ok()
            .filter(|number| number.to_string() == setting.value);
        (
            &*setting.name,
            Some(number.map_or_else(|| Value::from(&setting.value), Value::from)),
        )
    });
    table("[settings]", values)
}

fn upstream((name, it): (String, Upstream)) -> String {
    let rate = Some(it.bytes_per_second).filter(|rate| *rate > 0);
    let texts = [
        ("name", Some(name)),
        ("url", Some(it.url)),
        ("storage_url", it.storage_url),
        (
            "instance",
            Some(it.instance).filter(|name| !name.is_empty()),
        ),
        ("upstream_instance", it.upstream_instance),
        ("upstream_token_file", it.token_file),
        ("upstream_cert", it.cert_file),
        ("upstream_key", it.key_file),
        ("upstream_ca", it.ca),
        ("refresh", Some(duration_text(it.refresh_seconds))),
        ("lookup_timeout", Some(format!("{}ms", it.timeout_ms))),
        ("rate", rate.map(exact_bytes)),
    ];
    let texts = texts.map(|(key, text)| (key, text.map(Value::from)));
    let flags = [
        ("build_trees", it.build_trees),
        ("drop_absent", it.drop_absent),
    ];
    let flags = flags.map(|(key, is_set)| (key, is_set.then(|| true.into())));
    table("[[upstream]]", texts.into_iter().chain(flags))
}

fn archive(config: ArchiveConfig) -> String {
    let bucket = config.bucket;
    let values = [
        ("url", Some(bucket.url)),
        ("endpoint", bucket.endpoint),
        ("region", Some(bucket.region)),
        ("credentials", Some(bucket.credentials.name().into())),
        ("profile", bucket.credentials.profile().map(str::to_owned)),
        ("bucket_ca", bucket.ca),
        ("grace", Some(duration_text(config.grace_seconds))),
        ("backup_every", Some(duration_text(config.backup_seconds))),
        ("scrub", config.scrub_bytes.map(exact_bytes)),
    ];
    table("[archive]", values)
}

/// Formats a TOML table, omitting the keys that have no value.
fn table<'a, V: Into<Value>>(
    header: &str,
    values: impl IntoIterator<Item = (&'a str, Option<V>)>,
) -> String {
    let line = |(key, value): (&str, Option<V>)| Some(format!("{key} = {}\n", value?.into()));
    let lines: String = values.into_iter().filter_map(line).collect();
    format!("{header}\n{lines}")
}
