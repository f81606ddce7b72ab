//! The recent requests to the server for blobs, running or finished.
//!
//! A load downloads a blob, or has the server confirm one that is on the disk. For a large blob, it
//! gets the list of chunks. One table of loads lets requests share a transfer, holds what was read
//! ahead, and proves that the server has just let this caller have the blob.

use std::{
    cell::Cell,
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared, join_all},
};
use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::{Digest, Error, blob::Verified, blocking, sized_lru::SizedLru, task::spawn};
use weir_proto::reapi::compressor::Value as Compressor;
use weir_reapi::{
    client::is_interruption,
    transfer::{batch_cost, batches},
};

use super::{Reader, read_ahead::Ticket};
use crate::budget::Budget;

/// Time for which a load proves that its blob may be served.
const MAX_AGE: Duration = Duration::from_secs(30);

/// Memory for the table of loads, and what one entry takes beside its blob.
const TABLE_BYTES: u64 = 128 << 20;
const ENTRY_BYTES: u64 = 256;

/// Maximum size of the batches that are in transit at once, before compression.
const IN_TRANSIT_BYTES: u32 = 48 << 20;

/// Size of a batch. Its blobs are usable only when all have arrived, so smaller ones wait less.
pub(super) const BATCH_BYTES: u64 = 2 << 20;

#[derive(Clone)]
pub(super) enum Outcome {
    Downloaded(Bytes),
    /// The blob is on the disk, and may be served.
    Stored,
    Chunks(Arc<[Digest]>),
    /// The server has no usable chunks of the blob, so it has to be streamed.
    Unchunked,
    Failed,
}

/// The outcomes of one call to the server.
type Outcomes = Shared<BoxFuture<'static, Arc<HashMap<Digest, Outcome>>>>;

#[derive(Clone)]
pub(super) struct Load {
    pub(super) blob: Digest,
    /// `None` stands for a stored blob that needs no confirmation.
    outcomes: Option<Outcomes>,
}

struct Entry {
    load: Load,
    started_at: Instant,
    /// Set if the blob was loaded ahead, until a client asks for it.
    ticket: Cell<Option<Ticket>>,
}

pub(super) struct Loads {
    /// The loads by instance and blob. They leave in the order in which they came, because those of
    /// one call share its memory. The blocking mutex is held for map operations only.
    table: Mutex<SizedLru<(u64, Digest), Entry>>,
    in_transit: Budget,
}

/// Whether a stored blob still needs the server's confirmation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Confirm {
    Yes,
    /// The blob is a chunk of one that is confirmed, or is not going to a client.
    No,
}

impl Default for Loads {
    fn default() -> Self {
        Self {
            table: Mutex::default(),
            in_transit: Budget::new(IN_TRANSIT_BYTES),
        }
    }
}

impl Load {
    pub(super) async fn outcome(&self) -> Outcome {
        let Some(outcomes) = self.outcomes.clone() else {
            return Outcome::Stored;
        };
        let outcome = outcomes.await.get(&self.blob).cloned();
        outcome.unwrap_or(Outcome::Failed)
    }

    /// Returns the outcomes of the load's call, once that has finished.
    fn finished(&self) -> Option<&HashMap<Digest, Outcome>> {
        Some(self.outcomes.as_ref()?.peek()?)
    }

    fn has_failed(&self) -> bool {
        self.finished()
            .is_some_and(|outcomes| !outcomes.contains_key(&self.blob))
    }

    fn is_unchunked(&self) -> bool {
        let outcome = self
            .finished()
            .and_then(|outcomes| outcomes.get(&self.blob));
        matches!(outcome, Some(Outcome::Unchunked))
    }
}

impl Entry {
    fn is_usable(&self) -> bool {
        self.started_at.elapsed() < MAX_AGE && !self.load.has_failed()
    }
}

impl Reader {
    /// Returns `true` for a blob that is read whole, in a batch.
    pub(super) fn is_small(&self, blob: &Digest) -> bool {
        batch_cost(blob) <= self.instance.features.batch_bytes
    }

    /// Returns the loads of blobs that a client asks for.
    pub(super) async fn demand(&self, blobs: &[Digest]) -> Vec<Load> {
        self.claim(blobs, blobs.iter().map(|digest| digest.size).sum());
        self.start(blobs, &self.shared.disk.stored(blobs).await, Confirm::Yes)
    }

