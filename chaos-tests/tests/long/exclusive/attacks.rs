//! Attacks on the client port.
//!
//! Protects: a client that sends a flood of frames or an incomplete request does not block other
//! clients, and uses little of the node's memory.

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Node, Options},
        support::{one_node, sample},
        wait::until,
    },
    workloads::client::BlockingClient,
};

const TIMEOUT: Duration = Duration::from_secs(300);

/// Duration of a flood, which uses [`CONNECTIONS`] concurrent connections.
const FLOOD_TIME: Duration = Duration::from_secs(2);
const CONNECTIONS: usize = 4;

/// Pause between two reads of the client that is measured.
const PACE: Duration = Duration::from_millis(1);

/// A node closes a connection without a request after 10 s, or after 30 s if a request has begun.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);

/// Maximum growth of a node's memory during a flood.
const MAX_GROWTH_MIB: u64 = 96;

/// Maximum latency of other clients during a flood, with a margin for a busy machine.
const MAX_LATENCY: Duration = Duration::from_secs(5);

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The beginning of a ClientHello of 512 bytes (RFC 8446, sections 4.1.2 and 5.1).
const CLIENT_HELLO: &[u8] = &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];

/// Frame types and flags (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
const NO_FLAGS: u8 = 0;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short frame");
    let head = [
        &length.to_be_bytes()[1..],
        &[kind, flags],
        &stream.to_be_bytes(),
    ];
    [&head.concat(), payload].concat()
}

/// Returns the HPACK-encoded headers of an upload (RFC 7541).
fn fields() -> Vec<u8> {
    let path = b"/google.bytestream.ByteStream/Write";
    let kind = b"application/grpc";
    let text = |name: &[u8], value: &[u8]| {
        let length = u8::try_from(value.len()).expect("a short value");
        [name, &[length], value].concat()
    };
    [
        // POST, http, :path, :authority, content-type, te: trailers.
        vec![0x83, 0x86],
        text(&[0x04], path),
        text(&[0x01], b"weir"),
        text(&[0x0f, 0x10], kind),
        text(&[0x00, 2, b't', b'e'], b"trailers"),
    ]
    .concat()
}

fn open(stream: u32) -> Vec<u8> {
    frame(HEADERS, END_HEADERS, stream, &fields())
}

