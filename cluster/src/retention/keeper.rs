//! Retention on request of an operator: to have refs kept at once, and to try out rules.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use tokio::sync::watch;

use super::{
    PAGE_REFS,
    judge::Judge,
    pass::{Pass, closure},
    rules::{Kept, Rules},
    stores::{Found, Stores, further_holders},
    survey::Survey,
};
use crate::{
    Digest, Error, NodeId,
    blob::{BlobStream, Inventory},
    peer::Peers,
    placement::view::View,
    raft::Consensus,
    state::{ContentHash, Ref, RefKey},
};

/// Handle on the stores of all nodes. Cheap to clone.
#[derive(Clone)]
pub struct Keeper {
    stores: Arc<Stores>,
}

/// The answer of one node about its copy of a blob.
#[derive(Debug)]
pub struct Holding {
    pub node: NodeId,
    pub is_owner: bool,
    /// Time since the last use of the copy; none if the node lacks it.
    pub idle_seconds: Result<Option<u32>, Error>,
}

impl Keeper {
    #[must_use]
    pub fn new(
        me: NodeId,
        local: Arc<dyn Inventory>,
        peers: Arc<dyn Peers>,
        view: watch::Receiver<Arc<View>>,
    ) -> Self {
        Self {
            stores: Arc::new(Stores {
                me,
                local,
                peers,
                view,
            }),
        }
    }

    /// Has all nodes keep what a ref needs, until a retention pass after this one has ended
    /// that does not. Returns a blob that no node has, if one is lacking.
    ///
    /// Fails if that is not certain, since a node does not answer.
    pub async fn keep(&self, found: &Ref, pass: u32) -> Result<Option<Digest>, Error> {
        let closure = match self.closure(found).await {
            Err(Error::NotFound(manifest)) => return Ok(Some(manifest)),
            closure => closure?,
        };
        let marked = self.stores.keep(&closure, pass).await;
        let missed = marked.missed.into_values().next();
        match (marked.absent.first(), missed) {
            (Some(_), Some(error)) => Err(error),
            (absent, _) => Ok(absent.copied()),
        }
    }

    /// The blobs that a ref needs, without using any. [`Error::NotFound`] if no node has its
    /// manifest.
    pub async fn closure(&self, found: &Ref) -> Result<Vec<Digest>, Error> {
        let mut read = HashMap::new();
        if let Some(manifest) = found.value.manifest {
            read.insert(manifest, self.stores.read_anywhere(manifest).await?);
        }
        let closure = closure(found, &read, found.parts())?;
        Ok(closure.into_iter().map(|(digest, _)| digest).collect())
    }

    /// Goes through all refs, and counts what these rules would keep at `now`, a Unix second.
    /// Tells the number of refs now and then.
    pub async fn survey(
        &self,
        consensus: &dyn Consensus,
        rules: Rules,
        now: u64,
        progress: impl Fn(u64),
    ) -> Result<Survey, Error> {
        let state = consensus.state().borrow().clone();
        let mut pass = Pass::new(None, &state, Arc::new(rules), now);
        let (mut reached, mut count) = (None, 0);
        loop {
            let page = consensus.applied_refs(reached.as_ref(), PAGE_REFS).await?;
            let Some((last, _)) = page.last() else {
                return Ok(pass.survey);
            };
            reached = Some(last.clone());
            count += page.len() as u64;
            let found = self.find(&page).await;
            pass.take(&self.stores, consensus, page, &found, now)
                .await?;
            progress(count);
        }
    }

    /// Reads a blob from a node that has it, without using it.
    pub async fn read(&self, blob: Digest) -> Result<BlobStream, Error> {
        // A node that lags behind may still have it.
        if self
            .stores
            .view
            .borrow()
            .state()
            .blob_purges
            .contains(&blob.hash)
        {
            return Err(Error::NotFound(blob));
        }
        match blob.is_empty_blob() {
            true => Ok(Box::pin(futures::stream::empty())),
            false => self.stores.open(blob).await,
        }
    }

    /// Tells for each ref whether it needs a blob with one of these hashes, without using any.
    /// An error where its manifest cannot be read now.
    pub async fn containing(
        &self,
        refs: &[&Ref],
        hashes: &BTreeSet<ContentHash>,
    ) -> Vec<Result<bool, Error>> {
        self.stores.containing(refs, hashes).await
    }

    /// Asks for a blob without using it: the answers of its owners, and of others that hold it.
    pub async fn locate(&self, blob: Digest) -> Vec<Holding> {
        let view = self.stores.view.borrow().clone();
        let nodes = BTreeSet::from_iter(view.live_owners(blob).chain(further_holders(&view, blob)));
        let view = &view;
        let asking = nodes.into_iter().map(|node| async move {
            let idle = self.stores.idle(view, node, &[blob]).await;
            Holding {
                node,
                is_owner: view.owns(node, blob),
                idle_seconds: idle.map(|mut idle| idle.pop().flatten()),
            }
        });
        let mut holdings = futures::future::join_all(asking).await;
        holdings.retain(|it| it.is_owner || matches!(it.idle_seconds, Ok(Some(_))));
        holdings
    }

    /// Judges a page of refs, as [`Consensus::applied_refs`] gives it.
    pub async fn judge(
        &self,
        consensus: &dyn Consensus,
        rules: &Arc<Rules>,
        page: &[(RefKey, Ref)],
        now: u64,
    ) -> Result<Vec<Kept>, Error> {
        let idle = self.find(page).await.idle;
        Judge::new(Arc::clone(rules))
            .judge(consensus, page, &idle, now)
            .await
    }

    async fn find(&self, page: &[(RefKey, Ref)]) -> Found {
        let blobs = page.iter().flat_map(|(_, found)| found.value.anchors());
        self.stores.find(blobs.collect()).await
    }
}
