//! Client side of the protocol between nodes: [`Peers`] over gRPC.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt;
use weir_core::{
    Digest, Epoch, Error, Keyspace, NodeId, SlotSet,
    blob::{
        BlobStore, BlobStream, Frame, FrameStream, Held, Lease, Listing, OfferVerdict, ScanPage,
        SlotQuery, Summaries, Verified, Version,
    },
    types::{digest::pack, key::ActionKey},
};
use weir_metadata::{
    ResultFilter,
    action_records::{self, ResultEvent, ResultPage},
};
use weir_proto::cluster::{
    GetBatchRequest, GetRequest, LackingRequest, ListRequest, OfferRequest, ReportRequest,
    ResultEventsRequest, ScrubRequest, SummariesRequest,
};

use super::{
    Peers, Report,
    call::{Traffic, cut_short, miscounted, next_of},
    codec::inventory::{
        idle_of, pack_held, pack_slots, slot_queries_message, unpack_each, unpack_held,
        unpack_summaries, unpack_verdicts, version_message, version_of,
    },
    deadline::{REPAIR_DEADLINE, STEP_DEADLINE, with_deadline},
    remote_store::RemoteStore,
};

pub use super::{
    call::GrpcPeers,
    dial::{Dial, plain},
};

#[async_trait]
impl Peers for GrpcPeers {
    fn store(&self, node: NodeId, epoch: Epoch) -> Arc<dyn BlobStore> {
        let peers = self.clone();
        Arc::new(RemoteStore { peers, node, epoch })
    }

    async fn put_compressed(
        &self,
        node: NodeId,
        epoch: Epoch,
        blobs: Vec<(Verified, Vec<Frame>)>,
    ) -> Vec<Result<(), Error>> {
        let peers = self.clone();
        RemoteStore { peers, node, epoch }
            .put_coalesced(blobs, Lease::WHOLE)
            .await
    }

    async fn idle(
        &self,
        to: NodeId,
        epoch: Epoch,
        digests: &[Digest],
    ) -> Result<Vec<Option<u32>>, Error> {
        let message = LackingRequest {
            digests: pack(digests).into(),
            epoch: epoch.0,
        };
        let response = self
            .lookup_call(to, message, |mut client, request| async move {
                client.lacking(request).await
            })
            .await?;
        Ok(idle_of(&response, digests.len()))
    }