    /// Records that a client reads these blobs, which makes room for loading others ahead.
    pub(super) fn claim(&self, blobs: &[Digest], read_bytes: u64) {
        let table = self.shared.loads.table.lock();
        let ticket = |blob: &Digest| table.peek(&(self.instance.id, *blob))?.ticket.take();
        let paid_bytes = blobs.iter().filter_map(ticket).map(Ticket::redeem).sum();
        drop(table);
        self.shared.credit.earn(read_bytes, paid_bytes);
    }

    /// Returns `true` if a blob was loaded recently, or is being loaded.
    pub(super) fn is_loaded(&self, blob: Digest) -> bool {
        let table = self.shared.loads.table.lock();
        table
            .peek(&(self.instance.id, blob))
            .is_some_and(Entry::is_usable)
    }

    /// Leaves a ticket with a blob's load.
    pub(super) fn attach(&self, blob: Digest, ticket: Ticket) {
        let table = self.shared.loads.table.lock();
        if let Some(entry) = table.peek(&(self.instance.id, blob)) {
            entry.ticket.set(Some(ticket));
        }
    }

    /// Returns a load for each blob, and starts those that do not exist yet.
    pub(super) fn start(
        &self,
        blobs: &[Digest],
        stored: &HashSet<Digest>,
        confirm: Confirm,
    ) -> Vec<Load> {
        let mut loads = HashMap::with_capacity(blobs.len());
        let mut to_confirm = Vec::new();
        let mut to_download = Vec::new();
        let mut table = self.shared.loads.table.lock();
        let mut calls = Vec::new();
        for &blob in blobs {
            let entry = table.peek(&(self.instance.id, blob));
            let is_whole = confirm == Confirm::No || self.is_small(&blob);
            // A blob without chunks is stored while it is streamed, and then needs no second stream.
            let is_outdated = |entry: &Entry| stored.contains(&blob) && entry.load.is_unchunked();
            match entry.filter(|entry| entry.is_usable() && !is_outdated(entry)) {
                Some(entry) => drop(loads.insert(blob, entry.load.clone())),
                None if !is_whole
                    && self.instance.features.has_split
                    && !stored.contains(&blob) =>
                {
                    calls.push((vec![blob], 0, self.clone().split(blob).boxed()));
                }
                None if stored.contains(&blob) && confirm == Confirm::Yes => to_confirm.push(blob),
                None if !stored.contains(&blob) && is_whole => to_download.push(blob),
                None => {}
            }
        }
        for batch in batches(&to_confirm, u64::MAX) {
            calls.push((batch.clone(), 0, self.clone().confirm(batch).boxed()));
        }
        for batch in batches(
            &to_download,
            BATCH_BYTES.min(self.instance.features.batch_bytes),
        ) {
            calls.push((batch.clone(), 1, self.clone().download(batch).boxed()));
        }
        for (batch, copies, call) in calls {
            let outcomes = Some(run(call));
            for blob in batch {
                let load = Load {
                    blob,
                    outcomes: outcomes.clone(),
                };
                self.insert(&mut table, load.clone(), copies * blob.size);
                loads.insert(blob, load);
            }
        }
        drop(table);
        let load = |blob: &Digest| {
            let outcomes = (!stored.contains(blob)).then(|| finished(HashMap::new()));
            loads.get(blob).cloned().unwrap_or(Load {
                blob: *blob,
                outcomes,
            })
        };
        blobs.iter().map(load).collect()
    }

    /// Adds a load whose call is not one of those that [`Self::start`] makes.
    pub(super) fn start_with(
        &self,
        blob: Digest,
        call: impl Future<Output = Option<Bytes>> + Send + 'static,
    ) {
        let call = call.map(move |call| Some([(blob, Outcome::Downloaded(call?))].into()));
        let outcomes = Some(run(call.boxed()));
        self.insert(
            &mut self.shared.loads.table.lock(),
            Load { blob, outcomes },
            blob.size,
        );
    }

    /// Adds blobs that the server has sent without being asked for them by name.
    pub(super) fn add(&self, blobs: Vec<Verified>) {
        let outcomes = Some(finished(self.keep(blobs.clone())));
        let mut table = self.shared.loads.table.lock();
        for blob in blobs.iter().map(Verified::digest) {
            let outcomes = outcomes.clone();
            self.insert(&mut table, Load { blob, outcomes }, blob.size);
        }
    }

