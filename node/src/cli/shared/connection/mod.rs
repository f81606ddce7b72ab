//! How every command reaches a node: one address parser, one set of credential options, and one
//! rule for when TLS is used ([`Encryption::choose`]).

pub(crate) mod address;
mod choice;
pub(crate) mod credentials;
pub(crate) mod dial;
mod dialer;
pub(crate) mod introduction;
pub(crate) mod members;
mod release;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use clap::Args;
use futures::{FutureExt, future::BoxFuture};
use http::{Method, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use indexmap::IndexSet;
use rustls::ClientConfig;
use tonic::{
    Request, Status,
    body::Body,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{self, Channel},
};
use tower::{Service, ServiceExt};
use weir_net::{outbound::Proxy, token::clean_token};

use self::{
    address::{Address, Endpoint, Scheme},
    dial::{DialError, Stream},
};
pub use self::{
    credentials::CredentialArgs,
    dialer::{Dialer, DialerError},
};
use super::terminal::warn_once;

/// Timeout of a call to the admin port. It is longer than a node waits for the reports of other
/// nodes.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum size in bytes of a body that [`request_page`] reads. Health checks respond with one
/// line.
const MAX_PAGE_BYTES: usize = 64 << 10;

/// A connection that sends the caller's token.
pub(crate) type Connection = InterceptedService<Channel, Authorization>;

type Dialing = BoxFuture<'static, Result<TokioIo<Stream>, DialError>>;

/// Arguments of commands that call the admin port.
#[derive(Args, Clone)]
pub(crate) struct NodeArgs {
    /// Admin address of any node, or the cluster's https:// address with listen.public_admin
    #[arg(
        long,
        global = true,
        help_heading = credentials::HEADING,
        value_name = "URL",
        env = credentials::NODE_VARIABLE,
        default_value = "http://127.0.0.1:8982"
    )]
    pub(crate) node: Address,
    #[command(flatten)]
    pub(crate) credentials: CredentialArgs,
}

/// Arguments of commands that call a node as build tools do.
#[derive(Args, Clone)]
pub(crate) struct ClientArgs {
    /// Instance name
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) instance: String,
    #[command(flatten)]
    pub(crate) credentials: CredentialArgs,
}

impl NodeArgs {
    /// Returns the arguments for the node at `url`, without credentials.
    pub(crate) fn at(url: String) -> Self {
        Self {
            node: url.into(),
            credentials: CredentialArgs::default(),
        }
    }

    pub(crate) fn target(&self) -> anyhow::Result<Target> {
        Target::new(&self.node, Port::Admin, &self.credentials)
    }

    pub(crate) async fn connect(&self) -> anyhow::Result<Connection> {
        let connection = self.target()?.connect().await?;
        Box::pin(release::check(self, &connection)).await?;
        Ok(connection)
    }
}

impl ClientArgs {
    pub(crate) fn target(&self, url: &Address) -> anyhow::Result<Target> {
        Target::new(url, Port::Client, &self.credentials)
    }

