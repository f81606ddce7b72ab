//! Lists and purges action results, including those that hold key-value entries.

use weir_proto::cluster::{ResultFilter, ResultRow};

use super::{admin_client::Client, confirmation::explaining_delay, terminal::note};

/// Calls `visit` for each result that matches the filter, and reports the nodes that do not
/// respond.
pub(crate) async fn each_result(
    admin: &mut Client,
    filter: ResultFilter,
    mut visit: impl FnMut(ResultRow),
) -> anyhow::Result<()> {
    let mut rows = admin.list_results(filter).await?.into_inner();
    while let Some(row) = rows.message().await? {
        let node = &row.silent;
        if node.is_empty() {
            visit(row);
        } else {
            note(&format!(
                "node {node} does not respond: results that only it holds are not listed"
            ));
        }
    }
    Ok(())
}

/// Removes the results that match the filter, and returns the node's message.
pub(crate) async fn purge(admin: &mut Client, filter: ResultFilter) -> anyhow::Result<String> {
    Ok(explaining_delay(admin.purge_results(filter))
        .await?
        .into_inner()
        .message)
}
