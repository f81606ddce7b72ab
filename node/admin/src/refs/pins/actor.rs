//! The caller that acts on pins, and which refs and pins it may see and change.

use std::sync::Arc;

use tokio::sync::SemaphorePermit;
use tonic::Status;
use weir_auth::access::{Identity, Permission, Permit};
use weir_listener::listen::{Port, caller::Connection};
use weir_metadata::{Pin, PinId, RefKey, consensus::Consensus};

use crate::refs::{Refs, selection::PinReader};

/// Maximum number of pages of refs, or lists of blobs, that are read concurrently for clients. Each
/// client call scans all refs, and must not crowd out builds.
pub(crate) const MAX_CONCURRENT_CLIENT_CALLS: usize = 8;

pub(crate) enum Actor {
    /// An administrator, who can see and change everything.
    Operator,
    /// A caller that only reads, and can see all pins in the instances from which it may pull.
    Observer(Connection),
    /// A client, who can see and change its own pins in the instances to which it may push.
    Client(Connection),
}

impl Actor {
    /// Returns the actor for a request that changes pins.
    pub(super) fn changing(connection: Connection, instance: Option<&str>) -> Result<Self, Status> {
        match connection.check_operator(Permission::Admin) {
            Ok(()) => Ok(Self::Operator),
            Err(_) => Self::client(connection, instance),
        }
    }

    /// Returns the actor for a read-only request. On a client port, a CI job lists only its own
    /// pins, whether or not `listen.public_admin` is set.
    pub(super) fn reading(connection: Connection, instance: Option<&str>) -> Result<Self, Status> {
        match Self::changing(connection.clone(), instance) {
            Ok(client @ Self::Client(_)) if connection.port == Port::Client => Ok(client),
            _ if connection.is_operator() => Ok(Self::Observer(connection)),
            actor => actor,
        }
    }

    /// Returns a client actor. Fails unless the caller may push to the instance or, if none is
    /// given, to some instance.
    fn client(connection: Connection, instance: Option<&str>) -> Result<Self, Status> {
        let caller = connection.caller(instance.unwrap_or_default())?;
        if instance.is_none() && may_push_somewhere(&connection) {
            return Ok(Self::Client(connection));
        }
        match caller.check(Permission::Push)? {
            Permit::Keep => Ok(Self::Client(connection)),
            // Unlike a push, whose loss only costs a rebuild, a pin must not be dropped silently.
            Permit::Skip => Err(Status::permission_denied(format!(
                "{} needs permission to push in order to pin",
                connection.identity
            ))),
        }
    }

    /// Returns the owner to record for the pins that this actor adds. It is empty for operators.
    pub(super) fn owner(&self) -> String {
        match self {
            Self::Operator | Self::Observer(_) => String::new(),
            Self::Client(connection) => connection.identity.to_string(),
        }
    }

    pub(crate) fn is_client(&self) -> bool {
        matches!(self, Self::Client(_))
    }

    fn is_operator(&self) -> bool {
        match self {
            Self::Operator => true,
            Self::Observer(connection) => connection.is_operator(),
            Self::Client(_) => false,
        }
    }

    pub(crate) fn sees(&self, key: &RefKey) -> bool {
        match self {
            Self::Observer(connection) => connection.may_list(key),
            _ => self.sees_instance(&key.instance),
        }
    }

    pub(crate) fn sees_instance(&self, instance: &str) -> bool {
        match self {
            Self::Operator => true,
            Self::Observer(connection) => connection.may_see(instance),
            Self::Client(connection) => connection
                .verdict(instance)
                .is_ok_and(|verdict| verdict.may >= Some(Permission::Push)),
        }
    }

    /// Returns a reader of the pins that the actor may see and that meet a condition.
    pub(in crate::refs) fn pins_where(
        &self,
        consensus: &Arc<dyn Consensus>,
        condition: impl Fn(&PinId, &Pin) -> bool + Send + Sync + 'static,
    ) -> PinReader {
        let owner = self.is_client().then(|| self.owner());
        PinReader::matching(Arc::clone(consensus), move |id, pin| {
            owner.as_ref().is_none_or(|owner| id.owner == *owner) && condition(id, pin)
        })
    }
}

impl Refs {
    /// Waits for one of the [`MAX_CONCURRENT_CLIENT_CALLS`] permits unless the actor is an operator. The
    /// permit must not be held while waiting for the client.
    pub(crate) async fn client_permit(&self, actor: &Actor) -> Option<SemaphorePermit<'_>> {
        if actor.is_operator() {
            None
        } else {
            self.client_permits.acquire().await.ok()
        }
    }
}

fn may_push_somewhere(connection: &Connection) -> bool {
    let rules = connection.access.as_ref().map(|access| &access.rules);
    let identity = &connection.identity;
    let highest = rules.and_then(|rules| rules.highest_permission(identity, connection.local_port));
    highest >= Some(Permission::Push)
        && connection.is_secure
        && !matches!(identity, Identity::Rejected(_))
}
