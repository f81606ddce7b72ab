//! The subset of WebDAV responses (RFC 4918) needed by clients that only store files, such as
//! sccache and other users of OpenDAL.

use std::time::SystemTime;

use axum::body::Body;
use http::{Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::whole;

/// Characters that must be encoded in XML text. Paths are already percent-encoded.
const XML: &AsciiSet = &CONTROLS.add(b'&').add(b'<').add(b'>').add(b'"').add(b'\'');

/// Kind of the resource at a path.
pub(super) enum Resource {
    Directory,
    File { size: u64, written_at: SystemTime },
}

/// Builds the response to PROPFIND. It lists the same properties of one resource, whichever were
/// requested.
pub(super) fn describe(path: &str, resource: &Resource) -> Response<Body> {
    let path = utf8_percent_encode(path, XML);
    let (kind, length, written_at) = match resource {
        // Directories are implicit, so they have no real modification time.
        Resource::Directory => ("<D:collection/>", String::new(), SystemTime::UNIX_EPOCH),
        Resource::File { size, written_at } => {
            let length = format!("<D:getcontentlength>{size}</D:getcontentlength>");
            ("", length, *written_at)
        }
    };
    let written_at = httpdate::fmt_http_date(written_at);
    let text = format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n\
         <D:multistatus xmlns:D=\"DAV:\"><D:response><D:href>{path}</D:href><D:propstat><D:prop>\
         <D:resourcetype>{kind}</D:resourcetype>{length}\
         <D:getlastmodified>{written_at}</D:getlastmodified>\
         </D:prop><D:status>HTTP/1.1 200 OK</D:status></D:propstat></D:response></D:multistatus>\n"
    );
    whole(
        StatusCode::MULTI_STATUS,
        "application/xml; charset=utf-8",
        text,
    )
}
