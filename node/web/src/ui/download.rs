//! Downloads of a file, a log, or a directory as a tar.
//!
//! Their content and names come from clients and are untrusted. So each download is a sandboxed
//! attachment with a generic content type, and nothing in it can run in the origin of the pages.

use std::sync::Arc;

use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use futures::TryStreamExt;
use http::header::{
    CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE,
    X_CONTENT_TYPE_OPTIONS,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use weir_core::Digest;
use weir_listener::listen::admission::response::hold_permit;
use weir_reapi::inspect::{Artifact, BATCH_BYTES, Content, Node, Source, resolve, tar};

use super::{
    Failure, Visit,
    action::STREAMS,
    files::{self, Tree},
    widgets::{key_of, text},
};
use crate::browse::Instance;

const NAME_CHARACTERS: usize = 200;

struct Download {
    name: String,
    content: Content,
    length: Option<u64>,
    memory_bytes: u64,
}

pub(super) async fn start(visit: &Visit<'_>, instance: Instance) -> Result<Response, Failure> {
    let download = if visit.query.log.is_empty() {
        of_tree(visit, &instance).await?
    } else {
        of_log(visit, &instance).await?
    };
    let permit = Arc::new(visit.memory().reserve_or_fail(download.memory_bytes)?);
    let content = download.content;
    let content = content.map_ok(move |bytes| hold_permit(bytes, Arc::clone(&permit)));
    let mut response = attachment(&download.name, Body::from_stream(content));
    let length = download
        .length
        .map(|length| (CONTENT_LENGTH, length.into()));
    response.headers_mut().extend(length);
    Ok(response)
}

async fn of_tree(visit: &Visit<'_>, instance: &Instance) -> Result<Download, Failure> {
    let tree = Tree::of(visit, instance).await?;
    let path = &visit.query.path;
    let name = Some(key_of(path.trim_matches('/'))).filter(|name| !name.is_empty());
    let name = name.map_or_else(|| stem(visit), str::to_owned);
    match resolve(&*tree.source, tree.root, path).await? {
        Node::File { digest, .. } => of_blob(&*tree.source, digest, name).await,
        Node::Directory(root) => {
            // Reads every directory, so a malformed tree fails here and not halfway.
            let totals = instance.totals(Arc::clone(&tree.source), &[root]).await?;
            Ok(Download {
                name: format!("{name}.tar"),
                memory_bytes: tar::check(totals[0])? + tree.memory_bytes,
                content: tar::stream(tree.source, root),
                length: None,
            })
        }
        Node::Symlink(target) => Err(Failure::invalid(format!("this is a symlink to {target}"))),
    }
}

async fn of_log(visit: &Visit<'_>, instance: &Instance) -> Result<Download, Failure> {
    let query = &visit.query;
    let stem = stem(visit);
    if query.action.is_empty() {
        let log = Artifact::find(instance, &query.name).await?.log()?;
        return of_blob(instance, log, format!("{stem}.log")).await;
    }
    let outputs = instance.result(files::action(visit)?).await?.outputs;
    let mut streams = STREAMS.into_iter().zip(outputs.streams);
    let stream = streams.find_map(|((_, name), blob)| blob.filter(|_| name == query.log));
    let stream = stream.ok_or_else(|| Failure::not_found("the action has no such output"))?;
    of_blob(&outputs, stream, format!("{stem}.{}", query.log)).await
}

async fn of_blob(source: &dyn Source, blob: Digest, name: String) -> Result<Download, Failure> {
    Ok(Download {
        name,
        content: source.open(blob).await?,
        length: Some(blob.size),
        memory_bytes: blob.size.min(2 * BATCH_BYTES),
    })
}

/// Returns the base of a download's file name: `ELEMENT-KEY` or `action-HASH`, with the key or hash
/// abbreviated.
fn stem(visit: &Visit<'_>) -> String {
    let query = &visit.query;
    let (name, key) = if query.action.is_empty() {
        (
            query.name.split('/').nth(1).unwrap_or_default(),
            key_of(&query.name),
        )
    } else {
        ("action", &*query.action)
    };
    format!("{name}-{}", key.get(..8).unwrap_or(key))
}

pub(super) fn attachment(name: &str, body: Body) -> Response {
    let name: String = text(name).chars().take(NAME_CHARACTERS).collect();
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "+-._".contains(letter);
    let plain = name.replace(|letter| !is_plain(letter), "_");
    let exact = utf8_percent_encode(&name, NON_ALPHANUMERIC);
    let disposition = format!("attachment; filename=\"{plain}\"; filename*=UTF-8''{exact}");
    let headers = [
        (CONTENT_TYPE, "application/octet-stream"),
        (CONTENT_DISPOSITION, &disposition),
        (CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, body).into_response()
}
