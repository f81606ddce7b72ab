//! Protects: a trusted proxy's report about its client is accepted only through its configured
//! mechanism, and the proxy never counts as local.

use std::{convert::Infallible, net::SocketAddr, time::Duration};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use ppp::v2::{Builder, Command, Protocol, Type, Version};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};
use tonic::body::Body;
use weir_auth::access::{Access, AccessSource, Permission};

use super::{Listener, PortSettings, caller::Connection, proxies::is_local};

const LIMIT: Duration = Duration::from_secs(30);
const V1: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.1 4711 443\r\n";

/// Responds with the client's address, its scheme, and what it may do.
async fn describe(request: Request<Body>) -> Result<Response<Full<Bytes>>, Infallible> {
    let connection = request.extensions().get::<Connection>().unwrap();
    let mut text = connection.address.unwrap().ip().to_string();
    let may_push = connection.caller("").unwrap().permit(Permission::Push);
    for (holds, word) in [
        (connection.is_https(), " https"),
        (may_push.is_ok(), " push"),
        (
            connection.check_operator(Permission::Admin).is_ok(),
            " admin",
        ),
    ] {
        text += if holds { word } else { "" };
    }
    Ok(Response::new(Full::new(text.into())))
}

async fn serve(port: fn(SocketAddr) -> PortSettings, proxy: &str) -> SocketAddr {
    let proxies: Vec<_> = proxy.lines().map(|line| line.parse().unwrap()).collect();
    let settings = port(([127, 0, 0, 1], 0).into()).with_trusted_proxies(&proxies);
    let listener = Listener::bind(settings.with_connections(6)).await.unwrap();
    let address = listener.address().unwrap();
    let rules = Access::parse("rule = [{ who = 'anyone', may = 'push' }]").unwrap();
    listener.serve(tower::service_fn(describe), AccessSource::fixed(rules));
    address
}

