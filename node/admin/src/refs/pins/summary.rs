//! The list of pins: for each name and owner, its refs, their size and its end.

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use futures::{Stream, StreamExt, TryStreamExt, stream};
use tonic::Status;
use weir_core::Digest;
use weir_proto::cluster::{PinSummary, RefFilter};
use weir_replication::retention::DistinctBytes;
use weir_state::{Pin, PinId, Ref, refs::rows::named_pin};

use super::{Actor, CLOSURE_BATCH_SIZE};
use crate::refs::{Refs, Selection, filter::pin_label};

/// Most rows of one list. Counting the bytes of one takes up to 70 KB.
const MAX_ROWS: usize = 2_000;

struct Total {
    /// The pin that ends first.
    pin: Pin,
    refs: u64,
    unread_refs: u64,
    bytes: DistinctBytes,
}

impl Refs {
    /// The pins of the selected refs, by name. Those without a name are told apart by their notes.
    pub(crate) async fn list_pins(
        self: &Arc<Self>,
        filter: RefFilter,
        actor: Actor,
    ) -> Result<impl Stream<Item = Result<PinSummary, Status>> + Send + use<>, Status> {
        let only_in_force = filter.pinned == Some(true);
        let (admin, selection) = (Arc::clone(self), self.selection(filter, actor).await?);
        let counted = async move {
            let rows = admin.count_pins(&selection, only_in_force).await?;
            Ok::<_, Status>(stream::iter(rows).map(Ok))
        };
        Ok(stream::once(counted).try_flatten())
    }

    async fn count_pins(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
        only_in_force: bool,
    ) -> Result<Vec<PinSummary>, Status> {
        let filter = &selection.filter;
        let mut totals = BTreeMap::<(PinId, String), Total>::new();
        let mut pages = pin!(self.pages(selection, false));
        while let Some(page) = pages.try_next().await? {
            let mut reads = Vec::new();
            for one in page {
                let mut found = one.found;
                found.retain_pins(|id, pin| {
                    filter.matches_pin(&id.name, &pin.note)
                        && (!only_in_force || pin.holds_at(filter.now))
                });
                if found.has_pins() {
                    reads.push(self.with_closure(found, &selection.actor));
                }
            }
            let mut reads = stream::iter(reads).buffered(CLOSURE_BATCH_SIZE);
            while let Some((found, closure)) = reads.next().await {
                for (id, pin) in found.pins() {
                    let label = pin_label(&id.name, &pin.note).to_owned();
                    let total = totals.entry((id.clone(), label));
                    let total = total.or_insert_with(|| Total::new(pin));
                    total.add(pin, closure.as_deref());
                }
                if totals.len() > MAX_ROWS {
                    return Err(Status::resource_exhausted(format!(
                        "there are more than {MAX_ROWS} pins: select some with --pin or --pinned"
                    )));
                }
            }
        }
        let rows = totals.into_iter().map(|((id, _), total)| PinSummary {
            pin: Some(named_pin(&id, &total.pin)),
            refs: total.refs,
            bytes: total.bytes.total(),
            unread_refs: total.unread_refs,
        });
        Ok(rows.collect())
    }

    /// A ref with the blobs that it needs here; none if its manifest cannot be read now.
    pub(super) async fn with_closure(
        &self,
        found: Ref,
        actor: &Actor,
    ) -> (Ref, Option<Vec<Digest>>) {
        let _turn = self.client_permit(actor).await;
        let closure = match found.value.index_only {
            true => Some(Vec::new()),
            false => self.retention.closure(&found).await.ok(),
        };
        (found, closure)
    }
}

impl Total {
    fn new(pin: &Pin) -> Self {
        Self {
            pin: pin.clone(),
            refs: 0,
            unread_refs: 0,
            bytes: DistinctBytes::default(),
        }
    }

    fn add(&mut self, pin: &Pin, closure: Option<&[Digest]>) {
        if pin.end() < self.pin.end() {
            self.pin = pin.clone();
        }
        self.refs += 1;
        self.unread_refs += u64::from(closure.is_none());
        for blob in closure.unwrap_or_default() {
            self.bytes.add(blob);
        }
    }
}
