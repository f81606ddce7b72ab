//! Lists pins: for each name and owner, the number of refs, their size and the pin's expiry.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
};

use futures::{Stream, StreamExt, TryStreamExt, stream};
use tonic::Status;
use weir_core::Digest;
use weir_metadata::{
    Pin, PinId, Ref,
    refs::rows::named_pin,
    releases::{MAX_RELEASES, ReleaseSet},
};
use weir_proto::cluster::{PinSummary, RefFilter};
use weir_replication::retention::DistinctBytes;

use super::{Actor, CLOSURE_BATCH_SIZE};
use crate::{
    refs::{Refs, Selected, Selection, filter::pin_label, selection::PinReader},
    to_status,
};

/// Maximum number of rows in one list. This is enough for all releases and some unnamed pins.
const MAX_ROWS: usize = MAX_RELEASES as usize + 2_000;

/// Number of rows that are computed in one scan of the refs. Counting the bytes of one row takes up
/// to 70 KB.
const ROWS_PER_SCAN: usize = 500;

/// Key of a row: the id of a pin, and its name or, if it has none, its note.
type Label = (PinId, String);

struct Total {
    /// The row's pin that expires first.
    pin: Pin,
    refs: u64,
    unread_refs: u64,
    bytes: DistinctBytes,
}

impl Refs {
    /// Streams a summary of each pin on the selected refs, sorted by name. Unnamed pins are
    /// distinguished by their notes.
    pub(crate) async fn list_pins(
        self: &Arc<Self>,
        filter: RefFilter,
        actor: Actor,
    ) -> Result<impl Stream<Item = Result<PinSummary, Status>> + Send + use<>, Status> {
        let only_in_force = filter.pinned == Some(true);
        let admin = Arc::clone(self);
        let selection = self.selection(filter, actor).await?;
        let counted = async move {
            let labels = admin.find_labels(&selection, only_in_force).await?;
            let batches = stream::iter(labels)
                .chunks(ROWS_PER_SCAN)
                .then(move |labels| {
                    let admin = Arc::clone(&admin);
                    let selection = Arc::clone(&selection);
                    async move { admin.count_pins(&selection, only_in_force, labels).await }
                });
            Ok::<_, Status>(
                batches
                    .map_ok(|rows| stream::iter(rows).map(Ok::<_, Status>))
                    .try_flatten(),
            )
        };
        Ok(stream::once(counted).try_flatten())
    }

    /// Returns a reader of the pins that match the selection and whose labels `is_wanted` accepts.
    fn listed_pins(
        &self,
        selection: &Selection,
        only_in_force: bool,
        is_wanted: impl Fn(&Label) -> bool + Send + Sync + 'static,
    ) -> PinReader {
        let filter = Arc::clone(&selection.filter);
        selection
            .actor
            .pins_where(&self.cluster.consensus, move |id, pin| {
                filter.matches_pin(&id.name, &pin.note)
                    && (!only_in_force || pin.holds_at(filter.now))
                    && is_wanted(&label(id, pin))
            })
    }

    /// Scans the selected refs, and returns the labels of the list's rows.
    async fn find_labels(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
        only_in_force: bool,
    ) -> Result<BTreeSet<Label>, Status> {
        let reader = self.listed_pins(selection, only_in_force, |_| true);
        let mut labels = BTreeSet::new();
        let mut seen = ReleaseSet::default();
        let mut pages = pin!(self.pages(selection, false));
        while let Some(page) = pages.try_next().await? {
            for Selected { key, mut found, .. } in page {
                let numbers = reader.numbers(&key, &found).map_err(to_status)?;
                for number in numbers.difference(&seen).iter() {
                    seen.insert(number);
                    labels.extend(reader.get(number).map(|(id, pin)| label(&id, &pin)));
                }
                // Expanding zero releases leaves only the inline pins.
                reader
                    .expand_newest(&key, &mut found, 0)
                    .map_err(to_status)?;
                labels.extend(found.pins().map(|(id, pin)| label(id, pin)));
            }
            if labels.len() > MAX_ROWS {
                return Err(Status::resource_exhausted(format!(
                    "there are more than {MAX_ROWS} pins: select some with --pin or --pinned"
                )));
            }
        }
        Ok(labels)
    }

    /// Computes the rows with these labels, which must be sorted.
    async fn count_pins(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
        only_in_force: bool,
        labels: Vec<Label>,
    ) -> Result<Vec<PinSummary>, Status> {
        let reader = self.listed_pins(selection, only_in_force, move |pair| {
            labels.binary_search(pair).is_ok()
        });
        let mut totals = BTreeMap::<Label, Total>::new();
        let mut pages = pin!(self.pages(selection, false));
        while let Some(page) = pages.try_next().await? {
            let mut reads = Vec::new();
            for Selected { key, found, .. } in page {
                if reader.has_any(&key, &found).map_err(to_status)? {
                    reads.push(
                        async move { (key, self.with_closure(found, &selection.actor).await) },
                    );
                }
            }
            let mut reads = stream::iter(reads).buffered(CLOSURE_BATCH_SIZE);
            while let Some((key, (mut found, mut closure))) = reads.next().await {
                reader.expand(&key, &mut found).map_err(to_status)?;
                DistinctBytes::sort(closure.as_deref_mut().unwrap_or_default());
                for (id, pin) in found.pins() {
                    let total = totals
                        .entry(label(id, pin))
                        .or_insert_with(|| Total::new(pin));
                    total.add(pin, closure.as_deref());
                }
                tokio::task::yield_now().await;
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

    /// Returns a ref together with the blobs that it needs in this cluster, or with `None` if its
    /// manifest cannot be read now.
    pub(crate) async fn with_closure(
        &self,
        found: Ref,
        actor: &Actor,
    ) -> (Ref, Option<Vec<Digest>>) {
        let _permit = self.client_permit(actor).await;
        let closure = if found.value.index_only {
            Some(Vec::new())
        } else {
            self.retention.closure(&found).await.ok()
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
        self.bytes.add_sorted(closure.unwrap_or_default());
    }
}

fn label(id: &PinId, pin: &Pin) -> Label {
    (id.clone(), pin_label(&id.name, &pin.note).to_owned())
}
