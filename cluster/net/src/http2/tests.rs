//! A client and a server on a link with a delay, in simulated time.

use std::{future::pending, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::join_all, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use rustls::{ServerConfig, crypto::aws_lc_rs};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split},
    sync::mpsc,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tonic::{Code, Status, body::Body};

use super::*;
use crate::outbound::TlsClient;

const MIB: usize = 1 << 20;
const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Returns the two ends of a link with a delay of [`ROUND_TRIP`] and unlimited bandwidth.
fn link() -> (DuplexStream, DuplexStream) {
    fn forward(
        mut from: impl AsyncRead + Unpin + Send + 'static,
        mut to: impl AsyncWrite + Unpin + Send + 'static,
    ) {
        let (queue, mut due) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut bytes = Vec::with_capacity(64 << 10);
            while let Ok(1..) = from.read_buf(&mut bytes).await {
                let _ = queue.send((Instant::now() + ROUND_TRIP / 2, bytes.clone()));
                bytes.clear();
            }
        });
        tokio::spawn(async move {
            while let Some((time, bytes)) = due.recv().await {
                sleep_until(time).await;
                let _ = to.write_all(&bytes).await;
            }
            let _ = to.shutdown().await;
        });
    }
    let (client, near) = duplex(MIB);
    let (far, server) = duplex(MIB);
    let near = split(near);
    let far = split(far);
    forward(near.0, far.1);
    forward(far.0, near.1);
    (client, server)
}

fn settings(budget: Option<&WindowBudget>) -> Http2Settings {
    Http2Settings {
        streams: 256,
        stream_window: 256 << 10,
        budget: budget.cloned(),
        ..BETWEEN_NODES
    }
}

fn mebibytes(count: usize) -> Body {
    static ZEROS: [u8; MIB] = [0; MIB];
    let frame = || Ok::<_, Status>(Frame::data(Bytes::from_static(&ZEROS)));
    Body::new(StreamBody::new(stream::repeat_with(frame).take(count)))
}

/// Reads a body until it ends or `limit` bytes have been read.
async fn read(body: &mut Body, limit: usize) -> usize {
    let mut bytes = 0;
    while bytes < limit
        && let Some(frame) = body.frame().await
    {
        bytes += frame.unwrap().into_data().map_or(0, |data| data.len());
    }
    bytes
}

/// Reads a request and returns its length. `/stall` stops after 8 MiB, `/wait` reads nothing for a
/// minute, and `/download` sends 64 MiB.
async fn respond(mut request: Request<Body>) -> Response<Body> {
    match request.uri().path() {
        "/download" => return Response::new(mebibytes(64)),
        "/wait" => sleep(Duration::from_secs(60)).await,
        "/stall" => {
            read(request.body_mut(), 8 * MIB).await;
            pending().await
        }
        _ => {}
    }
    let bytes = read(request.body_mut(), usize::MAX).await;
    let response = Response::builder().header("bytes", bytes);
    response.body(Body::empty()).unwrap()
}

async fn connect(budget: Option<&WindowBudget>) -> Client {
    let (client, server) = link();
    let settings = settings(budget);
    let client = Client::start(client, &settings).await.unwrap();
    tokio::spawn(async move {
        serve(
            server,
            &settings,
            |request| respond(request).boxed(),
            pending(),
        )
        .await
    });
    client
}

async fn call(client: &Client, path: &str, mib: usize) -> Result<Response<Body>, Status> {
    let request = Request::post(format!("http://node{path}"));
    let client = client.clone().ready().await.unwrap();
    client.send(request.body(mebibytes(mib)).unwrap()).await
}

/// Uploads `mib` MiB, and returns the duration as a number of round trips.
async fn upload(client: &Client, path: &str, mib: usize) -> u32 {
    let start = Instant::now();
    let uploaded = timeout(Duration::from_secs(600), call(client, path, mib)).await;
    let response = uploaded.expect("it is blocked").unwrap();
    assert_eq!(response.headers()["bytes"], (mib * MIB).to_string());
    start.elapsed().div_duration_f64(ROUND_TRIP) as u32
}

