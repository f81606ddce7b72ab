//! Protects: a download of a value can be resumed, and never mixes two versions of it.

use http::Request;

use crate::support::{Server, sample};

const PATH: &str = "/kv/sstate/ab/object.tar.zst";
const PIECE: usize = 4 << 20;

#[tokio::test]
async fn a_range_of_a_value_has_its_bytes() {
    let server = Server::start().await;
    // Inside the record, in one piece, and in three.
    for size in [1_000, 100_000, 2 * PIECE + 1_000] {
        let bytes = sample(1, size);
        let stored = server.http(Request::put(PATH), bytes.clone()).await;
        assert_eq!(stored.status(), 200);
        let mut ranges = vec![
            ("0-0".to_owned(), 0..1),
            ("10-19".to_owned(), 10..20),
            ("990-".to_owned(), 990..size),
            ("-7".to_owned(), size - 7..size),
            (format!("{}-{}", size - 1, size + 99), size - 1..size),
        ];
        if size > PIECE {
            let around = [PIECE - 1..PIECE + 1, PIECE..2 * PIECE, 5..2 * PIECE + 5];
            ranges
                .extend(around.map(|range| (format!("{}-{}", range.start, range.end - 1), range)));
        }
        for (range, expected) in ranges {
            let request = Request::get(PATH).header("range", format!("bytes={range}"));
            let part = server.http(request, "").await;
            assert_eq!(part.status(), 206, "{range} of {size}");
            let named = format!("bytes {}-{}/{size}", expected.start, expected.end - 1);
            assert_eq!(part.headers()["content-range"], named);
            assert!(*part.body() == bytes[expected], "{range} of {size}");
        }
        let beyond = Request::get(PATH).header("range", format!("bytes={size}-"));
        let rejected = server.http(beyond, "").await;
        assert_eq!(rejected.status(), 416);
        assert_eq!(
            rejected.headers()["content-range"],
            format!("bytes */{size}")
        );
        for ignored in ["bytes=0-1,5-6", "lines=1-2", "bytes=x"] {
            let request = Request::get(PATH).header("range", ignored);
            let whole = server.http(request, "").await;
            assert!(whole.status() == 200 && *whole.body() == bytes, "{ignored}");
        }
    }
}

#[tokio::test]
async fn a_range_of_an_empty_value_has_no_bytes() {
    let server = Server::start().await;
    assert_eq!(server.http(Request::put(PATH), "").await.status(), 200);
    for range in ["bytes=0-", "bytes=0-0", "bytes=-1"] {
        let request = Request::get(PATH).header("range", range);
        let response = server.http(request, "").await;
        let is_empty = response.status() == 200 && response.body().is_empty();
        assert!(is_empty || response.status() == 416, "{response:?}");
    }
}

#[tokio::test]
async fn a_download_starts_again_if_the_value_was_replaced() {
    let server = Server::start().await;
    let first = sample(1, 100_000);
    let second = sample(2, 100_000);
    server.http(Request::put(PATH), first.clone()).await;
    let head = server.http(Request::head(PATH), "").await;
    assert_eq!(head.headers()["accept-ranges"], "bytes");
    let resume = async || {
        let request = Request::get(PATH).header("range", "bytes=500-");
        let request = request.header("if-range", &head.headers()["etag"]);
        server.http(request, "").await
    };
    assert!(*resume().await.body() == first[500..]);
    server.http(Request::put(PATH), second.clone()).await;
    let whole = resume().await;
    assert!(whole.status() == 200 && *whole.body() == second);
}
