//! Server side of repair (summaries, lists and offers), and of the check-ins of starting nodes.
//!
//! Every response that a handoff relies on goes through the epoch fence (`epoch_fence`), so that no
//! write under an older epoch can be acknowledged after it.

use weir_core::{
    Error,
    blob::{Listing, OfferVerdict},
};
use weir_proto::cluster::{
    CheckInRequest, CheckInResponse, LackingRequest, LackingResponse, ListRequest, ListResponse,
    OfferRequest, OfferResponse, SummariesRequest, SummariesResponse,
};

use super::{
    codec::{
        self,
        check_in::{check_in_response, start_of},
        inventory::{
            idle_message, pack_each, pack_held, pack_summaries, pack_verdicts, slot_query_of,
            unpack_held, unpack_slots, version_message, version_of,
        },
    },
    server::PeerService,
};

/// Maximum number of blobs in one message of a listing, which then takes 3 MiB.
const PAGE_BLOBS: usize = 64 << 10;
/// Maximum number of slots that one request may list.
const LIST_SLOTS: usize = 1_024;

impl PeerService {
    pub(super) async fn summarise(
        &self,
        request: SummariesRequest,
    ) -> Result<SummariesResponse, Error> {
        let slots = unpack_slots(&request.slots)?;
        self.local
            .follow_cluster_uptime(request.cluster_uptime)
            .await?;
        let cluster_uptime = self.local.cluster_uptime();
        let known = request.known.as_ref().map(version_of);
        let Some(summaries) = self.store(request.epoch).summaries(known).await? else {
            return Ok(SummariesResponse {
                version: request.known,
                unchanged: true,
                cluster_uptime,
                ..SummariesResponse::default()
            });
        };
        let (filled, each) = pack_summaries(&summaries, &slots);
        Ok(SummariesResponse {
            version: Some(version_message(summaries.version)),
            unchanged: false,
            filled,
            summaries: each,
            cluster_uptime,
        })
    }

    pub(super) async fn list_slots(
        &self,
        request: ListRequest,
    ) -> Result<Vec<ListResponse>, Error> {
        // No handoff relies on a scan, so it needs no epoch fence.
        if let Some(position) = request.scan_position {
            let slots = unpack_slots(&request.scan_slots)?;
            let page = self.local.scan(&slots, position).await?;
            return Ok(vec![ListResponse {
                held: pack_held(&page.blobs),
                next_scan_position: page.next,
                ..ListResponse::default()
            }]);
        }
        if request.slots.len() > LIST_SLOTS {
            let count = request.slots.len();
            return Err(Error::Invalid(format!(
                "{count} slots requested, the limit is {LIST_SLOTS}"
            )));
        }
        let queries: Result<Vec<_>, _> = request.slots.iter().map(slot_query_of).collect();
        Ok(pages_of(&self.store(request.epoch).list(&queries?).await?))
    }

    pub(super) async fn idle_times(
        &self,
        request: LackingRequest,
    ) -> Result<LackingResponse, Error> {
        let digests = codec::digests(&request.digests)?;
        let idle = self.store(request.epoch).idle(&digests).await?;
        Ok(idle_message(&idle))
    }

    /// Returns a verdict on each offered blob, and queues the wanted ones for repair. Blobs that do
    /// not fit in the queue will be offered again.
    pub(super) async fn handle_offer(&self, request: OfferRequest) -> Result<OfferResponse, Error> {
        let blobs = unpack_held(request.held.as_ref())?;
        let verdicts = self.store(request.epoch).check_offer(&blobs).await?;
        for (blob, verdict) in blobs.into_iter().zip(&verdicts) {
            if *verdict == OfferVerdict::Wants {
                let _ = self.offered.try_send(blob.digest);
            }
        }
        Ok(OfferResponse {
            verdicts: pack_verdicts(&verdicts),
        })
    }

    pub(super) fn handle_check_in(&self, request: CheckInRequest) -> Option<CheckInResponse> {
        let (node, start) = start_of(request);
        (self.check_in)(node, &start).map(check_in_response)
    }
}

/// Splits a listing into one or more messages of bounded size.
fn pages_of(listing: &Listing) -> Vec<ListResponse> {
    let (first, rest) = listing.blobs.split_at(listing.blobs.len().min(PAGE_BLOBS));
    let first = ListResponse {
        held: pack_held(first),
        summaries: pack_each(&listing.summaries),
        next_scan_position: None,
    };
    let rest = rest.chunks(PAGE_BLOBS).map(|blobs| ListResponse {
        held: pack_held(blobs),
        ..ListResponse::default()
    });
    std::iter::once(first).chain(rest).collect()
}
