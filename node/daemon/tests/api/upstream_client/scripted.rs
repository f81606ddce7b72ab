//! An upstream whose responses are scripted by the test.

use super::*;

/// The messages and the status of a response, or `None` to make the call hang.
pub(crate) type Reply = Option<(Vec<Vec<u8>>, Code)>;

/// A gRPC server that records requests, and replies as a script says.
pub(crate) struct Scripted {
    pub(crate) url: String,
    pub(super) requests: Arc<Mutex<Vec<(HeaderMap, Bytes)>>>,
}

impl Scripted {
    /// Starts the server. The script receives the name of the method and the request message.
    pub(crate) async fn start(
        script: impl Fn(&str, Bytes) -> Reply + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::with_statuses(move |method, request| {
            script(method, request).map(|(messages, code)| (messages, Status::new(code, "")))
        })
        .await
    }

    /// Starts the server with a script that also chooses the message of each status.
    pub(crate) async fn with_statuses(
        script: impl Fn(&str, Bytes) -> Option<(Vec<Vec<u8>>, Status)> + Clone + Send + Sync + 'static,
    ) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&requests);
        let respond = move |request: Request| async move {
            let (head, body) = request.into_parts();
            let message = body.collect().await.unwrap().to_bytes().slice(5..);
            recorded.lock().push((head.headers, message.clone()));
            match script(head.uri.path().rsplit('/').next().unwrap(), message) {
                Some((messages, status)) => response(messages, &status),
                None => std::future::pending().await,
            }
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("grpc://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, Router::new().fallback(respond)).into_future());
        Self { url, requests }
    }

    pub(crate) async fn mirror(&self, edit: impl FnOnce(&mut Upstream)) -> Server {
        let server = Server::start().await;
        let mut upstream = Upstream::new(&self.url);
        edit(&mut upstream);
        set_upstream(&server, upstream).await;
        server
    }
}

fn response(messages: Vec<Vec<u8>>, status: &Status) -> Response {
    let frame = |message: Vec<u8>| {
        let length = (message.len() as u32).to_be_bytes();
        Frame::data(Bytes::from([&[0][..], &length, &message].concat()))
    };
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).unwrap();
    let frames = messages
        .into_iter()
        .map(frame)
        .chain([Frame::trailers(trailers)]);
    let body = StreamBody::new(stream::iter(frames.map(Ok::<_, Status>)));
    let response = Response::builder().header("content-type", "application/grpc");
    response.body(Body::new(body)).unwrap()
}
