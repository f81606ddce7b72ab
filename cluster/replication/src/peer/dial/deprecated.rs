//! Connections through tonic's own transport, as earlier releases opened them.

use std::sync::Arc;

use futures::{FutureExt, future::poll_fn};
use tonic::{Status, codegen::Service, transport::Endpoint};
use weir_net::{
    http2::{BETWEEN_NODES, WINDOW_MAX},
    outbound::http::innermost,
};

use super::{CONNECT_DEADLINE, Channel, Dial, KEEPALIVE};

#[deprecated = "use `Dialer`"]
pub fn by(settings: impl Fn(&str) -> Result<Endpoint, String> + Send + Sync + 'static) -> Dial {
    Arc::new(move |address| {
        let endpoint = settings(&address);
        async move {
            let opened = endpoint?.connect().await;
            let opened = opened.map_err(|error| innermost(&error).to_string())?;
            Ok(Channel::over(move |request| {
                let mut channel = opened.clone();
                let sent = async move {
                    poll_fn(|cx| channel.poll_ready(cx)).await?;
                    channel.call(request).await
                };
                sent.map(|it| it.map_err(|error| Status::from_error(error.into())))
                    .boxed()
            }))
        }
        .boxed()
    })
}

#[deprecated = "use `Dialer`"]
pub fn endpoint(url: &str) -> Result<Endpoint, String> {
    let endpoint =
        Endpoint::from_shared(url.to_owned()).map_err(|it| innermost(&it).to_string())?;
    Ok(endpoint
        .connect_timeout(CONNECT_DEADLINE)
        .initial_stream_window_size(BETWEEN_NODES.stream_window)
        .initial_connection_window_size(WINDOW_MAX)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .keep_alive_while_idle(true))
}
