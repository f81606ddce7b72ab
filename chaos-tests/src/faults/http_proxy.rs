//! A proxy on loopback for plain HTTP/1.1. It records requests, holds a chosen one back so that a
//! fault can happen at exactly that point, responds in place of the server, or imitates its outage.
//!
//! Bytes pass unchanged, so signatures stay valid. A request is recognized by a read that begins
//! with a request line, which is enough for clients that do not pipeline.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use anyhow::Result;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
    sync::{oneshot, watch},
};

const BUFFER_BYTES: usize = 256 << 10;

/// A running proxy. It stops when it is dropped.
pub struct HttpProxy {
    address: SocketAddr,
    shared: Arc<Mutex<Shared>>,
    _tasks: Runtime,
}

/// The head of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub method: String,
    /// Path and query.
    pub target: String,
    /// Header values by lowercase name.
    pub headers: BTreeMap<String, String>,
}

/// A response that the proxy sends itself. It closes the connection.
pub struct Response {
    pub status: u16,
    pub body: Vec<u8>,
}

/// What happens to the bytes that a client sends while the server is out.
#[derive(Clone, Copy, PartialEq)]
pub enum Outage {
    /// The connection is closed, as by a server that was killed.
    Reset,
    /// They wait for the end of the outage.
    Silence,
}

type Interceptor = Box<dyn FnMut(&Request) -> Option<Response> + Send>;

/// Holds one request back until it is dropped.
pub struct Trap {
    shared: Arc<Mutex<Shared>>,
    _release: oneshot::Sender<()>,
}

#[derive(Default)]
struct Shared {
    requests: Vec<Request>,
    armed: Option<Armed>,
    interceptor: Option<Interceptor>,
    outage: watch::Sender<Option<Outage>>,
}

struct Armed {
    matches: fn(&Request) -> bool,
    released: oneshot::Receiver<()>,
}

impl HttpProxy {
    pub fn to(server: SocketAddr) -> Result<Self> {
        let tasks = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let listener = tasks.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
        let address = listener.local_addr()?;
        let shared = Arc::<Mutex<Shared>>::default();
        let recorder = shared.clone();
        tasks.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, server, recorder.clone()));
            }
        });
        Ok(Self {
            address,
            shared,
            _tasks: tasks,
        })
    }

    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns the requests that arrived since the previous call.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.shared.lock().requests)
    }

    /// From now on, requests for which `respond` has a response do not reach the server. All other
    /// requests wait while it runs.
    pub fn intercept(&self, respond: impl FnMut(&Request) -> Option<Response> + Send + 'static) {
        self.shared.lock().interceptor = Some(Box::new(respond));
    }

    /// Begins or ends an outage.
    pub(crate) fn set_outage(&self, outage: Option<Outage>) {
        self.shared.lock().outage.send_replace(outage);
    }

    /// Holds back the next request that matches. The previous trap must have been dropped.
    #[must_use]
    pub fn trap(&self, matches: fn(&Request) -> bool) -> Trap {
        let (release, released) = oneshot::channel();
        self.shared.lock().armed = Some(Armed { matches, released });
        Trap {
            shared: self.shared.clone(),
            _release: release,
        }
    }
}

impl Trap {
    /// Returns `true` once the trap holds a request.
    #[must_use]
    pub(crate) fn has_caught(&self) -> bool {
        self.shared.lock().armed.is_none()
    }
}

impl Drop for Trap {
    fn drop(&mut self) {
        self.shared.lock().armed = None;
    }
}

impl Request {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let end = bytes.iter().position(|byte| *byte == b'\r')?;
        let line = std::str::from_utf8(&bytes[..end]).ok()?;
        let (method, target) = line.strip_suffix(" HTTP/1.1")?.split_once(' ')?;
        let lines = bytes.split(|byte| *byte == b'\n').skip(1);
        let headers = lines.map_while(|line| {
            let (name, value) = std::str::from_utf8(line).ok()?.split_once(':')?;
            Some((name.to_lowercase(), value.trim().to_owned()))
        });
        Some(Self {
            method: method.into(),
            target: target.into(),
            headers: headers.collect(),
        })
    }
}

impl Response {
    fn to_bytes(&self) -> Vec<u8> {
        let status = self.status;
        let length = self.body.len();
        let head =
            format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
        [head.as_bytes(), &self.body].concat()
    }
}

impl Shared {
    fn intercept(&mut self, request: &Request) -> Option<Response> {
        self.interceptor.as_mut()?(request)
    }

    /// Records a request. If the trap catches it, returns the channel that releases it.
    fn record(&mut self, request: Request) -> Option<oneshot::Receiver<()>> {
        let caught = self.armed.take_if(|armed| (armed.matches)(&request));
        self.requests.push(request);
        caught.map(|armed| armed.released)
    }
}

async fn forward(
    mut client: TcpStream,
    server: SocketAddr,
    shared: Arc<Mutex<Shared>>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, to_client) = client.split();
    let (from_server, mut to_server) = server.split();
    let to_client = tokio::sync::Mutex::new(to_client);
    let requests = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut outage = shared.lock().outage.subscribe();
        loop {
            let count = from_client.read(&mut buffer).await?;
            if count == 0 {
                return to_server.shutdown().await;
            }
            if let Some(request) = Request::parse(&buffer[..count]) {
                let response = shared.lock().intercept(&request);
                let released = shared.lock().record(request);
                if let Some(released) = released {
                    // The trap releases it by dropping the sender.
                    let _ = released.await;
                }
                if let Some(response) = response {
                    to_client
                        .lock()
                        .await
                        .write_all(&response.to_bytes())
                        .await?;
                    // Closing with an unread body would reset the connection, and lose the response.
                    tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await?;
                    return to_server.shutdown().await;
                }
            }
            let waited = outage
                .wait_for(|outage| *outage != Some(Outage::Silence))
                .await;
            if waited.is_ok_and(|value| *value == Some(Outage::Reset)) {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            to_server.write_all(&buffer[..count]).await?;
        }
    };
    let responses = async {
        let mut from_server = from_server;
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            match from_server.read(&mut buffer).await? {
                0 => return to_client.lock().await.shutdown().await,
                count => to_client.lock().await.write_all(&buffer[..count]).await?,
            }
        }
    };
    tokio::try_join!(requests, responses).map(drop)
}
