//! Tests that a proxy is used only when configured, that it receives the address that was checked,
//! and that its password is not disclosed to anyone else.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    task::JoinHandle,
};

use super::*;

fn rules(choice: &str, exceptions: &str) -> ProxyRules {
    let variable = |name: &str| match name {
        "HTTPS_PROXY" => Some("http://secure:1".to_owned()),
        "all_proxy" => Some("other:2".to_owned()),
        "NO_PROXY" => Some("<local>, listed.example".to_owned()),
        _ => None,
    };
    ProxyRules::new(choice, &[exceptions.to_owned()], variable).unwrap()
}

#[test]
fn the_environment_counts_only_when_the_setting_says_so() {
    for (choice, host, is_tls, expected) in [
        ("", "a.example", true, None),
        ("own:3", "listed.example", true, Some("own:3")),
        ("environment", "a.example", true, Some("secure:1")),
        ("environment", "a.example", false, Some("other:2")),
        ("environment", "listed.example", true, None),
    ] {
        let found = rules(choice, "")
            .select(host, 443, is_tls)
            .map(Proxy::to_string);
        assert_eq!(found.as_deref(), expected, "{choice}: {host}");
    }
}

#[test]
fn exceptions_and_local_hosts_are_reached_directly() {
    let listed = rules(
        "proxy:1",
        ".Corp.example,*.lab 10.0.0.0/8,s3:9000,[fd00::1]:443,fd01::2",
    );
    let direct = "corp.example A.b.corp.example. x.lab 10.1.2.3 ::ffff:10.1.2.3 [fd00::1] fd01::2
                  localhost 127.0.0.2 [::1] 169.254.169.254 fe80::1";
    let proxied = "evilcorp.example corp.example.org 11.0.0.1 s3 fd00::2 localhost.example";
    for (hosts, is_proxied) in [(direct, false), (proxied, true)] {
        for host in hosts.split_whitespace() {
            assert_eq!(
                listed.select(host, 443, true).is_some(),
                is_proxied,
                "{host}"
            );
        }
    }
    assert!(listed.select("s3", 9000, false).is_none());
    assert!(
        rules("proxy:1", "*")
            .select("a.example", 443, true)
            .is_none()
    );
}

/// Starts a mock proxy that sends a fixed response and opens no connection. The returned task
/// yields the request.
async fn mock_proxy(response: &'static str) -> (Outbound, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://me:s3cret@{}", listener.local_addr().unwrap());
    let task = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(response.as_bytes()).await.unwrap();
        String::from_utf8(request).unwrap()
    });
    let outbound = Outbound {
        proxies: rules(&url, ""),
        ..Outbound::default()
    };
    (outbound, task)
}

const ORIGIN: Destination<'_> = Destination {
    host: "origin.test",
    port: 80,
    tls: None,
};

#[tokio::test]
async fn a_tunnel_leads_to_the_name_or_to_the_checked_address() {
    for (address, target) in [
        (None, "origin.test:80"),
        (Some("[2001:db8::7]:80"), "[2001:db8::7]:80"),
    ] {
        let (outbound, proxy) = mock_proxy("HTTP/1.0 200 OK\r\nVia: 1.0 a\r\n\r\nfirst").await;
        let socket = match address {
            Some(address) => {
                outbound
                    .connect_at(ORIGIN, &[address.parse().unwrap()])
                    .await
            }
            None => outbound.connect(ORIGIN).await,
        };
        let mut received = String::new();
        socket.unwrap().read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "first");
        let request = proxy.await.unwrap();
        assert!(
            request.starts_with(&format!("CONNECT {target} HTTP/1.1\r\n")),
            "{request}"
        );
        assert!(
            request.contains("Proxy-Authorization: Basic bWU6czNjcmV0\r\n"),
            "{request}"
        );
    }
}

#[tokio::test]
async fn a_failure_names_the_proxy_and_not_its_password() {
    for (response, cause) in [
        ("HTTP/1.1 407 \x1b[2Js3cret\r\n\r\n", "407"),
        ("SSH-2.0-OpenSSH\r\n", "HTTP"),
        ("HTTP/1.1 200 OK\r\n", "end of file"),
    ] {
        let (outbound, _proxy) = mock_proxy(response).await;
        let error = outbound.connect(ORIGIN).await.err().unwrap().to_string();
        assert!(
            error.contains("proxy 127.0.0.1:") && error.contains(cause),
            "{error}"
        );
        assert!(!error.contains("s3cret"), "{error}");
    }
}
