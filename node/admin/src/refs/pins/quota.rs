//! The limit of an access rule on the bytes that a client may pin (`pinned_bytes`).

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use futures::{StreamExt, TryStreamExt, stream};
use tonic::Status;
use weir_core::types::units::display::bytes_text;
use weir_listener::listen::caller::Connection;
use weir_proto::cluster::RefFilter;
use weir_replication::retention::DistinctBytes;

use super::{Actor, CLOSURE_BATCH_SIZE};
use crate::refs::{Refs, Selection};

/// The distinct bytes of a client's refs, keyed by the number and the limit of the access rule for
/// their instance.
type Totals = BTreeMap<(usize, u64), DistinctBytes>;

impl Refs {
    /// Fails if the selected refs would take a client's pins over a limit. Refs that it has pinned
    /// already add nothing, so a pin can always be extended.
    pub(super) async fn check_pin_quota(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
    ) -> Result<(), Status> {
        let Actor::Client(client) = &selection.actor else {
            return Ok(());
        };
        if !client
            .access
            .as_ref()
            .is_some_and(|access| access.rules.limits_pins())
        {
            return Ok(());
        }
        let own = RefFilter {
            pinned: Some(true),
            ..RefFilter::default()
        };
        let own = self.selection(own, Actor::Client(client.clone())).await?;
        let mut totals = Totals::new();
        self.add_bytes(&own, client, &mut totals).await?;
        let before: BTreeMap<_, _> = totals
            .iter()
            .map(|(key, bytes)| (*key, bytes.total()))
            .collect();
        self.add_bytes(selection, client, &mut totals).await?;
        for (key @ (rule, limit), bytes) in &totals {
            let before = before.get(key).copied().unwrap_or(0);
            if bytes.total() > before.max(*limit) {
                return Err(Status::resource_exhausted(format!(
                    "nothing was changed: {} has pinned {}, this would make it {}, and access rule \
                     {rule} allows {} (pinned_bytes); unpin an older release",
                    client.identity,
                    bytes_text(before),
                    bytes_text(bytes.total()),
                    bytes_text(*limit),
                )));
            }
        }
        Ok(())
    }

    async fn add_bytes(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
        client: &Connection,
        totals: &mut Totals,
    ) -> Result<(), Status> {
        let mut pages = pin!(self.pages(selection, false));
        while let Some(page) = pages.try_next().await? {
            let mut reads = Vec::new();
            for one in page {
                let verdict = client.verdict(&one.key.instance)?;
                if let Some(key) = verdict.rule.zip(verdict.limits.pinned_bytes) {
                    let read = self.with_closure(one.found, &selection.actor);
                    reads.push(async move { (key, read.await.1) });
                }
            }
            let mut reads = stream::iter(reads).buffered(CLOSURE_BATCH_SIZE);
            while let Some((key, closure)) = reads.next().await {
                let total = totals.entry(key).or_default();
                closure.iter().flatten().for_each(|blob| total.add(blob));
            }
        }
        Ok(())
    }
}
