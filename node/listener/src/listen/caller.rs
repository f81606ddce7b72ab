//! Describes the caller of a request: the connection on which it arrived, the caller's identity,
//! and the instance that it names.

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use weir_auth::access::{AppliedAccess, Denied, Identity, Permission, Permit, Verdict};
use weir_core::{
    DigestFunction, Keyspace,
    types::instance_name::{InstanceError, InstanceScope},
};
use weir_metadata::{RefKey, refs::artifact_name::ArtifactName};
use weir_proto::cluster::{
    BuildEntry,
    build_entry::{Cache, Outcome},
};

use super::{
    admission::calls::Call,
    notes::{CallNotes, Noted},
    port::Port,
    proxies::Route,
    via::Via,
};

/// The connection on which a request arrived, and the identity of its sender. Each request carries
/// this as an extension.
#[derive(Clone, Debug)]
pub struct Connection {
    pub port: Port,
    /// The number of the local port that the client connected to.
    pub local_port: u16,
    /// The address of the client, or of an untrusted proxy in front of it.
    pub address: Option<SocketAddr>,
    pub identity: Identity,
    /// `true` if the traffic cannot be read or changed in transit, because it uses TLS, stays on
    /// this machine, or is declared safe in the configuration.
    pub is_secure: bool,
    /// `true` if the connection to this node uses TLS.
    pub is_tls: bool,
    pub route: Route,
    /// The access rules for this request, or `None` if this node has no rules that it can parse.
    pub access: Option<AppliedAccess>,
    /// What the handler reports about the call. It is `None` unless builds are recorded or `weir
    /// tail` is running.
    pub notes: Option<Arc<CallNotes>>,
    /// The clusters that have forwarded this request, if it comes from a mirror.
    pub via: Via,
    /// The call's admission state, or `None` until admission control has admitted the request.
    pub call: Option<Arc<Call>>,
}

/// The sender of a call, scoped to the instance that the call names. The functions of `service`
/// require one, so that no call can bypass the validation of its instance name.
#[derive(Clone, Debug)]
pub struct Caller {
    connection: Connection,
    scope: InstanceScope,
    /// The digest function that the call specifies, or `None` to use the instance's default.
    function: Option<DigestFunction>,
}