/// Sends a request and returns the response body, or `None` if the connection is closed without
/// one.
async fn send_request(stream: &mut TcpStream, headers: &str) -> Option<String> {
    let request = format!("GET / HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = Vec::with_capacity(1 << 10);
    let reading = timeout(LIMIT, stream.read_buf(&mut response));
    reading.await.unwrap().ok()?;
    let response = String::from_utf8(response).unwrap();
    Some(response.split_once("\r\n\r\n")?.1.to_owned())
}

async fn connect(address: SocketAddr, first: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(first).await.unwrap();
    stream
}

fn v2(command: Command, ssl_flags: u8) -> Vec<u8> {
    let [source, destination] = ["[2001:db8::7]:4711", "[2001:db8::1]:443"];
    let addresses: (SocketAddr, SocketAddr) =
        (source.parse().unwrap(), destination.parse().unwrap());
    let builder = Builder::with_addresses(Version::Two | command, Protocol::Stream, addresses);
    let builder = builder.write_tlv(Type::SSL, &[ssl_flags, 0, 0, 0, 0]);
    builder.unwrap().build().unwrap()
}

#[tokio::test]
async fn only_the_last_entry_of_the_listed_header_counts() {
    const BOTH: &str = "x-forwarded-for: 192.0.2.7\r\nx-forwarded-proto: https\r\n\
                        forwarded: for=192.0.2.8;proto=http\r\n";
    let x_forwarded = "127.0.0.1 x-forwarded-for";
    let forwarded = "127.0.0.0/8 forwarded";
    for (proxy, headers, expected) in [
        ("", BOTH, "127.0.0.1 https push"),
        ("10.0.0.1 x-forwarded-for", BOTH, "127.0.0.1 push"),
        (x_forwarded, BOTH, "192.0.2.7 https push"),
        (forwarded, BOTH, "192.0.2.8"),
        (x_forwarded, "", "127.0.0.1"),
        (
            x_forwarded,
            "x-forwarded-for: 192.0.2.6, junk\r\n",
            "127.0.0.1",
        ),
        (
            x_forwarded,
            "x-forwarded-for: 192.0.2.5\r\nx-forwarded-for: \"é, 192.0.2.6,192.0.2.7:80\r\n\
             x-forwarded-proto: https, http\r\n",
            "192.0.2.7",
        ),
        (
            forwarded,
            "forwarded: for=\"192.0.2.6, For=\"[2001:db8::7]:80\";host=\"a,b;for=c\";Proto=HTTPS\r\n",
            "2001:db8::7 https push",
        ),
        (
            forwarded,
            "forwarded: for=192.0.2.6;proto=https, for=_hidden\r\n",
            "127.0.0.1",
        ),
    ] {
        let mut stream = connect(serve(PortSettings::client, proxy).await, b"").await;
        let found = send_request(&mut stream, headers).await.unwrap();
        assert_eq!(found, expected, "{proxy}: {headers}");
    }
}

#[tokio::test]
async fn a_proxy_header_is_required_of_listed_proxies_and_rejected_from_others() {
    let listed = "127.0.0.1 proxy-protocol";
    let too_long = [&v2(Command::Proxy, 0)[..14], &[0xff, 0xff]].concat();
    for (proxy, first, expected) in [
        (listed, V1.to_vec(), Some("192.0.2.7")),
        (listed, b"PROXY UNKNOWN\r\n".to_vec(), Some("127.0.0.1")),
        (listed, v2(Command::Proxy, 0), Some("2001:db8::7")),
        (
            listed,
            v2(Command::Proxy, 1),
            Some("2001:db8::7 https push"),
        ),
        (listed, v2(Command::Local, 1), Some("127.0.0.1")),
        (listed, Vec::new(), None),
        (listed, [V1, V1].concat(), None),
        (listed, "PROXY TCP4 é\r\n".into(), None),
        (listed, [b"PROXY ", &[b'1'; 200][..]].concat(), None),
        (listed, too_long, None),
        ("", V1.to_vec(), None),
        ("127.0.0.1 forwarded", V1.to_vec(), None),
    ] {
        let mut stream = connect(serve(PortSettings::client, proxy).await, &first).await;
        let headers = "x-forwarded-for: 192.0.2.9\r\nx-forwarded-proto: https\r\n";
        let found = send_request(&mut stream, headers).await;
        assert_eq!(found.as_deref(), expected, "{proxy}: {first:?}");
    }
    let mut stream = connect(serve(PortSettings::client, listed).await, &V1[..3]).await;
    sleep(Duration::from_millis(50)).await;
    stream.write_all(&V1[3..]).await.unwrap();
    assert_eq!(send_request(&mut stream, "").await.unwrap(), "192.0.2.7");
}

#[tokio::test]
async fn a_listed_proxy_is_never_a_local_operator() {
    let local = "x-forwarded-for: 127.0.0.1\r\nx-forwarded-proto: https\r\n";
    let local_v1 = b"PROXY TCP4 127.0.0.1 127.0.0.1 4711 443\r\n";
    for (proxy, first, headers, is_admin) in [
        ("", &b""[..], local, true),
        ("127.0.0.2 x-forwarded-for", b"", "", true),
        ("127.0.0.1 x-forwarded-for", b"", "", false),
        ("127.0.0.1 x-forwarded-for", b"", local, false),
        ("127.0.0.1 proxy-protocol", b"", "", false),
        ("127.0.0.1 proxy-protocol", local_v1, "", false),
    ] {
        let mut stream = connect(serve(PortSettings::admin, proxy).await, first).await;
        let found = send_request(&mut stream, headers).await.unwrap();
        assert_eq!(found.ends_with("admin"), is_admin, "{proxy}: {headers}");
    }
}

#[tokio::test]
async fn callers_behind_a_sidecar_have_no_local_rights() {
    for (source, destination, expected) in [
        ("127.0.0.1", "127.0.0.2", true),
        ("::1", "::1", true),
        ("::ffff:127.0.0.1", "::ffff:127.0.0.1", true),
        ("127.0.0.1", "192.0.2.1", false),
        ("192.0.2.7", "127.0.0.1", false),
    ] {
        let found = is_local(source.parse().unwrap(), destination.parse().unwrap());
        assert_eq!(found, expected, "{source} to {destination}");
    }
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 6], 0).into()).unwrap();
    let mut stream = socket
        .connect(serve(PortSettings::admin, "").await)
        .await
        .unwrap();
    assert_eq!(
        send_request(&mut stream, "").await.unwrap(),
        "127.0.0.6 push"
    );
}

#[tokio::test]
async fn the_connection_limit_of_an_address_applies_to_clients_and_not_to_their_proxy() {
    let other = b"PROXY TCP4 192.0.2.8 192.0.2.1 4711 443\r\n";
    for (proxy, firsts, expected) in [
        ("", [&b""[..]; 4], [true, true, true, false]),
        (
            "127.0.0.1 forwarded",
            [b""; 4].map(|bytes| &bytes[..]),
            [true; 4],
        ),
        (
            "127.0.0.1 proxy-protocol",
            [V1; 4],
            [true, true, true, false],
        ),
        ("127.0.0.1 proxy-protocol", [V1, V1, V1, other], [true; 4]),
    ] {
        let address = serve(PortSettings::client, proxy).await;
        let mut open = Vec::new();
        let mut served = Vec::new();
        for first in firsts {
            let mut stream = connect(address, first).await;
            served.push(send_request(&mut stream, "").await.is_some());
            open.push(stream);
        }
        assert_eq!(served, expected, "{proxy}");
    }
}
