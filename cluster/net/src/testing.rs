//! A server for tests of clients.

use std::future::pending;

use futures::FutureExt;
use tokio::net::TcpListener;
use tonic::{codegen::Service, service::Routes};

use crate::http2::{BETWEEN_NODES, prepare, serve};

/// Serves gRPC as the peer port does, without TLS.
pub async fn serve_routes(listener: TcpListener, routes: Routes) {
    while let Ok((stream, _)) = listener.accept().await {
        let routes = routes.clone();
        let respond = move |request| {
            routes
                .clone()
                .call(request)
                .map(|Ok(response)| response)
                .boxed()
        };
        let stream = prepare(stream).unwrap();
        tokio::spawn(async move { serve(stream, &BETWEEN_NODES, respond, pending()).await });
    }
}
