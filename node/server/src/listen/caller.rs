//! Callers: the connection that a request came by, the identity behind it, and the
//! instance that it names.

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use weir_auth::access::{AppliedAccess, Denied, Identity, Permission, Permit, Verdict};
use weir_core::{DigestFunction, Keyspace};
use weir_proto::cluster::{
    BuildEntry,
    build_entry::{Cache, Outcome},
};

use super::{
    admission::calls::Call,
    instance::{InstanceError, InstanceScope},
    notes::{CallNotes, Noted},
    port::Port,
    proxies::Route,
    via::Via,
};

/// The connection that a request came by, and who has sent it. Each request carries it as
/// an extension.
#[derive(Clone, Debug)]
pub struct Connection {
    pub port: Port,
    /// Number of the port on this node.
    pub local_port: u16,
    /// Address of the client, or of a proxy in front of it that is not trusted.
    pub address: Option<SocketAddr>,
    pub identity: Identity,
    /// `true` if nobody in between can read or change what is sent: with TLS, on this
    /// machine, or where the configuration says so.
    pub is_secure: bool,
    /// `true` if the connection to this node uses TLS.
    pub is_tls: bool,
    pub route: Route,
    /// The rules for this request; none if this node has none that it can read.
    pub access: Option<AppliedAccess>,
    /// None unless builds are recorded or somebody runs `weir tail`.
    pub notes: Option<Arc<CallNotes>>,
    /// The clusters that have passed this request on, if it comes from a mirror.
    pub via: Via,
    /// None until admission control has counted the request.
    pub call: Option<Arc<Call>>,
}

/// The sender of a call, within the instance that the call names. The functions of
/// `service` take one, so that no call gets past the check of its instance name.
#[derive(Clone, Debug)]
pub struct Caller {
    connection: Connection,
    scope: InstanceScope,
    /// The digest function that the call names; none for that of the instance.
    function: Option<DigestFunction>,
}

impl Connection {
    /// The caller of one call that names this instance.
    pub fn caller(&self, instance: impl Into<String>) -> Result<Caller, InstanceError> {
        Ok(self.within(InstanceScope::new(instance)?))
    }

    /// `true` if the client uses TLS, to this node or to a proxy.
    pub fn is_https(&self) -> bool {
        self.route.is_https.unwrap_or(self.is_tls)
    }

    /// Verdict of the rules on the sender in an instance.
    pub fn verdict(&self, instance: &str) -> Result<Verdict, Denied> {
        let access = self.access.as_ref().ok_or(Denied::NoRules)?;
        let rules = &access.rules;
        Ok(rules.decide(&self.identity, self.local_port, instance))
    }

    /// Checks that an operator may look at the cluster (`pull`) or change it (`admin`).
    /// On the admin port, callers on the node's own machine always may, so that no rule can lock
    /// everybody out.
    pub fn check_operator(&self, right: Permission) -> Result<(), Denied> {
        if self.is_local_operator() {
            return Ok(());
        }
        if self.port != Port::Admin {
            self.check_public_admin()?;
        }
        self.check(right, "").map(drop)
    }

    /// Checks what a client port requires of operators in addition to their permission.
    fn check_public_admin(&self) -> Result<(), Denied> {
        let forbidden = |text: &str| Err(Denied::Forbidden(text.into()));
        if !self.route.has_public_admin {
            return forbidden(
                "this port serves only build tools; use the admin port, or set \
                 listen.public_admin = true on the node",
            );
        }
        // Any client can claim HTTPS in a header, so only a trusted proxy's claim counts.
        let is_verified = self.is_tls || self.route.trusted.is_some();
        if !(is_verified && self.is_https() && self.is_secure) {
            return forbidden(
                "listen.public_admin serves operators only over TLS; use https://, and list a \
                 proxy that terminates TLS in listen.trusted_proxies",
            );
        }
        let rules = &self.access.as_ref().ok_or(Denied::NoRules)?.rules;
        let reason = match &self.identity {
            // An issuer such as GitHub signs tokens (`ISSUER:SUBJECT`) for anybody.
            Identity::Token(name)
                if name.contains(':') && !rules.names(&self.identity, self.local_port) =>
            {
                return forbidden("operators need an access rule that names their OIDC token");
            }
            Identity::Token(_) | Identity::Certificate(_) => return Ok(()),
            Identity::Rejected(reason) => *reason,
            Identity::Expired => "the token has expired",
            Identity::Anonymous | Identity::Node(_) => {
                "on this port, operators need a token of this cluster or a client certificate"
            }
        };
        Err(Denied::Unauthenticated(reason.into()))
    }

