//! The list of pins: for each name and owner, its refs, their size and its end.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
};

use futures::{Stream, StreamExt, TryStreamExt, stream};
use tonic::Status;
use weir_core::Digest;
use weir_proto::cluster::{PinSummary, RefFilter};
use weir_replication::retention::DistinctBytes;
use weir_state::{
    Pin, PinId, Ref,
    refs::rows::named_pin,
    releases::{MAX_RELEASES, ReleaseSet},
};

use super::{Actor, CLOSURE_BATCH_SIZE};
use crate::{
    refs::{Refs, Selected, Selection, filter::pin_label, selection::PinReader},
    to_status,
};

/// The most rows of one list: all releases, and some pins without a name.
const MAX_ROWS: usize = MAX_RELEASES as usize + 2_000;

/// The rows that are counted in one scan of the refs. Counting the bytes of one takes up to 70 KB.
const ROWS_PER_SCAN: usize = 500;

/// What tells the rows apart: the id of a pin, and its name or else its note.
type Label = (PinId, String);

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
            let labels = admin.find_labels(&selection, only_in_force).await?;
            let batches = stream::iter(labels)
                .chunks(ROWS_PER_SCAN)
                .then(move |labels| {
                    let (admin, selection) = (Arc::clone(&admin), Arc::clone(&selection));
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

    /// A reader of the pins that are listed, and whose labels pass a test.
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

    /// Finds out which rows the list has.
    async fn find_labels(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
        only_in_force: bool,
    ) -> Result<BTreeSet<Label>, Status> {
        let reader = self.listed_pins(selection, only_in_force, |_| true);
        let (mut labels, mut seen) = (BTreeSet::new(), ReleaseSet::default());
        let mut pages = pin!(self.pages(selection, false));
        while let Some(page) = pages.try_next().await? {
            for Selected { key, mut found, .. } in page {
                let numbers = reader.numbers(&key, &found).map_err(to_status)?;
                for number in numbers.difference(&seen).iter() {
                    seen.insert(number);
                    labels.extend(reader.get(number).map(|(id, pin)| label(&id, &pin)));
                }
                // This leaves the inline pins.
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

    /// Counts the rows with these sorted labels.
    async fn count_pins(
        self: &Arc<Self>,
        selection: &Arc<Selection>,
        only_in_force: bool,
        labels: Vec<Label>,
    ) -> Result<Vec<PinSummary>, Status> {
        let reader = self.listed_pins(selection, only_in_force, move |it| {
            labels.binary_search(it).is_ok()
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
        self.bytes.add_sorted(closure.unwrap_or_default());
    }
}

fn label(id: &PinId, pin: &Pin) -> Label {
    (id.clone(), pin_label(&id.name, &pin.note).to_owned())
}
