//! The artifacts of an instance, read through a node's `Browse` service.

use anyhow::{Context, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use clap::Args;
use futures::{StreamExt, TryStreamExt};
use tonic::{Code, Status, Streaming};
use weir_core::{Digest, types::digest};
use weir_proto::cluster::{
    FindArtifactsRequest, FindPreviousRequest, PeekBlobsRequest, ReadBlobsResponse,
    browse_client::BrowseClient,
};
use weir_reapi::inspect::{Artifact, Content, Error, Source, Target, closest::closest};
use weir_web::browse::catalog::Selector;

use crate::cli::{
    NodeArgs,
    shared::{connection::Connection, errors::explain_status},
};

#[derive(Args)]
pub(super) struct RemoteArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// The instance that has the artifact
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    instance: String,
    /// The project, if several have an element of this name
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
}

pub(super) struct Remote {
    client: BrowseClient<Connection>,
    instance: String,
    project: String,
}

/// An artifact with its name, `PROJECT/ELEMENT/KEY`.
#[derive(Clone)]
pub(super) struct FoundArtifact {
    pub(super) name: String,
    pub(super) target: Target,
}

impl RemoteArgs {
    pub(super) async fn connect(&self) -> anyhow::Result<Remote> {
        Ok(Remote {
            client: BrowseClient::new(self.node.connect().await?),
            instance: self.instance.clone(),
            project: self.project.clone().unwrap_or_default(),
        })
    }
}

impl FoundArtifact {
    fn element(&self) -> &str {
        self.name
            .rsplit_once('/')
            .map_or("", |(element, _)| element)
    }

    pub(super) async fn read(&self, remote: &Remote) -> Result<Artifact, Error> {
        Artifact::read(remote, &self.name, self.target).await
    }
}

impl Remote {
    /// If the text is `@ID`, returns the value that this history entry replaced or removed. Its name
    /// is empty unless it is a BuildStream artifact.
    pub(super) async fn replaced(&self, text: &str) -> anyhow::Result<Option<FoundArtifact>> {
        let Some(entry) = text.strip_prefix('@').and_then(|id| id.parse().ok()) else {
            return Ok(None);
        };
        let instance = self.instance.clone();
        let request = FindPreviousRequest { instance, entry };
        let response = self.client.clone().find_previous(request).await;
        let previous = response.map_err(browse_error)?.into_inner();
        let blob = digest::unpack(&previous.digest)?.pop();
        let blob = blob.context("the node's response has no digest")?;
        Ok(Some(FoundArtifact {
            name: previous.artifact,
            target: if previous.directory {
                Target::Directory(blob)
            } else {
                Target::Message(blob)
            },
        }))
    }

    /// Returns the one artifact that a name, a key or a history entry identifies, or the newest
    /// artifact of an element.
    pub(super) async fn select(&self, text: &str) -> anyhow::Result<FoundArtifact> {
        if let Some(found) = self.replaced(text).await? {
            ensure!(
                !found.name.is_empty(),
                "{text} is not a BuildStream artifact; download it with `weir ref get`"
            );
            return Ok(found);
        }
        let mut selector = Selector::parse(text);
        if selector.project.is_empty() {
            selector.project.clone_from(&self.project);
        }
        let has_key = !selector.key.is_empty();
        let found = self.list(selector).await?;
        let Some(newest) = found.first() else {
            bail!(
                "no artifact matches {text:?} in instance {:?}",
                self.instance
            );
        };
        let is_ambiguous =
            |artifact: &&FoundArtifact| has_key || artifact.element() != newest.element();
        if let Some(other) = found[1..].iter().find(is_ambiguous) {
            let advice = if has_key {
                "give the whole name"
            } else {
                "add --project"
            };
            bail!(
                "{text:?} matches {} and {}; {advice}",
                newest.name,
                other.name
            );
        }
        Ok(newest.clone())
    }

    /// Returns the most similar artifact among those of the same element that were pushed before
    /// `of`.
    pub(super) async fn previous(&self, of: &FoundArtifact) -> anyhow::Result<FoundArtifact> {
        let mut selector = Selector::parse(&of.name);
        selector.key.clear();
        let all = self.list(selector).await?;
        let mut from_it = all
            .into_iter()
            .skip_while(|artifact| artifact.target != of.target);
        ensure!(
            from_it.next().is_some(),
            "{} is too old; name both artifacts",
            of.name
        );
        let mut earlier = Vec::from_iter(from_it.map(|artifact| (artifact.name, artifact.target)));
        ensure!(
            !earlier.is_empty(),
            "{} is the oldest artifact of its element",
            of.name
        );
        let closest = closest(self, &of.read(self).await?, &earlier).await?;
        let (name, target) = earlier.swap_remove(closest);
        Ok(FoundArtifact { name, target })
    }

    async fn list(&self, selector: Selector) -> Result<Vec<FoundArtifact>, Error> {
        let request = FindArtifactsRequest {
            instance: self.instance.clone(),
            project: selector.project,
            element: selector.element,
            key: selector.key,
        };
        let response = self.client.clone().find_artifacts(request).await;
        let artifacts = response.map_err(browse_error)?.into_inner().artifacts;
        let found = artifacts.into_iter().filter_map(|artifact| {
            let blob = digest::unpack(&artifact.digest).ok()?.pop()?;
            let target = if artifact.buildstream1 {
                Target::Directory(blob)
            } else {
                Target::Message(blob)
            };
            Some(FoundArtifact {
                name: artifact.name,
                target,
            })
        });
        Ok(found.collect())
    }

    async fn peek(&self, blobs: &[Digest]) -> Result<Streaming<ReadBlobsResponse>, Error> {
        let request = PeekBlobsRequest {
            instance: self.instance.clone(),
            digests: digest::pack(blobs).into(),
        };
        let response = self.client.clone().peek_blobs(request).await;
        Ok(response.map_err(browse_error)?.into_inner())
    }
}

#[async_trait]
impl Source for Remote {
    async fn find(&self, name: &str) -> Result<Option<Target>, Error> {
        let selector = Selector::parse(name);
        // Without a key, the name would match every artifact of an element.
        if selector.key.is_empty() {
            return Ok(None);
        }
        Ok(self
            .list(selector)
            .await?
            .first()
            .map(|artifact| artifact.target))
    }

    async fn read(&self, blobs: &[Digest]) -> Result<Vec<Bytes>, Error> {
        let mut pieces = self.peek(blobs).await?;
        let mut contents = Vec::new();
        let mut content = Vec::new();
        while let Some(piece) = pieces.message().await.map_err(browse_error)? {
            content.extend_from_slice(&piece.data);
            if piece.ends {
                contents.push(Bytes::from(std::mem::take(&mut content)));
            }
        }
        if contents.len() == blobs.len() {
            Ok(contents)
        } else {
            Err(Error::Unavailable(
                "the node's response is incomplete".into(),
            ))
        }
    }

    async fn open(&self, blob: Digest) -> Result<Content, Error> {
        let pieces = self.peek(&[blob]).await?;
        Ok(pieces
            .map_ok(|piece| piece.data)
            .map_err(browse_error)
            .boxed())
    }
}

fn browse_error(status: Status) -> Error {
    match status.code() {
        Code::NotFound => Error::NotFound(status.message().to_owned()),
        Code::Unimplemented => Error::Unavailable(
            "this port does not serve artifacts, because the node has api.browsing = false".into(),
        ),
        _ => Error::Unavailable(explain_status(&status)),
    }
}