    /// `true` for a caller who may look at the cluster.
    pub fn is_operator(&self) -> bool {
        self.check_operator(Permission::Pull).is_ok()
    }

    /// `true` if the caller may see the names of refs and results in an instance.
    pub fn may_see(&self, instance: &str) -> bool {
        let is_admin = || {
            self.verdict("")
                .is_ok_and(|verdict| verdict.may == Some(Permission::Admin))
        };
        self.is_local_operator() || is_admin() || self.check(Permission::Pull, instance).is_ok()
    }

    /// `true` if the sender may be anybody who can reach the port: it has no right in any instance,
    /// or no credentials and no right to upload.
    pub fn is_guest(&self) -> bool {
        let rules = self.access.as_ref().map(|access| &access.rules);
        let may = rules.and_then(|rules| rules.highest_right(&self.identity, self.local_port));
        match self.identity {
            Identity::Rejected(_) | Identity::Expired => true,
            Identity::Anonymous => may < Some(Permission::Store) || !self.is_secure,
            Identity::Certificate(_) | Identity::Token(_) | Identity::Node(_) => may.is_none(),
        }
    }

    fn is_local_operator(&self) -> bool {
        let is_local = |address: &SocketAddr| address.ip().to_canonical().is_loopback();
        self.port == Port::Admin
            && self.route.trusted.is_none()
            && !self.route.is_remote
            && self.address.as_ref().is_some_and(is_local)
    }

    fn check(&self, right: Permission, instance: &str) -> Result<Permit, Denied> {
        let verdict = self.verdict(instance)?;
        let permit = verdict.check(right, &self.identity, instance)?;
        if permit == Permit::Keep && right > Permission::Pull && !self.is_secure {
            return Err(Denied::Insecure);
        }
        Ok(permit)
    }

    /// Changes the notes of the call, if anybody reads them.
    pub fn note(&self, change: impl FnOnce(&mut Noted)) {
        if let Some(notes) = &self.notes {
            notes.write(change);
        }
    }

    /// The caller of a call whose instance name was checked already.
    pub fn within(&self, scope: InstanceScope) -> Caller {
        self.note(|noted| noted.instance = Some(scope.name().to_owned()));
        if let Some(call) = &self.call {
            call.enter_instance(self, scope.name());
        }
        Caller {
            connection: self.clone(),
            scope,
            function: None,
        }
    }
}

impl Caller {
    /// The same with the digest function that its call names, if it does.
    pub fn hashing_by(self, function: Option<DigestFunction>) -> Self {
        Self { function, ..self }
    }

    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Notes a lookup or a push. Without a name, the path of the HTTP request stands for it.
    pub fn note(&self, cache: Cache, outcome: Outcome, name: impl FnOnce() -> String) {
        self.connection.note(|noted| {
            noted.entry = Some(BuildEntry {
                cache: cache.into(),
                outcome: outcome.into(),
                name: name(),
                ..BuildEntry::default()
            });
        });
    }

    pub fn via(&self) -> &Via {
        &self.connection.via
    }

    /// Checks that the caller may read in its instance.
    pub fn check_pull(&self) -> Result<(), Denied> {
        self.check(Permission::Pull).map(drop)
    }

    /// Checks a right of the caller in its instance, before something that writes nothing.
    pub fn check(&self, right: Permission) -> Result<Permit, Denied> {
        self.connection.check(right, self.instance())
    }

    /// Checks that the caller may write in its instance, and says what to do with what it
    /// sends. Counts what is not kept.
    pub fn permit(&self, right: Permission) -> Result<Permit, Denied> {
        let permit = self.check(right)?;
        if let (Permit::Skip, Some(access)) = (permit, &self.connection.access) {
            access.skipped.inc();
        }
        Ok(permit)
    }

    /// The highest right of the caller in its instance; none if it may do nothing.
    pub fn may(&self) -> Option<Permission> {
        let verdict = self.connection.verdict(self.instance()).ok()?;
        let limit = match (&self.connection.identity, self.connection.is_secure) {
            (Identity::Rejected(_), _) => return None,
            (_, true) => Permission::Admin,
            (_, false) => Permission::Pull,
        };
        verdict.may.map(|right| right.min(limit))
    }

    /// `true` if anybody may read in its instance, without credentials.
    pub fn is_public(&self) -> bool {
        let connection = &self.connection;
        connection.access.as_ref().is_some_and(|access| {
            let (port, instance) = (connection.local_port, self.instance());
            let verdict = access.rules.decide(&Identity::Anonymous, port, instance);
            verdict.may >= Some(Permission::Pull)
        })
    }

