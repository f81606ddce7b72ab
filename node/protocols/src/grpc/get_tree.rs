//! GetTree: streams the Directory messages below a root, in pages.

use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http::Request;
use http_body::Frame;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tonic::{Status, body::Body, server::Grpc};
use weir_cache::{
    blobs::Blobs,
    tree::{PageLimits, TreePage, TreeWalk},
};
use weir_listener::listen::{
    admission::{Limits, memory_budget::MemoryPermit, response::hold_permit},
    caller::Caller,
};
use weir_proto::{codec::ReservingCodec, reapi::GetTreeRequest};
use weir_reapi::{client::TreePage as Page, digest, tree::MAX_DIRECTORIES};

use super::{
    admission::with_permit,
    arguments::{caller, digest_function},
    method::ResponseFuture,
};

/// Maximum size of a page, unless it holds a single directory. Clients accept messages up to 4 MiB.
const MAX_PAGE_BYTES: usize = 3 << 20;

/// Maximum number of directories on a page. A client may request fewer.
const MAX_PAGE_DIRECTORIES: usize = 10_000;

/// Memory budget of one call: digests seen, directories read ahead, and a page or two
/// that are being sent.
const TREE_BYTES: u64 = 16 << 20;

/// Passes the memory permit of the page being encoded, if it has one, on to the encoded bytes. The
/// mutex is a blocking one, as it is held only to insert or take the permit.
type PagePermit = Arc<Mutex<Option<MemoryPermit>>>;

/// Handles a GetTree call.
pub(crate) fn serve(
    blobs: Arc<Blobs>,
    limits: Arc<Limits>,
    limit: usize,
    request: Request<Body>,
) -> ResponseFuture {
    Box::pin(async move {
        let page_permit = PagePermit::default();
        let of_pages = page_permit.clone();
        let service = tower::service_fn(move |request: tonic::Request<GetTreeRequest>| {
            let blobs = blobs.clone();
            let limits = limits.clone();
            let of_pages = of_pages.clone();
            async move {
                let caller = caller(&request, &request.get_ref().instance_name)?;
                let permit = limits
                    .responses
                    .share_of(&caller)
                    .acquire(TREE_BYTES)
                    .await?;
                let tree = walk(&blobs, caller, request.get_ref())?;
                let pages = pages(tree).await?;
                let pages = pages.map_ok(move |page| to_message(page, &of_pages));
                Ok(with_permit(pages, permit))
            }
        });
        let codec = ReservingCodec::<Page, GetTreeRequest>::default();
        let mut grpc = Grpc::new(codec).max_decoding_message_size(limit);
        let response = grpc.server_streaming(service, request).await;
        // tonic sends a message of this size immediately, in one frame.
        let hold = move |frame: Frame<Bytes>| match page_permit.lock().take() {
            Some(permit) => frame.map_data(|data| hold_permit(data, Arc::new(permit))),
            None => frame,
        };
        Ok(response.map(|body| Body::new(body.map_frame(hold))))
    })
}

fn to_message(page: TreePage, permit: &PagePermit) -> Page {
    *permit.lock() = page.permit;
    Page {
        directories: page.directories,
        next_page_token: page.next.map_or_else(String::new, |next| next.to_string()),
    }
}

fn walk(blobs: &Blobs, caller: Caller, message: &GetTreeRequest) -> Result<TreeWalk, Status> {
    let caller = caller.hashing_by(digest_function(message.digest_function)?);
    let root = digest::required(message.root_digest.as_ref(), "root_digest")?;
    let directories = match usize::try_from(message.page_size) {
        Ok(0) => MAX_PAGE_DIRECTORIES,
        Ok(size) => size.min(MAX_PAGE_DIRECTORIES),
        Err(_) => return Err(Status::invalid_argument("page_size is negative")),
    };
    let skip = match message.page_token.as_str() {
        "" => 0,
        token => token
            .parse()
            .ok()
            .filter(|skip| (1..=MAX_DIRECTORIES).contains(skip))
            .ok_or_else(|| Status::invalid_argument("page_token is not from this server"))?,
    };
    let page = PageLimits {
        directories,
        bytes: MAX_PAGE_BYTES,
    };
    Ok(blobs.tree(&caller, root, skip, page)?)
}

/// Returns the pages of a tree as a stream. Reads the first page eagerly, so that an error in it
/// fails the call itself.
async fn pages(
    mut tree: TreeWalk,
) -> Result<impl Stream<Item = Result<TreePage, Status>> + use<>, Status> {
    let first = tree.next_page().await?;
    let rest = stream::unfold(Some(tree), |tree| async {
        let mut tree = tree?;
        match tree.next_page().await {
            Ok(Some(page)) => Some((Ok(page), Some(tree))),
            Ok(None) => None,
            Err(error) => Some((Err(error.into()), None)),
        }
    });
    Ok(stream::iter(first.map(Ok)).chain(rest))
}