    pub(crate) async fn connect(&self, url: &Address) -> anyhow::Result<Connection> {
        self.target(url)?.connect().await
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Port {
    Client,
    Admin,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Encryption {
    None,
    Required,
    /// TLS if the port supports it, and plain text otherwise. Used only for address forms that
    /// always meant plain text, and for callers without a secret.
    IfOffered,
}

impl Encryption {
    fn choose(endpoint: &Endpoint, port: Port, implies_tls: bool, has_token: bool) -> Self {
        let is_remote = !endpoint.is_loopback();
        match (endpoint.scheme, port) {
            (Scheme::Tls, _) => Self::Required,
            (Scheme::Plain, _) if implies_tls && is_remote => Self::IfOffered,
            (Scheme::Plain, _) => Self::None,
            (Scheme::Unstated, _) if implies_tls => Self::Required,
            (Scheme::Unstated, _) if has_token && is_remote => Self::Required,
            (Scheme::Unstated, Port::Client) => Self::IfOffered,
            (Scheme::Unstated, Port::Admin) => Self::None,
        }
    }
}

/// An address to connect to and its credentials, already read and validated.
#[derive(Clone)]
pub(crate) struct Target {
    /// The IP addresses to use. If there are none, each connection resolves the name.
    sockets: Vec<SocketAddr>,
    address: Address,
    port: Port,
    pub(crate) endpoint: Endpoint,
    pub(crate) token: Option<String>,
    /// The options that apply to this cache.
    pub(crate) credentials: CredentialArgs,
    encryption: Encryption,
    tls: Option<Arc<ClientConfig>>,
}

impl Target {
    fn new(address: &Address, port: Port, credentials: &CredentialArgs) -> anyhow::Result<Self> {
        credentials.check()?;
        let endpoint = address.parse(match port {
            Port::Client => 8980,
            Port::Admin => 8982,
        })?;
        let credentials = credentials.for_endpoint(&endpoint);
        let token = match (credentials.token()?, &endpoint.token) {
            (None, Some(password)) => Some(clean_token(password)?),
            (token, _) => token,
        };
        let implies_tls = credentials.implies_tls();
        let encryption = Encryption::choose(&endpoint, port, implies_tls, token.is_some());
        let tls = (encryption != Encryption::None).then(|| credentials.tls());
        Ok(Self {
            sockets: Vec::new(),
            address: address.clone(),
            port,
            endpoint,
            token,
            encryption,
            tls: tls.transpose()?,
            credentials,
        })
    }

    /// Returns the proxy for this target, or `None` if it is reached directly.
    pub(crate) fn proxy(&self) -> Option<Proxy> {
        dial::proxy(&self.endpoint, self.tls.is_some())
    }

    /// Opens a test connection to check that the target works. The returned stream cannot be used
    /// for requests.
    pub(crate) async fn probe(&self) -> Result<Stream, DialError> {
        let mut stream = self.dial().await?;
        dial::probe(&mut stream).await?;
        Ok(stream)
    }

    /// Opens a connection for a client of HTTP/2, and returns it with the origin of its requests.
    pub(crate) async fn stream(&self) -> anyhow::Result<(Stream, Uri)> {
        // Plain text on a port for TLS would otherwise fail with an error that says nothing.
        if self.encryption == Encryption::None {
            self.probe().await?;
        }
        let stream = self.dial().await?;
        let is_tls = matches!(stream, Stream::Right(_));
        self.authorization(is_tls)?;
        Ok((stream, self.origin(is_tls)?))
    }

    async fn dial(&self) -> Result<Stream, DialError> {
        match dial::open(&self.endpoint, &self.sockets, self.tls.as_ref()).await {
            Err(DialError::NoTls) if self.encryption == Encryption::IfOffered => {
                dial::open(&self.endpoint, &self.sockets, None).await
            }
            opened => opened,
        }
    }

    fn origin(&self, is_tls: bool) -> anyhow::Result<Uri> {
        let scheme = if is_tls { "https" } else { "http" };
        Ok(format!("{scheme}://{}", self.endpoint).parse()?)
    }

    /// Returns this target, restricted to one IP address of its name. The certificate is still
    /// checked against the name.
    pub(crate) fn at(&self, socket: SocketAddr) -> Self {
        Self {
            sockets: vec![socket],
            ..self.clone()
        }
    }

    /// Returns the distinct IP addresses of the target, or none if a proxy resolves its name.
    pub(crate) async fn resolve(&self) -> Result<Vec<SocketAddr>, DialError> {
        if self.proxy().is_some() || !self.sockets.is_empty() {
            return Ok(self.sockets.clone());
        }
        let found = IndexSet::<SocketAddr>::from_iter(dial::resolve(&self.endpoint).await?);
        Ok(found.into_iter().collect())
    }

    pub(crate) async fn connect(&self) -> anyhow::Result<Connection> {
        // The future is boxed because every command contains it several times.
        Box::pin(choice::connect(self))
            .await
            .map_err(|error| self.explain(error))
    }

    /// Connects to the first IP address that accepts, without choosing among nodes.
    pub(crate) async fn open(&self) -> Result<Connection, DialError> {
        let is_tls = matches!(self.probe().await?, Stream::Right(_));
        let opening = async {
            let authorization = self.authorization(is_tls)?;
            let builder = self.builder(is_tls)?;
            let connector = self.connector(is_tls);
            let channel = builder.connect_with_connector(connector).await?;
            anyhow::Ok(Connection::new(channel, authorization))
        };
        opening
            .await
            .map_err(|error| DialError::Broken(io::Error::other(format!("{error:#}"))))
    }

    /// Returns the interceptor that adds the token. Warns if the token would cross the network in
    /// plain text.
    fn authorization(&self, is_tls: bool) -> anyhow::Result<Authorization> {
        if !is_tls && self.token.is_some() && !self.endpoint.is_loopback() {
            let endpoint = &self.endpoint;
            warn_once(&format!(
                "the token is sent to {endpoint} without encryption; use https:// and --ca"
            ));
        }
        let header = self.token.as_deref().map(bearer).transpose()?;
        Ok(Authorization(header))
    }

    fn builder(&self, is_tls: bool) -> anyhow::Result<transport::Endpoint> {
        let endpoint = &self.endpoint;
        // With https here, tonic would add TLS of its own.
        let builder =
            Channel::from_shared(format!("http://{endpoint}"))?.origin(self.origin(is_tls)?);
        Ok(match self.port {
            Port::Admin => builder.timeout(ADMIN_TIMEOUT),
            Port::Client => builder,
        })
    }

    fn connector(
        &self,
        is_tls: bool,
    ) -> impl Service<Uri, Response = TokioIo<Stream>, Error = DialError, Future = Dialing> + use<>
    {
        let endpoint = self.endpoint.clone();
        let tls = self.tls.clone().filter(|_| is_tls);
        let sockets = self.sockets.clone();
        tower::service_fn(move |_: Uri| {
            let endpoint = endpoint.clone();
            let sockets = sockets.clone();
            let tls = tls.clone();
            async move {
                dial::open(&endpoint, &sockets, tls.as_ref())
                    .await
                    .map(TokioIo::new)
            }
            .boxed()
        })
    }

    fn explain(&self, error: DialError) -> anyhow::Error {
        let address = &self.address;
        match (&error, self.port) {
            (DialError::Connect(cause), Port::Admin) if self.endpoint.port != 443 => {
                anyhow::anyhow!(
                    "no node responds at {address} ({cause}); is it running, and is this its admin \
                 address? It listens only on 127.0.0.1, unless listen.admin says otherwise. Name \
                 another with --node or WEIR_NODE"
                )
            }
            _ => anyhow::anyhow!("cannot connect to {address}: {error}"),
        }
    }
}

/// Sends a plain HTTP request, and returns the status and the text of the response.
pub(crate) async fn request_page(
    connection: &Connection,
    method: Method,
    path: &str,
) -> anyhow::Result<(StatusCode, String)> {
    let request = http::Request::builder().method(method).uri(path);
    let response = connection
        .clone()
        .oneshot(request.body(Body::empty())?)
        .await?;
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_PAGE_BYTES)
        .collect()
        .await;
    let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
    Ok((status, String::from_utf8_lossy(&body).into_owned()))
}

/// Adds the caller's token to each request.
#[derive(Clone, Default)]
pub struct Authorization(Option<MetadataValue<Ascii>>);

impl Interceptor for Authorization {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            let metadata = request.metadata_mut();
            metadata.insert("authorization", token.clone());
        }
        Ok(request)
    }
}