    /// The keyspace of the blobs of its instance. Names of blobs that a client sends are taken
    /// into it, whatever is done with them.
    pub fn keyspace(&self) -> Keyspace {
        let access = self.connection.access.as_ref();
        let space = access.map_or(Keyspace::SHARED, |access| {
            access.rules.keyspace(self.instance())
        });
        space.hashed_by(self.function.unwrap_or(space.function))
    }

    /// The age from which on values of its space are misses; none for no limit.
    pub fn max_age(&self) -> Option<Duration> {
        let access = self.connection.access.as_ref();
        access.and_then(|access| access.rules.max_age(self.instance()))
    }

    /// The identity, as refs and logs have it.
    pub fn identity(&self) -> String {
        self.connection.identity.to_string()
    }

    /// Name of the instance; may be empty.
    pub fn instance(&self) -> &str {
        self.scope.name()
    }
}

/// For logs: `anonymous@192.0.2.7:41234`.
impl fmt::Display for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(f, "{}@{address}", self.identity),
            None => write!(f, "{}@{}", self.identity, self.port),
        }
    }
}

/// For logs: `anonymous@192.0.2.7:41234/main`.
impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.connection, self.instance())
    }
}

#[cfg(test)]
mod tests {
    use weir_auth::access::{Access, AccessSource};

    use super::*;

    fn connection() -> Connection {
        Connection {
            port: Port::Client,
            local_port: 8980,
            address: Some(([192, 0, 2, 7], 41_234).into()),
            identity: Identity::Anonymous,
            is_secure: false,
            is_tls: false,
            route: Default::default(),
            access: None,
            notes: None,
            call: None,
            via: Default::default(),
        }
    }

    #[test]
    fn logs_name_the_client_and_its_instance() {
        let connection = connection();
        let caller = connection.caller("main").unwrap();
        assert_eq!(caller.to_string(), "anonymous@192.0.2.7:41234/main");
        assert!(connection.caller("a//b").is_err());
        assert_eq!(caller.check_pull(), Err(Denied::NoRules));
    }

    #[test]
    fn a_client_port_gives_operator_rights_only_to_credentials_over_tls() {
        let operator = || Connection {
            address: Some(([127, 0, 0, 1], 7).into()),
            identity: Identity::Token("operator".into()),
            is_secure: true,
            is_tls: true,
            route: Route {
                has_public_admin: true,
                ..Route::default()
            },
            // Without rules, every caller has every permission.
            access: AccessSource::fixed(Access::default()).now(),
            ..connection()
        };
        assert_eq!(operator().check_operator(Permission::Admin), Ok(()));
        let denial = |change: fn(&mut Connection)| {
            let mut connection = operator();
            change(&mut connection);
            connection
                .check_operator(Permission::Pull)
                .unwrap_err()
                .to_string()
        };
        assert!(denial(|it| it.route.has_public_admin = false).contains("public_admin = true"));
        assert!(denial(|it| it.identity = Identity::Anonymous).contains("need a token"));
        assert!(denial(|it| it.identity = Identity::Expired).contains("expired"));
        assert!(denial(|it| it.identity = Identity::Token("github:x".into())).contains("OIDC"));
        assert!(denial(|it| it.is_tls = false).contains("TLS"));
        assert!(denial(|it| it.route.is_https = Some(false)).contains("TLS"));
        assert!(denial(|it| (it.is_tls, it.route.is_https) = (false, Some(true))).contains("TLS"));
    }

    #[test]
    fn callers_without_rights_and_anonymous_readers_are_guests() {
        let known = || Identity::Token("ci".into());
        let (public, closed) = (
            "{ who = 'anyone', may = 'pull' }",
            "{ who = 'ca:*', may = 'push' }",
        );
        let one_instance = "{ who = 'anyone', instance = 'a', may = 'nothing' },
                            { who = 'anyone', instance = 'b', may = 'store' }";
        let shadowed = "{ who = 'anyone', may = 'nothing' }, { who = 'anyone', may = 'push' }";
        for (rules, identity, is_secure, is_guest) in [
            ("", Identity::Anonymous, true, false),
            ("", Identity::Anonymous, false, true),
            ("", Identity::Rejected("expired"), true, true),
            (public, Identity::Anonymous, true, true),
            (public, known(), true, false),
            (closed, known(), true, true),
            (one_instance, Identity::Anonymous, true, false),
            (shadowed, known(), true, true),
        ] {
            let access = Access::parse(&format!("rule = [{rules}]")).unwrap();
            let connection = Connection {
                identity,
                is_secure,
                access: AccessSource::fixed(access).now(),
                ..connection()
            };
            assert_eq!(connection.is_guest(), is_guest, "{connection} by {rules}");
        }
    }
}
