//! Protects: an upstream's files are verified, its slow downloads are awaited, and requests that
//! depend on headers are not sent to it.

use weir_metadata::upstreams::Upstream;

use super::*;
use crate::upstream_client::{Scripted, data, set_upstream};

#[tokio::test]
async fn a_file_of_an_upstream_is_served_only_if_it_matches_the_checksum() {
    let upstream = Scripted::start(|method, _| {
        let blob_digest = Some(wire(Digest::of(b"back soon")));
        let hit = FetchBlobResponse {
            blob_digest,
            ..Default::default()
        };
        Some(match method {
            "FetchBlob" => (vec![hit.encode_to_vec()], Code::Ok),
            "Read" => (vec![data(b"back soon")], Code::Ok),
            _ => (vec![], Code::Unimplemented),
        })
    });
    let server = upstream
        .await
        .mirror(|upstream| upstream.timeout_ms = 15_000)
        .await;
    let urls = ["https://a.invalid/f", "https://b.invalid/f"];
    for checksum in [sha256(b"file"), sha512(b"file"), "md5-AAAA".into()] {
        let wrong = fetch_as(&server, "", request(&urls, &[(SRI, &checksum)])).await;
        assert_eq!(code(wrong), Code::NotFound, "{checksum}");
    }
    let checksum = sha512(b"back soon");
    assert_serves(
        &fetch(&server, request(&urls, &[(SRI, &checksum)])).await,
        b"back soon",
    );
    let right = key(urls[0], &[(SRI, &checksum)]);
    until("the right file is kept", || ready(has_ref(&server, &right))).await;
    assert!(!has_ref(&server, &key(urls[0], &[(SRI, &sha512(b"file"))])));
}

#[tokio::test]
async fn an_upstream_may_download_for_longer_than_a_lookup_but_gets_no_request_with_headers() {
    const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
    let origin = Origin::start().await;
    let main = server(&[&origin]).await;
    let site = server(&[]).await;
    let upstream = Upstream {
        timeout_ms: LOOKUP_TIMEOUT.as_millis() as u32,
        ..Upstream::new(main.endpoint.uri().to_string())
    };
    set_upstream(&site, upstream).await;
    let url = origin.file("/f", b"file");
    let accept = ("http_header:Accept", "a/b");
    assert_eq!(
        code(fetch_as(&site, "", request(&[&url], &[accept])).await),
        Code::NotFound
    );
    assert_eq!(origin.requests(), [""; 0]);

    let gate = origin.gate.write().await;
    let verified = request(&[&url], &[accept, (SRI, &sha256(b"file"))]);
    let (fetched, ()) = tokio::join!(fetch(&site, verified), async {
        tokio::time::sleep(LOOKUP_TIMEOUT * 3 / 2).await;
        drop(gate);
    });
    assert_serves(&fetched, b"file");
}