    async fn newest_result(
        &self,
        to: NodeId,
        epoch: Epoch,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error> {
        self.newest_record((to, epoch, space), (action, None)).await
    }

    async fn propose_result(
        &self,
        to: NodeId,
        epoch: Epoch,
        action: ActionKey,
        record: Verified,
    ) -> Result<Option<Verified>, Error> {
        let target = (to, epoch, record.digest().space);
        self.newest_record(target, (action, Some(record))).await
    }

    async fn find_results(
        &self,
        to: NodeId,
        filter: &ResultFilter,
        after: Option<ActionKey>,
    ) -> Result<ResultPage, Error> {
        let message = action_records::codec::encode_request(filter, after);
        let call = self.lookup_call(to, message, |mut client, request| async move {
            client.find_results(request).await
        });
        action_records::codec::page_of(call.await?)
    }

    async fn result_events(
        &self,
        to: NodeId,
        action: ActionKey,
    ) -> Result<Vec<ResultEvent>, Error> {
        let message = ResultEventsRequest {
            action: action.0.to_vec().into(),
        };
        let call = self.lookup_call(to, message, |mut client, request| async move {
            client.result_events(request).await
        });
        Ok(action_records::codec::events_of(call.await?))
    }

    async fn report(&self, to: NodeId) -> Result<Report, Error> {
        let response = self
            .lookup_call(to, ReportRequest {}, |mut client, request| async move {
                client.report(request).await
            })
            .await?;
        Ok(response)
    }

    async fn probe(&self, to: NodeId) -> Result<(), Error> {
        self.without_connections().report(to).await.map(drop)
    }

    async fn summaries(
        &self,
        to: NodeId,
        epoch: Epoch,
        slots: &SlotSet,
        known: Option<Version>,
    ) -> Result<Option<Summaries>, Error> {
        let response = self.summaries_and_uptime(to, epoch, slots, known, 0);
        Ok(response.await?.0)
    }

    async fn summaries_and_uptime(
        &self,
        to: NodeId,
        epoch: Epoch,
        slots: &SlotSet,
        known: Option<Version>,
        cluster_uptime: u32,
    ) -> Result<(Option<Summaries>, u32), Error> {
        let message = SummariesRequest {
            cluster_uptime,
            epoch: epoch.0,
            known: known.map(version_message),
            slots: pack_slots(slots),
        };
        let response = self
            .lookup_call(to, message, |mut client, request| async move {
                client.summaries(request).await
            })
            .await?;
        if response.unchanged {
            return Ok((None, response.cluster_uptime));
        }
        let version = response
            .version
            .as_ref()
            .map(version_of)
            .unwrap_or_default();
        let summaries = unpack_summaries(version, &response.filled, &response.summaries)?;
        Ok((Some(summaries), response.cluster_uptime))
    }

    async fn list(&self, to: NodeId, epoch: Epoch, slots: &[SlotQuery]) -> Result<Listing, Error> {
        let message = ListRequest {
            epoch: epoch.0,
            slots: slot_queries_message(slots),
            ..ListRequest::default()
        };
        let listed = async {
            let opened = self.call(
                to,
                Traffic::Bulk,
                message,
                |mut client, request| async move { client.list(request).await },
            );
            let mut pages = opened.await?;
            let mut listing = Listing::default();
            while let Some(page) = next_of(to, &mut pages).await? {
                listing.blobs.append(&mut unpack_held(page.held.as_ref())?);
                listing.summaries.append(&mut unpack_each(&page.summaries)?);
            }
            Ok(listing)
        };
        let listing = with_deadline(REPAIR_DEADLINE, to, listed).await?;
        if listing.summaries.len() != slots.len() {
            return Err(miscounted(to, listing.summaries.len(), slots.len()));
        }
        Ok(listing)
    }

    async fn scan(&self, to: NodeId, slots: &SlotSet, position: u64) -> Result<ScanPage, Error> {
        let message = ListRequest {
            scan_position: Some(position),
            scan_slots: pack_slots(slots),
            ..ListRequest::default()
        };
        let opened = self.call(
            to,
            Traffic::Bulk,
            message,
            |mut client, request| async move { client.list(request).await },
        );
        let first = async { next_of(to, &mut opened.await?).await };
        let page = with_deadline(REPAIR_DEADLINE, to, first).await?;
        let page = page.ok_or_else(|| cut_short(to))?;
        Ok(ScanPage {
            blobs: unpack_held(page.held.as_ref())?,
            next: page.next_scan_position.filter(|next| *next > position),
        })
    }

    async fn offer(
        &self,
        to: NodeId,
        epoch: Epoch,
        blobs: &[Held],
    ) -> Result<Vec<OfferVerdict>, Error> {
        let message = OfferRequest {
            epoch: epoch.0,
            held: pack_held(blobs),
        };
        let response = self
            .lookup_call(to, message, |mut client, request| async move {
                client.offer(request).await
            })
            .await?;
        let verdicts = unpack_verdicts(&response.verdicts)?;
        if verdicts.len() != blobs.len() {
            return Err(miscounted(to, verdicts.len(), blobs.len()));
        }
        Ok(verdicts)
    }

    async fn read(&self, to: NodeId, digest: Digest) -> Result<BlobStream, Error> {
        let frames = self.read_frames(to, digest).await?;
        Ok(Frame::decompress_stream(digest, frames))
    }

    async fn read_frames(&self, to: NodeId, digest: Digest) -> Result<FrameStream, Error> {
        self.stream(to, REPAIR_DEADLINE, Traffic::Bulk, frames_request(digest))
            .await
    }

    async fn verify(&self, to: NodeId, digest: Digest) -> Result<(), Error> {
        let message = GetRequest {
            verify: true,
            ..frames_request(digest)
        };
        let mut frames = self
            .stream(to, STEP_DEADLINE, Traffic::Bulk, message)
            .await?;
        match frames.try_next().await? {
            None => Ok(()),
            Some(_) => Err(Error::Internal(format!(
                "node {to} sent a blob that it was to verify"
            ))),
        }
    }

    async fn verify_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<(), Error>>, Error> {
        let message = GetBatchRequest {
            verify: pack(digests).into(),
            ..GetBatchRequest::default()
        };
        let verified = self.items(to, STEP_DEADLINE, Traffic::Bulk, digests, message, drop);
        match verified.await? {
            all if all.len() == digests.len() => Ok(all),
            some => Err(miscounted(to, some.len(), digests.len())),
        }
    }

    async fn read_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<Bytes, Error>>, Error> {
        Frame::join_batch(digests, self.read_frames_batch(to, digests).await?).await
    }

    async fn read_frames_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<Vec<Frame>, Error>>, Error> {
        let request = GetBatchRequest {
            repair: true,
            ..GetBatchRequest::default()
        };
        self.frames_batch(to, REPAIR_DEADLINE, digests, request)
            .await
    }

    async fn scrub(&self, to: NodeId) -> Result<(), Error> {
        self.lookup_call(to, ScrubRequest {}, |mut client, request| async move {
            client.scrub(request).await
        })
        .await
        .map(drop)
    }
}

/// Builds a request for the stored frames of a whole blob, which does not count as a use of it.
fn frames_request(digest: Digest) -> GetRequest {
    GetRequest {
        digest: pack(&[digest]).into(),
        length: digest.size,
        repair: true,
        frames: true,
        ..GetRequest::default()
    }
}