    /// Returns the bytes of small blobs. If a load has failed, or the disk has not delivered, the
    /// blob is downloaded once more.
    pub(super) async fn finish(&self, loads: &[Load]) -> Vec<Option<Bytes>> {
        let mut read = HashMap::with_capacity(loads.len());
        let mut stored = Vec::new();
        for load in loads {
            match load.outcome().await {
                _ if load.blob.size == 0 => drop(read.insert(load.blob, Bytes::new())),
                Outcome::Downloaded(bytes) => drop(read.insert(load.blob, bytes)),
                Outcome::Stored => stored.push(load.blob),
                Outcome::Chunks(_) | Outcome::Unchunked | Outcome::Failed => {}
            }
        }
        let on_disk = stored.iter().zip(self.shared.disk.read(&stored).await);
        read.extend(on_disk.filter_map(|(blob, bytes)| Some((*blob, bytes?))));
        let rest = loads.iter().map(|load| load.blob);
        let rest = Vec::from_iter(rest.filter(|blob| !read.contains_key(blob)));
        let retries = batches(&rest, self.instance.features.batch_bytes).into_iter();
        let retried = join_all(retries.map(|batch| self.clone().download(batch))).await;
        for (blob, outcome) in retried.into_iter().flatten().flatten() {
            if let Outcome::Downloaded(bytes) = outcome {
                read.insert(blob, bytes);
            }
        }
        loads
            .iter()
            .map(|load| read.get(&load.blob).cloned())
            .collect()
    }

    fn insert(&self, table: &mut SizedLru<(u64, Digest), Entry>, load: Load, bytes: u64) {
        let key = (self.instance.id, load.blob);
        let entry = Entry {
            load,
            started_at: Instant::now(),
            ticket: Cell::new(None),
        };
        table.insert(key, entry, bytes + ENTRY_BYTES);
        table.shrink_to(TABLE_BYTES);
    }

    async fn confirm(self, blobs: Vec<Digest>) -> Option<HashMap<Digest, Outcome>> {
        let missing = self.instance.client.find_missing(&blobs).await.ok()?;
        let present = blobs.into_iter().filter(|blob| !missing.contains(blob));
        Some(present.map(|blob| (blob, Outcome::Stored)).collect())
    }

    async fn split(self, blob: Digest) -> Option<HashMap<Digest, Outcome>> {
        let outcome = match self.instance.client.split(blob).await {
            Ok(chunks) if chunks.iter().all(|digest| self.is_small(digest)) => {
                Outcome::Chunks(chunks.into())
            }
            Err(status) if is_interruption(status.code()) => return None,
            _ => Outcome::Unchunked,
        };
        Some([(blob, outcome)].into())
    }

    async fn download(self, blobs: Vec<Digest>) -> Option<HashMap<Digest, Outcome>> {
        let bytes = blobs.iter().map(batch_cost).sum();
        let _memory = self.shared.loads.in_transit.take(bytes).await;
        let compressor = self.instance.features.has_zstd.then_some(Compressor::Zstd);
        let entries = self
            .instance
            .client
            .read_batch(&blobs, compressor)
            .await
            .ok()?;
        let verified = blocking::compute(move || {
            let frames = entries.into_iter().map(|(blob, entry)| {
                let frames = entry.ok().and_then(|read_blob| read_blob.into_frames(blob));
                Ok((blob, frames.ok_or(Error::NotFound(blob))?))
            });
            Verified::check_all_frames(&Vec::from_iter(frames))
        });
        Some(self.keep(verified.await.ok()?.into_iter().flatten().collect()))
    }

    fn keep(&self, blobs: Vec<Verified>) -> HashMap<Digest, Outcome> {
        let outcome = |verified: &Verified| {
            (
                verified.digest(),
                Outcome::Downloaded(verified.bytes().clone()),
            )
        };
        let outcomes = blobs.iter().map(outcome).collect();
        self.shared.disk.keep(blobs);
        outcomes
    }
}

/// Runs a call in a task of its own, so that no waiter can stall or cancel it. Its result has an
/// entry for each blob that has not failed.
fn run(call: BoxFuture<'static, Option<HashMap<Digest, Outcome>>>) -> Outcomes {
    let outcomes = call
        .map(|call| Arc::new(call.unwrap_or_default()))
        .boxed()
        .shared();
    spawn(outcomes.clone().map(drop));
    outcomes
}

fn finished(outcomes: HashMap<Digest, Outcome>) -> Outcomes {
    std::future::ready(Arc::new(outcomes)).boxed().shared()
}