/// A flood: its name, its initial bytes, and a function that returns each repetition by number.
type Flood = (&'static str, Vec<u8>, fn(u32) -> Vec<u8>);

fn floods() -> Vec<Flood> {
    /// Returns a client stream ID, which must be odd.
    fn stream(number: u32) -> u32 {
        2 * number + 1
    }
    vec![
        ("SETTINGS", Vec::new(), |_| {
            frame(SETTINGS, NO_FLAGS, 0, &[])
        }),
        ("PING", Vec::new(), |_| frame(PING, NO_FLAGS, 0, &[0; 8])),
        ("WINDOW_UPDATE", Vec::new(), |_| {
            frame(WINDOW_UPDATE, NO_FLAGS, 0, &[0, 0, 0, 1])
        }),
        ("PRIORITY", Vec::new(), |number| {
            frame(PRIORITY, NO_FLAGS, stream(number), &[0, 0, 0, 0, 1])
        }),
        ("unclosed streams", Vec::new(), |number| {
            open(stream(number))
        }),
        // CVE-2023-44487.
        ("rapid reset", Vec::new(), |number| {
            let reset = frame(RST_STREAM, NO_FLAGS, stream(number), &[0, 0, 0, 8]);
            [open(stream(number)), reset].concat()
        }),
        // VU#421644.
        (
            "CONTINUATION",
            frame(HEADERS, NO_FLAGS, 1, &fields()),
            |_| {
                frame(
                    CONTINUATION,
                    NO_FLAGS,
                    1,
                    &[&[0, 1, b'a', 127][..], &[b'b'; 127]].concat(),
                )
            },
        ),
        // CVE-2019-9518.
        ("empty DATA", open(1), |_| frame(DATA, NO_FLAGS, 1, &[])),
    ]
}

/// Sends a flood without reading responses. It ends early if the node closes the connection.
fn send((name, first, next): &Flood, address: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_write_timeout(Some(FLOOD_TIME))?;
    let began = Instant::now();
    let first = [PREFACE, &frame(SETTINGS, NO_FLAGS, 0, &[]), first].concat();
    let mut bytes = first;
    let mut number = 0;
    while began.elapsed() < FLOOD_TIME {
        for _ in 0..100 {
            bytes.extend(next(number));
            number += 1;
        }
        if let Err(error) = stream.write_all(&bytes) {
            let is_expected = matches!(
                error.kind(),
                ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::WouldBlock
            );
            ensure!(is_expected, "{name}: {error}");
            break;
        }
        bytes.clear();
    }
    Ok(())
}

fn address_of(node: &Node) -> Result<SocketAddr> {
    let (_, address) = node.client.split_once("://").context("no URL")?;
    Ok(address.parse()?)
}

/// Sends an incomplete request or handshake, and waits until the node closes the connection.
fn stall(beginning: &[u8], address: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.write_all(beginning)?;
    match stream.read_to_end(&mut Vec::new()) {
        Err(error) if error.kind() != ErrorKind::ConnectionReset => {
            Err(error).context("the connection is still open")
        }
        _ => Ok(()),
    }
}

#[test]
fn floods_and_incomplete_requests_do_not_block_other_clients() {
    Trial::run_exclusive("attacks", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let node = fleet.node(0);
        let address = address_of(node)?;
        let client = BlockingClient::of(node)?;
        let digest = client.upload(sample(1, 1 << 10))?;

        let encrypted = Options {
            directory: "encrypted",
            ..one_node(true)
        };
        let encrypted = Fleet::on_loopback(trial, encrypted)?;
        let tls_address = address_of(encrypted.node(0))?;
        let beginnings: [(_, &[u8]); 7] = [
            (address, b""),
            (address, &PREFACE[..12]),
            (address, b"GET /"),
            (address, b"GET / HTTP/1.1\r\nhost: w"),
            (tls_address, b""),
            (tls_address, &CLIENT_HELLO[..1]),
            (tls_address, CLIENT_HELLO),
        ];
        let stalled =
            beginnings.map(|(address, bytes)| thread::spawn(move || stall(bytes, address)));
        // Returns the p99 and the maximum latency of steady reads over the duration of a flood.
        let latency = || {
            let began = Instant::now();
            let mut took = Vec::new();
            while took.is_empty() || began.elapsed() < FLOOD_TIME {
                let sent = Instant::now();
                client.read(digest)?;
                took.push(sent.elapsed());
                thread::sleep(PACE);
            }
            took.sort();
            anyhow::Ok((took[took.len() * 99 / 100], took[took.len() - 1]))
        };
        trial.step(format!("quiet: p99 {:.1?}", latency()?.0));
        for flood in floods() {
            let before = fleet.usage(0)?.rss_bytes;
            let waited = thread::scope(|scope| {
                let senders = [(); CONNECTIONS].map(|()| scope.spawn(|| send(&flood, address)));
                let waited = latency()?;
                for sender in senders {
                    sender.join().expect("a client thread panicked")?;
                }
                anyhow::Ok(waited)
            });
            let (name, ..) = &flood;
            let (p99, slowest) = waited.with_context(|| format!("during {name}"))?;
            let grown = fleet.usage(0)?.rss_bytes.saturating_sub(before) >> 20;
            trial.step(format!(
                "{name}: p99 {p99:.1?}, {slowest:.0?} at most, {grown} MiB more"
            ));
            ensure!(
                slowest < MAX_LATENCY,
                "another client waited {slowest:?} during {name}"
            );
            ensure!(grown < MAX_GROWTH_MIB, "{name} took {grown} MiB");
        }
        for ((_, bytes), stalled) in beginnings.iter().zip(stalled) {
            let ended = stalled.join().expect("a client thread panicked");
            ended.with_context(|| format!("{:?}", String::from_utf8_lossy(bytes)))?;
        }
        client.read(digest)?;

        // The log explains the failure of a misconfigured client.
        TcpStream::connect(address)?.write_all(CLIENT_HELLO)?;
        until("a line about TLS on a plain port", IDLE_TIMEOUT, || {
            let log = fs::read_to_string(node.log())?;
            let is_logged = log.contains("it speaks TLS, but this port uses plain text");
            Ok(is_logged.then_some(()))
        })
    });
}
