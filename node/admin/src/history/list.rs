//! Returns a page of the history, limited to what the caller may see.

use std::time::Duration;

use prost::Message;
use tokio::time::timeout;
use tonic::Status;
use weir_auth::access::Permission;
use weir_core::types::glob::Glob;
use weir_listener::listen::caller::Connection;
use weir_metadata::{
    Ref, RefKey,
    history::{
        Description, Entry, Event, Lane,
        reader::{Cursor, HistoryReader},
        visible_reason,
    },
    identity::{IdentityPattern, details, displayed},
    refs::{artifact_name::any_uri, is_within, rows::named_pin},
};
use weir_proto::cluster::{
    HistoryEntry, ListHistoryRequest, ListHistoryResponse,
    history_entry::{AdminChange, Change, Dropped, PinChange, RefChange, Value},
};

use super::{HistoryService, ref_name};
use crate::{privacy::hide_pin_details, to_status};

/// Limits of one page: it ends once it has reached this size, or this many entries were examined.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_ENTRIES: usize = 4_000;

/// Time to wait for a quorum, after which the node responds with its local entries.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

struct Filter {
    uri: Option<Glob>,
    by: Option<IdentityPattern>,
    since: u64,
    instance: Option<String>,
    viewer: Connection,
    is_admin: bool,
}

impl HistoryService {
    pub(super) async fn list(
        &self,
        request: ListHistoryRequest,
        viewer: Connection,
    ) -> Result<ListHistoryResponse, Status> {
        let is_first = request.cursor.is_empty();
        let cursor = if is_first {
            Ok(Cursor::default())
        } else {
            Cursor::try_from(request.cursor)
        };
        let cursor = cursor.map_err(|_| Status::invalid_argument("the cursor is malformed"))?;
        let filter = Filter {
            uri: (!request.uri.is_empty()).then(|| Glob::new(request.uri)),
            by: (!request.by.is_empty()).then(|| IdentityPattern::new(&request.by)),
            since: request.since,
            instance: request.instance,
            is_admin: viewer.check_operator(Permission::Admin).is_ok(),
            viewer,
        };
        let consensus = &*self.cluster.consensus;
        consensus.opened().await.map_err(to_status)?;
        let barrier = timeout(QUORUM_TIMEOUT, consensus.barrier()).await;

        let _permit = self.list_permits.acquire().await;
        let mut reader = HistoryReader::new(consensus, cursor).map_err(to_status)?;
        let mut page = ListHistoryResponse {
            missed: !is_first && reader.has_gap(),
            complete_since: reader.index().complete_since(&Lane::ALL),
            unconfirmed: !matches!(barrier, Ok(Ok(()))),
            ..ListHistoryResponse::default()
        };
        let mut bytes = 0;
        let mut examined = 0;
        while !page.more
            && let Some((_, entry)) = reader.next().await.map_err(to_status)?
        {
            if let Some(selected) = filter.select(*entry) {
                bytes += selected.encoded_len();
                page.entries.push(selected);
            }
            examined += 1;
            page.more = bytes >= PAGE_BYTES || examined >= PAGE_ENTRIES;
        }
        page.cursor = reader.cursor().into();
        Ok(page)
    }
}

impl Filter {
    fn select(&self, entry: Entry) -> Option<HistoryEntry> {
        if entry.at < self.since || self.by.as_ref().is_some_and(|by| !by.matches(entry.by())) {
            return None;
        }
        let keys = entry.keys().into_iter().filter(|key| self.matches_key(key));
        let refs = Vec::from_iter(keys.map(ref_name));
        let is_selected = match entry.event {
            Event::Admin(_) => self.is_admin && self.uri.is_none() && self.instance.is_none(),
            _ => !refs.is_empty(),
        };
        is_selected.then(|| HistoryEntry {
            id: entry.id,
            at: entry.at,
            by: displayed(entry.by()).into(),
            by_details: details(entry.by()),
            address: self.for_admins(entry.author.address),
            refs,
            change: Some(self.change(entry.event)),
        })
    }

    fn matches_key(&self, key: &RefKey) -> bool {
        let instance = self.instance.as_deref();
        instance.is_none_or(|prefix| is_within(&key.instance, prefix))
            && self
                .uri
                .as_ref()
                .is_none_or(|glob| any_uri(key, |uri| glob.fits(uri)))
            && self.viewer.may_list(key)
    }

    fn change(&self, event: Event) -> Change {
        match event {
            Event::Ref { old, new, why, .. } => Change::Ref(RefChange {
                old: old.as_deref().map(value),
                new: new.as_deref().map(value),
                reason: visible_reason(&why, self.is_admin).into(),
            }),
            Event::Dropped {
                kept,
                pushed,
                reason,
                ..
            } => Change::Dropped(Dropped {
                kept: kept.map(|digest| digest.to_string()).unwrap_or_default(),
                pushed: pushed.to_string(),
                reason: reason.name().into(),
                explanation: reason.to_string(),
            }),
            Event::Pins { id, old, new, .. } => {
                let [old, new] = [old, new].map(|pin| {
                    let mut pin = named_pin(&id, &pin?);
                    if !self.viewer.is_operator() {
                        hide_pin_details(&mut pin);
                    }
                    Some(pin)
                });
                Change::Pin(PinChange { old, new })
            }
            Event::Admin(Description { subject, old, new }) => {
                Change::Admin(AdminChange { subject, old, new })
            }
        }
    }

    fn for_admins(&self, text: String) -> String {
        if self.is_admin { text } else { String::new() }
    }
}

fn value(found: &Ref) -> Value {
    let (by, pushed_at) = found.origin();
    Value {
        digest: found.value.digest.to_string(),
        pushed_by: displayed(by).into(),
        pushed_at,
        failed: found.is_failure(),
    }
}
