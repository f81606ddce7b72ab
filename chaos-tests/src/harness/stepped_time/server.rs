//! An HTTP/1.1 server on loopback that passes whole requests to one function.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use anyhow::Result;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
};
use tokio_rustls::TlsAcceptor;

pub(super) type Handler = Arc<dyn Fn(Request<Bytes>) -> Result<Response<Bytes>> + Send + Sync>;

/// A running server. It stops when it is dropped.
pub(super) struct Server {
    pub(super) address: SocketAddr,
    _tasks: Runtime,
}

impl Server {
    pub(super) fn start(tls: Option<TlsAcceptor>, handler: Handler) -> Result<Self> {
        let tasks = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let listener = tasks.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
        let address = listener.local_addr()?;
        tasks.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(socket, tls.clone(), handler.clone()));
            }
        });
        Ok(Self {
            address,
            _tasks: tasks,
        })
    }
}

async fn serve(socket: TcpStream, tls: Option<TlsAcceptor>, handler: Handler) -> Result<()> {
    socket.set_nodelay(true)?;
    let service = service_fn(move |request| respond(handler.clone(), request));
    let http = http1::Builder::new();
    Ok(match tls {
        Some(tls) => {
            http.serve_connection(TokioIo::new(tls.accept(socket).await?), service)
                .await
        }
        None => http.serve_connection(TokioIo::new(socket), service).await,
    }?)
}

async fn respond(handler: Handler, request: Request<Incoming>) -> Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    Ok(handler(Request::from_parts(head, body))?.map(Full::new))
}
