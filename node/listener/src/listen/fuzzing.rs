//! Fuzz targets for everything that precedes a request's body. See [`weir_core::testing::fuzzing`].

use std::net::SocketAddr;

use futures::FutureExt;
use http::{HeaderMap, HeaderValue};
use weir_core::testing::fuzzing::Target;

use super::{
    deadline::deadline_of,
    metadata::{self, Metadata},
    proxies::{ProxiedClient, forwarded, x_forwarded},
    proxy_protocol::{read_v1, read_v2},
    via::{VIA, Via},
};

/// The fuzz targets of this crate.
pub const TARGETS: &[Target] = &[("headers", headers)];

/// Parses the input as a PROXY protocol header, as a RequestMetadata message, and as the value of
/// an HTTP header.
fn headers(input: &[u8]) {
    drop(read_v1(&mut &*input).now_or_never());
    drop(read_v2(&mut &*input).now_or_never());
    drop(Metadata::of(input).tool());
    if let Ok(value) = HeaderValue::from_bytes(input) {
        drop(metadata::message(Some(&value)));
        let names = ["forwarded", "x-forwarded-for", "grpc-timeout", VIA];
        let mut headers = HeaderMap::new();
        for name in names {
            headers.insert(name, value.clone());
        }
        for hops in [1, 2] {
            let _ = (forwarded(&headers, hops), x_forwarded(&headers, hops));
        }
        let _ = (deadline_of(&headers), Via::of(&headers));
        check_appended(input);
    }
}

/// Checks that the entry that a proxy appends determines the address, whatever the client sent.
fn check_appended(sent: &[u8]) {
    let address = SocketAddr::from(([192, 0, 2, 1], 0));
    let check = |name, entry: &str, parse: fn(&HeaderMap, u8) -> ProxiedClient| {
        let value = HeaderValue::from_bytes(&[sent, b", ", entry.as_bytes()].concat());
        let mut headers = HeaderMap::new();
        headers.insert(name, value.expect("both parts are valid"));
        assert_eq!(parse(&headers, 1).address, Some(address));
    };
    check("forwarded", "for=\"192.0.2.1\";proto=https", forwarded);
    check("x-forwarded-for", "192.0.2.1", x_forwarded);
}

#[cfg(test)]
mod tests {
    mod slow {
        #[test]
        #[ignore = "slow"]
        fn kept_inputs_and_changes_of_them_break_nothing() {
            weir_core::testing::fuzzing::check_kept(super::super::TARGETS);
        }
    }
}
