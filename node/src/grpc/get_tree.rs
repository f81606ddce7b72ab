//! GetTree: streams the Directory messages below a root, in pages.

use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http::Request;
use prost::Message;
use tonic::{Status, body::Body, server::Grpc};
use tonic_prost::ProstCodec;
use weir_proto::reapi::GetTreeRequest;

use super::{
    admission::with_permit,
    arguments::{caller, digest_function},
    method::ResponseFuture,
};
use crate::{
    listen::{admission::Limits, caller::Caller},
    service::{
        blobs::Blobs,
        reapi_digest,
        tree::{PageLimits, TREE_DIRECTORIES, TreePage, TreeWalk},
    },
};

/// Largest page in bytes; clients take messages up to 4 MiB.
const PAGE_BYTES: usize = 3 << 20;

/// Limit of directories on a page; a client may ask for fewer.
const PAGE_DIRECTORIES: usize = 10_000;

/// Memory budget of one call: digests seen, directories read ahead, and a page or two
/// that are being sent.
const TREE_BYTES: u64 = 16 << 20;

/// A GetTreeResponse whose directories are not decoded.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Page {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    directories: Vec<Bytes>,
    #[prost(string, tag = "2")]
    next_page_token: String,
}

impl From<TreePage> for Page {
    fn from(page: TreePage) -> Self {
        Self {
            directories: page.directories,
            next_page_token: page.next.map_or_else(String::new, |next| next.to_string()),
        }
    }
}

/// Answers a GetTree call.
pub(crate) fn serve(
    blobs: Arc<Blobs>,
    limits: Arc<Limits>,
    limit: usize,
    request: Request<Body>,
) -> ResponseFuture {
    Box::pin(async move {
        let service = tower::service_fn(move |request: tonic::Request<GetTreeRequest>| {
            let (blobs, limits) = (blobs.clone(), limits.clone());
            async move {
                let caller = caller(&request, &request.get_ref().instance_name)?;
                let permit = limits.answers.share_of(&caller).acquire(TREE_BYTES).await?;
                let tree = walk(&blobs, caller, request.get_ref())?;
                Ok(with_permit(pages(tree).await?, permit))
            }
        });
        let codec = ProstCodec::<Page, GetTreeRequest>::default();
        let mut grpc = Grpc::new(codec).max_decoding_message_size(limit);
        Ok(grpc.server_streaming(service, request).await)
    })
}

fn walk(blobs: &Blobs, caller: Caller, message: &GetTreeRequest) -> Result<TreeWalk, Status> {
    let caller = caller.hashing_by(digest_function(message.digest_function)?);
    let root = reapi_digest::required(message.root_digest.as_ref(), "root_digest")?;
    let directories = match usize::try_from(message.page_size) {
        Ok(0) => PAGE_DIRECTORIES,
        Ok(size) => size.min(PAGE_DIRECTORIES),
        Err(_) => return Err(Status::invalid_argument("page_size is negative")),
    };
    let skip = match message.page_token.as_str() {
        "" => 0,
        token => token
            .parse()
            .ok()
            .filter(|skip| (1..=TREE_DIRECTORIES).contains(skip))
            .ok_or_else(|| Status::invalid_argument("page_token is not one of this server's"))?,
    };
    let page = PageLimits {
        directories,
        bytes: PAGE_BYTES,
    };
    Ok(blobs.tree(&caller, root, skip, page)?)
}

/// The pages of a tree. Reads the first one, so that its error is that of the call.
async fn pages(
    mut tree: TreeWalk,
) -> Result<impl Stream<Item = Result<Page, Status>> + use<>, Status> {
    let first = tree.next_page().await?;
    let rest = stream::unfold(Some(tree), |tree| async {
        let mut tree = tree?;
        match tree.next_page().await {
            Ok(Some(page)) => Some((Ok(page.into()), Some(tree))),
            Ok(None) => None,
            Err(error) => Some((Err(error.into()), None)),
        }
    });
    let first = first.map(|page| Ok(page.into()));
    Ok(stream::iter(first).chain(rest))
}