/// The error of a call that names an invalid instance. Each protocol converts it to its own status.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(transparent)]
pub struct InvalidInstance(#[from] InstanceError);

impl Connection {
    /// Validates an instance name, and returns the caller scoped to that instance.
    pub fn caller(&self, instance: impl Into<String>) -> Result<Caller, InvalidInstance> {
        let name = match &self.access {
            Some(access) => access.rules.canonical_instance(instance.into()),
            None => instance.into(),
        };
        Ok(self.within(InstanceScope::new(name)?))
    }

    /// Returns `true` if the client uses TLS, either to this node or to a proxy.
    pub fn is_https(&self) -> bool {
        self.route.is_https.unwrap_or(self.is_tls)
    }

    /// Evaluates the access rules for the sender in `instance`.
    pub fn verdict(&self, instance: &str) -> Result<Verdict, Denied> {
        let access = self.access.as_ref().ok_or(Denied::NoRules)?;
        let rules = &access.rules;
        Ok(rules.decide(&self.identity, self.local_port, instance))
    }

    /// Checks that the sender may inspect the cluster (`monitor` or `pull`) or change it (`admin`).
    /// On the admin port, root and the node's user are always allowed from the node's own machine,
    /// so that no rule can lock everybody out.
    pub fn check_operator(&self, permission: Permission) -> Result<(), Denied> {
        if self.is_local_operator() {
            return Ok(());
        }
        if self.port != Port::Admin {
            self.check_public_admin()?;
            self.check_credentials()?;
        }
        self.check(permission, "")
            .map(drop)
            .map_err(|denied| match denied {
                Denied::Unauthenticated(reason) if self.port == Port::Admin && self.is_local() => {
                    Denied::Unauthenticated(format!(
                        "{reason}, or run this as root or as the node's user"
                    ))
                }
                Denied::CutOff { .. } => Denied::CutOff { is_miss: false },
                denied => denied,
            })
    }

    /// Checks that the sender may query refs, results and the history. That takes only the
    /// permission to pull in some instance, so filter the response with [`Self::may_list`].
    pub fn check_reader(&self) -> Result<(), Denied> {
        let Err(denied) = self.check_operator(Permission::Pull) else {
            return Ok(());
        };
        if self.port != Port::Admin {
            self.check_public_admin()?;
        }
        match self.identity {
            Identity::Rejected(_) => Err(denied),
            _ if self.is_cut_off() => Err(denied),
            _ if self.highest_permission() >= Some(Permission::Pull) => Ok(()),
            _ => Err(denied),
        }
    }

    /// Checks that this client port serves the commands of the admin port to this connection.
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
        Ok(())
    }

    /// Checks that an operator on a client port has credentials that a stranger cannot get.
    fn check_credentials(&self) -> Result<(), Denied> {
        let rules = &self.access.as_ref().ok_or(Denied::NoRules)?.rules;
        let reason = match &self.identity {
            // An issuer such as GitHub signs tokens (`ISSUER:SUBJECT`) for anybody.
            Identity::Token(name) | Identity::Person(name)
                if name.contains(':') && !rules.names(&self.identity, self.local_port, "") =>
            {
                let reason = "operators need an access rule that names their OIDC token";
                return Err(Denied::Forbidden(reason.into()));
            }
            Identity::Token(_) | Identity::Person(_) | Identity::Certificate(_) => return Ok(()),
            Identity::Rejected(reason) => *reason,
            Identity::Expired => "the token has expired",
            Identity::Anonymous | Identity::Node(_) => {
                "on this port, operators need a token of this cluster or a client certificate"
            }
        };
        Err(Denied::Unauthenticated(reason.into()))
    }

    /// Returns `true` if the sender may inspect the cluster.
    pub fn is_operator(&self) -> bool {
        self.check_operator(Permission::Pull).is_ok()
    }

    /// Returns `true` if the sender may see the names of refs and results in `instance`.
    pub fn may_see(&self, instance: &str) -> bool {
        let is_admin = || {
            self.verdict("")
                .is_ok_and(|verdict| verdict.may == Some(Permission::Admin))
        };
        self.is_local_operator()
            || (is_admin() && !self.is_cut_off())
            || self.check(Permission::Pull, instance).is_ok()
    }

    /// Returns `true` if the metrics may name `instance` to the sender. For a caller that may only
    /// monitor, that takes a rule for the instance.
    pub fn may_monitor(&self, instance: &str) -> bool {
        let is_granted = |(own, general): (Verdict, Verdict)| {
            own.may.is_some() && (instance.is_empty() || own.rule != general.rule)
        };
        let verdicts = self.verdict(instance).ok().zip(self.verdict("").ok());
        self.may_see(instance) || verdicts.is_some_and(is_granted)
    }

    /// Returns `true` if a listing may show this ref to the sender. Where the sender may pull only
    /// because anyone may, it sees artifacts alone, as on the web pages. Other names can be the URLs
    /// of downloads, which may contain credentials.
    pub fn may_list(&self, key: &RefKey) -> bool {
        let identity = &self.identity;
        let instance = &key.instance;
        let is_named =
            |access: &AppliedAccess| access.rules.names(identity, self.local_port, instance);
        self.may_see(instance)
            && (ArtifactName::of(key).is_some()
                || self.is_operator()
                || self.access.as_ref().is_some_and(is_named))
    }

    /// Returns the fallback of an instance, if it has one that the sender may see.
    pub fn visible_fallback(&self, instance: &str) -> Option<String> {
        let fallback = self.access.as_ref()?.rules.fallback(instance);
        fallback.filter(|fallback| self.may_see(fallback))
    }

    /// Returns `true` if the sender could be anybody who can reach the port: it has no permission
    /// in any instance, or it is anonymous and may not upload.
    pub fn is_guest(&self) -> bool {
        let may = self.highest_permission();
        match self.identity {
            Identity::Rejected(_) | Identity::Expired => true,
            Identity::Anonymous => may < Some(Permission::Store) || !self.is_secure,
            Identity::Certificate(_)
            | Identity::Token(_)
            | Identity::Person(_)
            | Identity::Node(_) => may.is_none(),
        }
    }

    fn highest_permission(&self) -> Option<Permission> {
        let rules = &self.access.as_ref()?.rules;
        rules.highest_permission(&self.identity, self.local_port)
    }

    fn is_cut_off(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.is_cut_off)
    }

    pub(super) fn is_local_operator(&self) -> bool {
        self.port == Port::Admin && self.is_own_user()
    }

    /// Returns `true` if the sender is root or the node's own user, on the node's machine.
    pub(super) fn is_own_user(&self) -> bool {
        self.is_local() && !self.route.is_other_user
    }

    fn is_local(&self) -> bool {
        let is_loopback = |address: &SocketAddr| address.ip().to_canonical().is_loopback();
        self.route.trusted.is_none()
            && !self.route.is_remote
            && self.address.as_ref().is_some_and(is_loopback)
    }

    fn check(&self, permission: Permission, instance: &str) -> Result<Permit, Denied> {
        // The status and the metrics matter most when the quorum is lost.
        if self.is_cut_off() && permission > Permission::Monitor {
            let is_miss = permission == Permission::Pull;
            return Err(Denied::CutOff { is_miss });
        }
        let verdict = self.verdict(instance)?;
        let permit = verdict.check(permission, &self.identity, instance)?;
        if permit == Permit::Keep && permission > Permission::Pull && !self.is_secure {
            return Err(Denied::Insecure);
        }
        Ok(permit)
    }

    /// Updates the notes of the call, if they are being collected.
    pub fn note(&self, change: impl FnOnce(&mut Noted)) {
        if let Some(notes) = &self.notes {
            notes.write(change);
        }
    }

    /// Returns the caller scoped to an instance whose name is already validated.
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
    /// Returns this caller with the digest function that its call specifies, if any.
    pub fn hashing_by(self, function: Option<DigestFunction>) -> Self {
        Self { function, ..self }
    }

    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Records a lookup or a push in the call's notes. If the name is empty, the path of the HTTP
    /// request is used instead.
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

    /// Like [`Self::check_pull`], but returns `false` if this node gives only misses.
    pub fn is_served(&self) -> Result<bool, Denied> {
        match self.check_pull() {
            Err(Denied::CutOff { .. }) => Ok(false),
            checked => checked.map(|()| true),
        }
    }

    /// Checks that the caller has a permission in its instance. Use this for operations that write
    /// nothing.
    pub fn check(&self, permission: Permission) -> Result<Permit, Denied> {
        self.connection.check(permission, self.instance())
    }

    /// Checks that the caller may write in its instance, and returns whether to store or discard
    /// the data. Discarded writes are counted.
    pub fn permit(&self, permission: Permission) -> Result<Permit, Denied> {
        let permit = self.check(permission)?;
        if let (Permit::Skip, Some(access)) = (permit, &self.connection.access) {
            access.skipped.inc();
        }
        Ok(permit)
    }

    /// Returns the caller's effective permission in its instance, or `None` if it has no access.
    pub fn may(&self) -> Option<Permission> {
        let verdict = self.connection.verdict(self.instance()).ok()?;
        let limit = match (&self.connection.identity, self.connection.is_secure) {
            (Identity::Rejected(_), _) => return None,
            (_, true) => Permission::Admin,
            (_, false) => Permission::Pull,
        };
        verdict.may.map(|permission| permission.min(limit))
    }

    /// Returns this caller in the instance to which its lookups fall back, if it may pull there.
    pub fn fallback(&self) -> Option<Self> {
        let name = self
            .connection
            .access
            .as_ref()?
            .rules
            .fallback(self.instance())?;
        let caller = Self {
            scope: InstanceScope::new(name).ok()?,
            ..self.clone()
        };
        caller.check_pull().is_ok().then_some(caller)
    }

    /// Returns `true` if the caller's instance has a fallback. No rule retains what is written
    /// there, and it is evicted first.
    pub fn is_provisional(&self) -> bool {
        let access = self.connection.access.as_ref();
        access.is_some_and(|access| access.rules.fallback(self.instance()).is_some())
    }

    /// Returns `true` if an upstream for `prefix` may learn what the caller looks up.
    pub fn shares_upstreams(&self, prefix: &str) -> bool {
        let access = self.connection.access.as_ref();
        access.is_some_and(|access| access.rules.shares_upstreams(self.instance(), prefix))
    }

    /// Returns `true` if anonymous callers may read in the caller's instance.
    pub fn is_public(&self) -> bool {
        let connection = &self.connection;
        connection.access.as_ref().is_some_and(|access| {
            let port = connection.local_port;
            let instance = self.instance();
            access.rules.may_pull(&Identity::Anonymous, port, instance)
        })
    }

    /// Returns the keyspace of the blobs in the caller's instance. Every digest that the client
    /// sends is interpreted in this keyspace.
    pub fn keyspace(&self) -> Keyspace {
        let access = self.connection.access.as_ref();
        let space = access.map_or(Keyspace::SHARED, |access| {
            access.rules.keyspace(self.instance())
        });
        space.hashed_by(self.function.unwrap_or(space.function))
    }

    /// Returns the age at which entries in the caller's key-value space become misses, or `None`
    /// for no limit.
    pub fn max_age(&self) -> Option<Duration> {
        let access = self.connection.access.as_ref();
        access.and_then(|access| access.rules.max_age(self.instance()))
    }

    /// Returns the caller's identity as it appears in refs and logs.
    pub fn identity(&self) -> String {
        self.connection.identity.to_string()
    }

    /// Returns the name of the instance, which may be empty.
    pub fn instance(&self) -> &str {
        self.scope.name()
    }
}

