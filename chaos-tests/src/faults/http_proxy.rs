//! A proxy on loopback for plain HTTP/1.1. It records requests, and holds a chosen one back so that
//! a fault can happen at exactly that point.
//!
//! Bytes pass unchanged, so signatures stay valid. A request is recognized by a read that begins
//! with a request line, which is enough for clients that do not pipeline.

use std::{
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
    sync::oneshot,
};

const BUFFER_BYTES: usize = 256 << 10;

/// A running proxy. It stops when it is dropped.
pub struct HttpProxy {
    address: SocketAddr,
    shared: Arc<Mutex<Shared>>,
    _tasks: Runtime,
}

/// The first line of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub method: String,
    /// Path and query.
    pub target: String,
}

/// Holds one request back until it is dropped.
pub struct Trap {
    shared: Arc<Mutex<Shared>>,
    _release: oneshot::Sender<()>,
}

#[derive(Default)]
struct Shared {
    requests: Vec<Request>,
    armed: Option<Armed>,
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
        let (address, shared) = (listener.local_addr()?, Arc::<Mutex<Shared>>::default());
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
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The requests since the previous call.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.shared.lock().requests)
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
    /// `true` once it holds a request.
    #[must_use]
    pub fn has_caught(&self) -> bool {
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
        Some(Self {
            method: method.into(),
            target: target.into(),
        })
    }
}

impl Shared {
    /// Records a request. If the trap catches it, returns what it has to wait for.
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
    let (mut from_client, mut to_client) = client.split();
    let (from_server, mut to_server) = server.split();
    let requests = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let count = from_client.read(&mut buffer).await?;
            if count == 0 {
                return to_server.shutdown().await;
            }
            let request = Request::parse(&buffer[..count]);
            if let Some(released) = request.and_then(|it| shared.lock().record(it)) {
                // The trap releases it by dropping the sender.
                let _ = released.await;
            }
            to_server.write_all(&buffer[..count]).await?;
        }
    };
    let responses = async {
        let mut from_server = tokio::io::BufReader::with_capacity(BUFFER_BYTES, from_server);
        tokio::io::copy_buf(&mut from_server, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::try_join!(requests, responses).map(drop)
}
