//! Connection setup of the `weir` command, for other programs of the workspace.

use std::fmt;

use tonic::transport::{self, Channel};

use super::{
    Authorization, Connection, Port, Target,
    address::Address,
    credentials::CredentialArgs,
    dial::{DialError, Stream},
    introduction::introduce,
};

/// Opens any number of connections to one address that is known to work.
pub struct Dialer {
    target: Target,
    is_tls: bool,
    builder: transport::Endpoint,
    authorization: Authorization,
}

/// The reason why a [`Dialer`] could not be created for an address.
#[derive(Debug, thiserror::Error)]
pub enum DialerError {
    /// Nothing accepts connections at the address. This may be temporary.
    #[error("{0:#}")]
    Unreachable(anyhow::Error),
    /// The address, the credentials or the server are wrong.
    #[error("{0:#}")]
    Unusable(anyhow::Error),
}

impl Dialer {
    /// Checks the address of a client port, or of a load balancer in front of client ports, and
    /// returns a dialer for it.
    pub async fn client(url: &str, credentials: &CredentialArgs) -> Result<Self, DialerError> {
        Self::probe(url, Port::Client, credentials).await
    }

    /// Checks the address of an admin port, and returns a dialer for it.
    pub async fn admin(url: &str, credentials: &CredentialArgs) -> Result<Self, DialerError> {
        Self::probe(url, Port::Admin, credentials).await
    }

    /// Returns a new channel, which connects on first use and reconnects after a failure. Its
    /// requests need the [`authorization`](Self::authorization).
    pub fn channel(
        &self,
        configure: impl FnOnce(transport::Endpoint) -> transport::Endpoint,
    ) -> Channel {
        let connector = self.target.connector(self.is_tls);
        configure(self.builder.clone()).connect_with_connector_lazy(connector)
    }

    pub fn authorization(&self) -> Authorization {
        self.authorization.clone()
    }

    /// Returns the caller's identity and highest permission in an instance, as `weir whoami` shows
    /// them. Fails if the node rejects the token.
    pub async fn whoami(&self, instance: &str) -> anyhow::Result<(String, String)> {
        let connection = Connection::new(self.channel(|builder| builder), self.authorization());
        let introduction = introduce(&connection, &self.target.address, instance).await?;
        match introduction.rejection {
            Some(reason) => anyhow::bail!("{self} rejects the token: {reason}"),
            None => Ok((introduction.identity, introduction.may)),
        }
    }

    async fn probe(
        url: &str,
        port: Port,
        credentials: &CredentialArgs,
    ) -> Result<Self, DialerError> {
        let address = Address::from(url.to_owned());
        let target = Target::new(&address, port, credentials).map_err(DialerError::Unusable)?;
        // `Target::explain` is not used here, because its advice names options of `weir`.
        let probed = target.probe().await.map_err(|error| {
            let explained = anyhow::anyhow!("cannot connect to {address}: {error}");
            match error {
                DialError::Connect(_) => DialerError::Unreachable(explained),
                _ => DialerError::Unusable(explained),
            }
        })?;
        let is_tls = matches!(probed, Stream::Right(_));
        Ok(Self {
            builder: target.builder(is_tls).map_err(DialerError::Unusable)?,
            authorization: target
                .authorization(is_tls)
                .map_err(DialerError::Unusable)?,
            is_tls,
            target,
        })
    }
}

/// Formats the address without its password.
impl fmt::Display for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.target.address.fmt(f)
    }
}