/// Formats the connection for logs, as in `anonymous@192.0.2.7:41234`.
impl fmt::Display for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(f, "{}@{address}", self.identity),
            None => write!(f, "{}@{}", self.identity, self.port),
        }
    }
}

/// Formats the caller for logs, as in `anonymous@192.0.2.7:41234/main`.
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
        const OPEN: &str = "rule = [{ who = 'anyone', may = 'admin' }]";
        let operator = || Connection {
            address: Some(([127, 0, 0, 1], 7).into()),
            identity: Identity::Token("operator".into()),
            is_secure: true,
            is_tls: true,
            route: Route {
                has_public_admin: true,
                ..Route::default()
            },
            access: AccessSource::fixed(Access::parse(OPEN).unwrap()).now(),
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
        assert!(
            denial(|connection| connection.route.has_public_admin = false)
                .contains("public_admin = true")
        );
        assert!(
            denial(|connection| connection.identity = Identity::Anonymous).contains("need a token")
        );
        assert!(denial(|connection| connection.identity = Identity::Expired).contains("expired"));
        assert!(
            denial(|connection| connection.identity = Identity::Token("github:x".into()))
                .contains("OIDC")
        );
        assert!(denial(|connection| connection.is_tls = false).contains("TLS"));
        assert!(denial(|connection| connection.route.is_https = Some(false)).contains("TLS"));
        assert!(
            denial(
                |connection| (connection.is_tls, connection.route.is_https) = (false, Some(true))
            )
            .contains("TLS")
        );
    }

    #[test]
    fn whoever_may_pull_somewhere_lists_the_refs_of_those_instances() {
        let rules = "rule = [{ who = 'token:*', instance = 'private', may = 'pull' },
                             { who = 'anyone', instance = 'public', may = 'pull' }]";
        let reader = |identity| Connection {
            identity,
            is_secure: true,
            is_tls: true,
            route: Route {
                has_public_admin: true,
                ..Route::default()
            },
            access: AccessSource::fixed(Access::parse(rules).unwrap()).now(),
            ..connection()
        };
        let artifact = "urn:fdc:buildstream.build:2020:artifact:os/app/0f";
        let listed = |reader: &Connection, uri| {
            ["public", "private"].map(|instance| {
                reader.may_list(&RefKey::new(
                    weir_metadata::RefKind::Blob,
                    instance,
                    uri,
                    vec![],
                ))
            })
        };
        let developer = reader(Identity::Token("dev".into()));
        let visitor = reader(Identity::Anonymous);
        for reader in [&developer, &visitor] {
            assert!(reader.check_reader().is_ok() && !reader.is_operator());
        }
        assert_eq!(listed(&developer, artifact), [true, true]);
        assert_eq!(listed(&developer, "https://host/a?secret"), [false, true]);
        assert_eq!(listed(&visitor, artifact), [true, false]);
        assert_eq!(listed(&visitor, "https://host/a?secret"), [false, false]);
        assert!(
            reader(Identity::Rejected("unknown"))
                .check_reader()
                .is_err()
        );
        let mut closed = developer;
        closed.route.has_public_admin = false;
        assert!(closed.check_reader().is_err());
    }

    #[test]
    fn callers_without_rights_and_anonymous_readers_are_guests() {
        let known = || Identity::Token("ci".into());
        let public = "{ who = 'anyone', may = 'pull' }";
        let closed = "{ who = 'ca:*', may = 'push' }";
        let one_instance = "{ who = 'anyone', instance = 'a', may = 'nothing' },
                            { who = 'anyone', instance = 'b', may = 'store' }";
        let open = "{ who = 'anyone', may = 'admin' }";
        let shadowed = "{ who = 'anyone', may = 'nothing' }, { who = 'anyone', may = 'push' }";
        for (rules, identity, is_secure, is_guest) in [
            ("", Identity::Anonymous, true, true),
            (open, Identity::Anonymous, true, false),
            (open, Identity::Anonymous, false, true),
            (open, Identity::Rejected("expired"), true, true),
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