#[tokio::test(start_paused = true)]
async fn the_window_grows_with_the_distance_and_is_returned_when_idle() {
    let fixed = upload(&connect(None).await, "/", 16).await;
    assert!(fixed >= 64, "{fixed} round trips");
    let budget = WindowBudget::new(256 << 20);
    let client = connect(Some(&budget)).await;
    let adaptive = upload(&client, "/", 64).await;
    assert!(adaptive <= 12, "{adaptive} round trips");
    assert!(budget.used_bytes() >= 8 << 20);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(budget.used_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_window_of_responses_grows_too() {
    let budget = WindowBudget::new(256 << 20);
    let start = Instant::now();
    let client = connect(Some(&budget)).await;
    let mut body = call(&client, "/download", 0).await.unwrap().into_body();
    assert_eq!(read(&mut body, usize::MAX).await, 64 * MIB);
    assert!(start.elapsed() <= 12 * ROUND_TRIP, "{:?}", start.elapsed());
    drop((client, body));
    sleep(2 * ROUND_TRIP).await;
    assert_eq!(budget.used_bytes(), 0, "the connection is still open");
}

#[tokio::test(start_paused = true)]
async fn a_stalled_request_pays_for_its_bytes_and_blocks_no_other() {
    let budget = WindowBudget::new(64 << 20);
    let client = connect(Some(&budget)).await;
    let mut stalled = call(&client, "/stall", 64).boxed();
    assert!(
        timeout(Duration::from_secs(20), &mut stalled)
            .await
            .is_err()
    );
    assert!(budget.used_bytes() >= 4 << 20, "its unread bytes are free");
    assert!(upload(&client, "/", 32).await <= 20);
    drop(stalled);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(budget.used_bytes(), 0);
}

/// The window shrinks both for streams that are being read and for streams that are waiting.
#[tokio::test(start_paused = true)]
async fn all_uploads_finish_when_more_of_them_narrow_the_window() {
    let budget = WindowBudget::new(32 << 20);
    let client = &connect(Some(&budget)).await;
    let later = |number: u32| async move {
        sleep(5 * ROUND_TRIP + ROUND_TRIP * number / 7).await;
        upload(client, ["/", "/wait"][number as usize % 2], 2).await
    };
    tokio::join!(upload(client, "/", 96), join_all((0..60).map(later)));
}

/// `h2` announces released capacity late, and shrinking the window cancels that capacity first.
#[tokio::test(start_paused = true)]
async fn an_upload_goes_on_after_a_pause_in_which_the_window_was_narrowed() {
    let budget = WindowBudget::new(256 << 20);
    let client = connect(Some(&budget)).await;
    upload(&client, "/", 64).await;
    let pause = stream::once(sleep(Duration::from_secs(15))).flat_map(|()| stream::empty());
    let [before, after] = [2, 2].map(|mib| http_body_util::BodyStream::new(mebibytes(mib)));
    let body = Body::new(StreamBody::new(before.chain(pause).chain(after)));
    let request = Request::post("http://node/").body(body).unwrap();
    let response = timeout(Duration::from_secs(60), client.send(request)).await;
    assert_eq!(response.unwrap().unwrap().headers()["bytes"], "4194304");
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_fails_its_requests_after_the_ping_timeout() {
    let (client, _silent) = link();
    let start = Instant::now();
    let client = Client::start(client, &BETWEEN_NODES).await.unwrap();
    let status = call(&client, "/", 1).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert_eq!(start.elapsed().as_secs(), 10);
    assert!(client.ready().await.is_none());
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The encoded headers of `POST http:/`.
const POST: [u8; 3] = [0x83, 0x86, 0x84];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let head = [0, 0, payload.len() as u8, kind, flags];
    [&head[..], &stream.to_be_bytes(), payload].concat()
}

/// Sends a ping, and returns how many bytes of response bodies arrive before the response to it.
async fn ping(client: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> usize {
    client.write_all(&frame(PING, 0, 0, &[7; 8])).await.unwrap();
    let mut head = [0; 9];
    let mut bytes = 0;
    while head[3..5] != [PING, ACK] {
        client.read_exact(&mut head).await.expect("it is open");
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        client.read_exact(&mut payload).await.unwrap();
        bytes += if head[3] == DATA { payload.len() } else { 0 };
    }
    bytes
}

/// The requests and their resets arrive in one segment, so each is reset before it has started.
#[tokio::test(start_paused = true)]
async fn requests_that_are_given_up_do_not_end_the_connection() {
    let mut bytes = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    for request in 0..500 {
        bytes.extend(frame(HEADERS, 4, 2 * request + 1, &POST));
        bytes.extend(frame(RESET, 0, 2 * request + 1, &8_u32.to_be_bytes()));
    }
    let (mut client, server) = duplex(MIB);
    client.write_all(&bytes).await.unwrap();
    tokio::spawn(async { serve(server, &BETWEEN_NODES, |_| pending().boxed(), pending()).await });
    assert_eq!(ping(&mut client).await, 0);
}

/// Returns the client's and the server's end of a TLS connection over a socket of this size.
async fn tls(socket_bytes: usize) -> (TlsStream<DuplexStream>, TlsStream<DuplexStream>) {
    let identity = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap();
    let certificate = identity.cert.der().clone();
    let client = TlsClient::http2(vec![certificate.clone()], None).unwrap();
    let server = ServerConfig::builder_with_provider(aws_lc_rs::default_provider().into());
    let server = server.with_safe_default_protocol_versions().unwrap();
    let server = server.with_no_client_auth();
    let server = server.with_single_cert(vec![certificate], identity.signing_key.into());
    let (near, far) = duplex(socket_bytes);
    let connector = TlsConnector::from(client.config());
    let (client, mut server) = tokio::try_join!(
        connector.connect("node".try_into().unwrap(), near),
        TlsAcceptor::from(Arc::new(server.unwrap())).accept(far),
    )
    .unwrap();
    server.get_mut().1.set_buffer_limit(Some(TLS_BUFFER_BYTES));
    (client.into(), server.into())
}

/// During such a download, the TLS buffer nearly always holds bytes that wait for the socket.
#[tokio::test(start_paused = true)]
async fn pings_overtake_a_download_that_fills_the_socket() {
    // As in gRPC's C library, the client allows large windows (1 GiB) and frames (4 MiB).
    let settings = frame(SETTINGS, 0, 0, &[0, 4, 64, 0, 0, 0, 0, 5, 0, 64, 0, 0]);
    let window = frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
    let request = [PREFACE, &settings, &window, &frame(HEADERS, 5, 1, &POST)].concat();
    for socket_bytes in (32 << 10..=512 << 10).step_by(32 << 10) {
        let (mut client, server) = tls(socket_bytes).await;
        client.write_all(&request).await.unwrap();
        let download = |_| async { Response::new(mebibytes(32)) }.boxed();
        tokio::spawn(async move { serve(server, &BETWEEN_NODES, download, pending()).await });
        let mut received = 0;
        while received < 8 * MIB {
            let ahead = ping(&mut client).await;
            let buffers = socket_bytes + TLS_BUFFER_BYTES + server::RESPONSE_FRAME_BYTES;
            assert!(ahead <= buffers, "{ahead} bytes, socket of {socket_bytes}");
            received += ahead;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_message_leaves_in_frames_that_a_ping_can_overtake() {
    let (client, server) = link();
    let settings = BETWEEN_NODES;
    let client = Client::start(client, &settings).await.unwrap();
    tokio::spawn(async move {
        serve(
            server,
            &settings,
            |request| respond(request).boxed(),
            pending(),
        )
        .await
    });
    let mut body = call(&client, "/download", 0).await.unwrap().into_body();
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(first.len(), server::RESPONSE_FRAME_BYTES);
}

async fn connect_as_client(link: ClientLink) -> Client {
    let (client, server) = self::link();
    let settings = settings(None);
    let ping_timeout = Duration::from_secs(600);
    let patient = Http2Settings {
        ping_timeout,
        ..settings.clone()
    };
    let client = Client::start(client, &patient).await.unwrap();
    let respond = |request| respond(request).boxed();
    tokio::spawn(async move { serve_client(server, &settings, link, respond, pending()).await });
    client
}

#[tokio::test(start_paused = true)]
async fn a_download_that_is_not_read_ends_without_its_connection_and_a_slow_one_goes_on() {
    let stall = Duration::from_secs(10);
    let client = connect_as_client(ClientLink {
        stall: Some(stall),
        ..ClientLink::default()
    })
    .await;
    let stalled = call(&client, "/download", 0).await.unwrap().into_body();
    let mut slow = call(&client, "/download", 0).await.unwrap().into_body();
    let mut bytes = 0;
    for _ in 0..8 {
        sleep(stall / 2).await;
        bytes += read(&mut slow, MIB).await;
    }
    assert!(stalled.collect().await.is_err());
    assert_eq!(bytes + read(&mut slow, usize::MAX).await, 64 * MIB);
}

#[tokio::test(start_paused = true)]
async fn bytes_that_no_request_takes_stay_within_their_budget_and_arrive_in_the_end() {
    const BUDGET: u64 = 2 * MIB as u64;
    let budget = WindowBudget::new(BUDGET);
    let client = connect_as_client(ClientLink {
        unread: Some(budget.clone()),
        ..ClientLink::default()
    })
    .await;
    // Their windows would allow 16 MiB.
    let uploads = join_all((0..64).map(|_| upload(&client, "/wait", 1)));
    let held = async {
        sleep(Duration::from_secs(30)).await;
        BUDGET - budget.replace(0, 0)
    };
    let (_, held) = tokio::join!(uploads, held);
    assert!((BUDGET / 4..BUDGET).contains(&held), "{held}");
}

#[tokio::test(start_paused = true)]
async fn a_server_knows_after_a_few_round_trips_whether_its_client_is_distant() {
    for ((client, server), is_distant) in [(link(), true), (duplex(MIB), false)] {
        let speed = Arc::<LinkSpeed>::default();
        let mut socket = SocketProgress::default();
        socket.speed = Some(speed.clone());
        let link = ClientLink {
            socket: socket.into(),
            ..ClientLink::default()
        };
        let settings = settings(None);
        let _client = Client::start(client, &settings).await.unwrap();
        let serving = serve_client(
            server,
            &settings,
            link,
            |request| respond(request).boxed(),
            pending(),
        );
        assert!(timeout(5 * ROUND_TRIP, serving).await.is_err());
        assert_eq!(speed.may_be_slow(), is_distant);
    }
}
