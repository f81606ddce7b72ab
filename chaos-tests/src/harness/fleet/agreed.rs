//! Reads the Raft-replicated state from one node, and changes each part of that state.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, anyhow};
use futures::TryStreamExt;
use serde_json::json;
use tonic::transport::Channel;
use weir_admin::guard::Consent;
use weir_proto::{
    asset::push_client::PushClient,
    cluster::{
        AddPinRequest, GetAccessRequest, GetRetentionRequest, RefFilter, RefRow, Rules,
        SettleRequest, admin_client::AdminClient, pins_client::PinsClient,
    },
};

use super::Fleet;
use crate::{
    harness::wait::eventually,
    workloads::{load::content::Digest, requests},
};

/// Timeout of a few calls to one node.
const CALLS_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a change is retried, to outlast an election.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

impl Fleet {
    /// Returns a node's applied state, one item per entry: refs with their revisions and pins,
    /// settings, access rules and retention rules. The node first catches up with the leader.
    pub fn applied_state(&self, number: usize) -> Result<BTreeSet<String>> {
        let mut state = self.with_admin(number, CALLS_TIMEOUT, async |mut admin| {
            let rows = admin.list_refs(RefFilter::default()).await?.into_inner();
            let rows = rows.map_ok(|row| format!("ref {}: {row:?}", row.uri));
            let mut state: BTreeSet<String> = rows.try_collect().await?;
            let access = admin.get_access(GetAccessRequest {}).await?;
            state.insert(format!("access: {:?}", access.get_ref()));
            let retention = admin.get_retention(GetRetentionRequest {}).await?;
            state.insert(format!("retention: {:?}", retention.get_ref()));
            Ok(state)
        })?;
        let status = self.status(number)?;
        let settings = status["settings"].as_array().context("no settings")?;
        state.extend(settings.iter().map(|one| format!("setting: {one}")));
        Ok(state)
    }

    /// Returns all refs, after the node has caught up with the leader.
    pub fn refs(&self, number: usize) -> Result<Vec<RefRow>> {
        self.with_admin(number, CALLS_TIMEOUT, async |mut admin| {
            let rows = admin.list_refs(RefFilter::default()).await?.into_inner();
            Ok(rows.try_collect().await?)
        })
    }

    /// Pushes and pins a new ref, changes a setting and replaces the access rules, all through one
    /// node and without affecting clients. Returns the ref's URI. The ref points to the empty blob,
    /// so it needs no free space on any volume.
    pub fn change_state(&self, number: usize) -> Result<String> {
        let serial = self.changes.replace(self.changes.get() + 1);
        let uri = format!("urn:chaos:change:{serial}");
        let detail = json!({"node": self.node(number).name, "uri": uri});
        self.events.enter("state changes", detail);
        let client = self.endpoint(number)?;
        let push = requests::push(&[&uri], Digest::of(b""));
        let pin = AddPinRequest {
            filter: Some(RefFilter {
                uri: uri.clone(),
                ..RefFilter::default()
            }),
            ..AddPinRequest::default()
        };
        let settings = vec![format!("scrub.every={}d", 100 + serial)];
        let text = format!("# {uri}\n[[rule]]\nwho = \"anyone\"\nmay = \"admin\"\n");
        eventually("a change of the state", CHANGE_TIMEOUT, || {
            self.with_admin(number, CALLS_TIMEOUT, async |mut admin| {
                let mut client = PushClient::new(client.connect().await?);
                client.push_blob(push.clone()).await?;
                let mut pins = PinsClient::connect(self.node(number).own_admin.clone()).await?;
                let pinned = pins.add_pin(pin.clone()).await?.into_inner();
                pinned.try_collect::<Vec<_>>().await?;
                let settings = settings.clone();
                let text = text.clone();
                admin
                    .settle(SettleRequest {
                        settings,
                        serve_alone: false,
                    })
                    .await?;
                let access = admin.get_access(GetAccessRequest {}).await?;
                let revision = access.get_ref().revision;
                admin
                    .set_access(Consent::Confirmed.request(Rules { text, revision }))
                    .await?;
                Ok(())
            })
        })?;
        Ok(uri)
    }

    /// Makes calls to the admin port of a node, from its own namespace.
    pub(crate) fn with_admin<T>(
        &self,
        number: usize,
        timeout: Duration,
        calls: impl AsyncFnOnce(AdminClient<Channel>) -> Result<T>,
    ) -> Result<T> {
        let node = self.node(number);
        let calls = async { calls(AdminClient::connect(node.own_admin.clone()).await?).await };
        let done = self.call(number, timeout, calls)?;
        done.ok_or_else(|| anyhow!("{} does not respond", node.name))?
    }
}