fn bearer(token: &str) -> anyhow::Result<MetadataValue<Ascii>> {
    let mut value: MetadataValue<Ascii> = format!("Bearer {token}").parse()?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::{Encryption::*, *};

    #[test]
    fn tls_is_used_wherever_the_caller_could_expect_it() {
        for (address, port, has_ca, has_token, expected) in [
            ("grpcs://cache:1", Port::Admin, false, false, Required),
            ("https://127.0.0.1:1", Port::Client, false, true, Required),
            ("cache:1", Port::Admin, true, true, Required),
            ("127.0.0.1:1", Port::Admin, true, false, Required),
            ("cache:1", Port::Client, false, true, Required),
            ("cache:1", Port::Client, false, false, IfOffered),
            ("cache:1", Port::Admin, false, true, Required),
            ("http://cache:1", Port::Admin, true, true, IfOffered),
            ("http://cache:1", Port::Client, false, true, None),
            ("cache:1", Port::Admin, false, false, None),
            ("localhost:1", Port::Admin, false, true, None),
            // The default address, with WEIR_CA set for another cluster.
            ("http://127.0.0.1:8982", Port::Admin, true, true, None),
        ] {
            let endpoint = Address::from(address.to_owned()).parse(1).unwrap();
            let chosen = Encryption::choose(&endpoint, port, has_ca, has_token);
            assert_eq!(chosen, expected, "{address} {port:?} {has_ca} {has_token}");
        }
    }
}
