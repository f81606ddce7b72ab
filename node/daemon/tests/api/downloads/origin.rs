//! An HTTP server on loopback that sends prepared bytes, valid or not.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
    sync::RwLock,
};

pub(super) struct Origin {
    pub(super) base: String,
    /// Responses are held back while a test holds this lock for writing.
    pub(super) gate: RwLock<()>,
    responses: Mutex<HashMap<String, Vec<u8>>>,
    requests: Mutex<Vec<String>>,
}

impl Origin {
    /// Starts the server, which stops when the test's runtime does.
    pub(super) async fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = Arc::new(Self {
            base: format!("http://{}", listener.local_addr().unwrap()),
            gate: RwLock::default(),
            responses: Mutex::default(),
            requests: Mutex::default(),
        });
        let shared = Arc::clone(&origin);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let origin = Arc::clone(&shared);
                let mut socket = BufReader::new(socket);
                tokio::spawn(async move {
                    let mut head = String::new();
                    while !head.ends_with("\r\n\r\n") && socket.read_line(&mut head).await? > 0 {}
                    socket.write_all(&origin.respond(head).await).await
                });
            }
        });
        origin
    }

    async fn respond(&self, head: String) -> Vec<u8> {
        let path = head.split([' ', '?']).nth(1).unwrap_or_default().to_owned();
        self.requests.lock().push(head);
        drop(self.gate.read().await);
        let response = self.responses.lock().get(&path).cloned();
        response.unwrap_or_else(|| b"HTTP/1.1 404 Not Found\r\n\r\n".to_vec())
    }

    /// Serves a status line without its version, headers and a body. Returns the URL.
    pub(super) fn raw(&self, path: &str, head: &str, body: &[u8]) -> String {
        let response = [format!("HTTP/1.1 {head}\r\n\r\n").as_bytes(), body].concat();
        self.responses.lock().insert(path.into(), response);
        format!("{}{path}", self.base)
    }

    pub(super) fn file(&self, path: &str, body: &[u8]) -> String {
        self.raw(
            path,
            &format!("200 OK\r\ncontent-length: {}", body.len()),
            body,
        )
    }

    pub(super) fn redirect(&self, path: &str, target: &str) -> String {
        self.raw(path, &format!("302 Found\r\nlocation: {target}"), b"")
    }

    /// Returns the heads of all requests so far.
    pub(super) fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }
}
