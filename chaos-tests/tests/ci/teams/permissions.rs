//! Protects: every kind of caller gets exactly its permissions on every route, and learns nothing
//! of a private instance. A route without a row in [`ROUTES`] fails a test.

use std::{collections::BTreeSet, fs};

use anyhow::{Result, anyhow, ensure};
use prost::Message;
use serde_json::json;
use tonic::Code;
use weir_chaos_tests::{
    Trial,
    harness::{
        program,
        support::{ensure_contains, run_weir},
        wait::{eventually, until},
    },
    workloads::{load::content::Digest, requests},
};

use self::{Level::*, Scope::*};
use super::{STEP_TIMEOUT, TIMEOUT, Visitor, create_token, sign_in, start_public, trusting};

#[derive(Clone, Copy, PartialEq, PartialOrd, Debug)]
enum Level {
    Nothing,
    Pull,
    Store,
    Push,
    Admin,
}

/// Where a route needs its permission.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Instance,
    /// In the instance, except that admins may view and pin in every instance.
    InstanceOrAdmin,
    Cluster,
    /// In any instance. The response omits the others.
    Anywhere,
    /// In the instance. A caller who may view the cluster gets a filtered response instead.
    InstanceOrViewer,
    /// The route is served only to other nodes.
    PeerPort,
}

/// The permission that each route needs. HTTP routes are `METHOD:PATH`, in which `@` is the
/// instance and `#` a hash. The name of a gRPC service precedes its methods. On the peer port, the
/// name covers all methods of the service.
const ROUTES: &[(Scope, Level, &str)] = &[
    (Instance, Nothing, "Capabilities GetCapabilities ReferenceStorage Status Login BeginLogin FinishLogin
         GET:/ GET:/status GET:/healthz GET:/readyz GET:/readyz/quorum GET:/ui GET:/ui/login
         GET:/ui/signin GET:/ui/callback?state=terminal.x GET:/ui/connect GET:/ui/ca.pem
         POST:/ui/logout"),
    (Instance, Pull, "ContentAddressableStorage FindMissingBlobs BatchReadBlobs GetTree SplitBlob ByteStream Read
         ActionCache GetActionResult Fetch FetchBlob FetchDirectory ReferenceStorage GetReference
         Withdrawals CheckCopy
         GET:/@/cas/# HEAD:/@/cas/# GET:/@/ac/# HEAD:/@/ac/# GET:/kv/@/a HEAD:/kv/@/a
         PROPFIND:/kv/@/a GET:/kv/@/v8/artifacts/# GET:/kv/@/v8/artifacts/status"),
    (Instance, Store, "ContentAddressableStorage BatchUpdateBlobs SpliceBlob ByteStream Write QueryWriteStatus
         PUT:/@/cas/#"),
    (Instance, Push, "ActionCache UpdateActionResult Push PushBlob PushDirectory ReferenceStorage UpdateReference
         PUT:/@/ac/# PUT:/kv/@/a DELETE:/kv/@/a MKCOL:/kv/@/b/ PUT:/kv/@/v8/artifacts/#"),
    (InstanceOrAdmin, Pull, "Admin ExplainResult Browse FindArtifacts FindPrevious PeekBlobs GET:/ui/ GET:/ui/project
         GET:/ui/find GET:/ui/element GET:/ui/artifact GET:/ui/action GET:/ui/files GET:/ui/compare
         GET:/ui/rebuilds GET:/ui/build GET:/ui/space GET:/ui/releases
         GET:/ui/release GET:/ui/download"),
    (InstanceOrAdmin, Push, "Pins AddPin RemovePins PreviewRemovePins"),
    (Cluster, Pull, "Admin Status Plan ListResults GetRetention
         GET:/metrics GET:/ui/dashboard GET:/ui/search"),
    (Cluster, Admin, "Admin CreateJoinToken RevokeJoinTokens RotateCa Drain Remove Relabel Settle Apply RemoveRefs
         RestoreRefs ReadBlobs PurgeBlobs ListPurges LiftPurges PurgeResults SetRetention
         PlanRetention GetAccess SetAccess GetTokens EditTokens Scrub Finalize Tail Diagnostics
         AddUpstream RemoveUpstream ListUpstreams GetArchive SetArchive RemoveArchive SyncArchive
         VerifyArchive VerifyRefs History Revert Blocks
         Backups WriteBackup PrepareRestore InspectValues RestorePins RestoreBlocks"),
    (Anywhere, Pull, "GET:/ui/builds Admin ListRefs ListRemoved History ListHistory"), (InstanceOrViewer, Push, "Pins ListPins"), (PeerPort, Admin, "Peer Raft Acme BuildLogs CaRotation Joining"),
];

/// The services in the protocol files that no port serves.
const UNSERVED: [&str; 2] = ["Execution", "Operations"];

const RULES: &str = "
instance = [
  { name = 'skunk', cas = 'isolated' },
  { name = 'own', cas = 'shared' },
  { name = 'own/mr', fallback = 'own' },
]
rule = [
  { who = 'token:ci:*', claims = { project_id = 5 }, instance = ['skunk', 'kv/skunk'], may = 'push' },
  { who = 'anyone', instance = ['skunk', 'kv/skunk'], may = 'nothing' },
  { who = 'certificate:ci', may = 'push' },
  { who = 'token:ci:*', claims = { project_id = 1, ref_protected = true }, instance = ['own', 'kv/own'], may = 'push' },
  { who = 'token:ci:*', claims = { project_id = 1 }, instance = 'own/mr/{user_id}', may = 'push' },
  { who = 'token:ci:*', claims = { project_id = 1 }, instance = ['own', 'kv/own'], may = 'pull' },
  { who = 'person:staff:*', claims = { groups = 'operators' }, may = 'admin' },
  { who = 'person:staff:*', claims = { groups = 'developers' }, instance = ['own', 'kv/own'], may = 'pull' },
]";

/// Returns the path, service name and method name of every gRPC method.
fn methods() -> Vec<(String, String, String)> {
    let files = prost_types::FileDescriptorSet::decode(weir_proto::DESCRIPTORS).unwrap();
    let mut methods = Vec::new();
    for file in &files.file {
        for service in file
            .service
            .iter()
            .filter(|service| !UNSERVED.contains(&service.name()))
        {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                methods.push((path, service.name().into(), method.name().into()));
            }
        }
    }
    methods
}

fn rows() -> Vec<(Scope, Level, String)> {
    let methods = methods();
    let mut rows = Vec::new();
    let mut service = "";
    for &(scope, level, words) in ROUTES {
        for word in words.split_whitespace() {
            if word.contains(':') {
                rows.push((scope, level, word.replace(':', " ")));
            } else if methods.iter().any(|method| method.1 == word) {
                service = word;
            }
            let named = methods
                .iter()
                .filter(|method| method.1 == service && (method.2 == word || scope == PeerPort));
            rows.extend(named.map(|route| (scope, level, route.0.clone())));
        }
    }
    rows
}

#[test]
fn every_route_has_a_row() -> Result<()> {
    let rows = rows();
    let known: BTreeSet<_> = rows
        .iter()
        .flat_map(|row| row.2.split([' ', '?']))
        .collect();
    let mut routes: Vec<_> = methods().into_iter().map(|method| method.0).collect();
    // The HTTP routes are the string literals where requests are dispatched.
    for (file, prefix) in [
        ("web/src/ui/mod.rs", "/ui/"),
        ("protocols/src/http/mod.rs", ""),
        ("protocols/src/http/values.rs", ""),
        ("admin/src/pages.rs", ""),
        ("admin/src/public.rs", ""),
        ("admin/src/dashboard/mod.rs", ""),
    ] {
        let text = fs::read_to_string(program::workspace().join("node").join(file))?;
        let before = routes.len();
        for line in text.lines() {
            let is_method = |word: &&str| {
                !prefix.is_empty() || word.bytes().all(|byte| byte.is_ascii_uppercase())
            };
            let patterns = line
                .split_once("=>")
                .unwrap_or_default()
                .0
                .split('"')
                .skip(1)
                .step_by(2);
            routes.extend(
                patterns
                    .filter(is_method)
                    .map(|pattern| format!("{prefix}{pattern}")),
            );
            routes.extend(
                line.split(".route(\"")
                    .skip(1)
                    .filter_map(|route| route.split('"').next())
                    .map(String::from),
            );
        }
        ensure!(
            routes.len() > before,
            "{file} no longer dispatches requests"
        );
    }
    // On the admin port, `/search` is another name of `/ui/search`.
    routes.retain(|route| {
        !known.contains(&**route) && !["/ui/{page}", "/search"].contains(&&**route)
    });
    ensure!(routes.is_empty(), "these routes have no row: {routes:?}");
    Ok(())
}

fn field(number: u32, value: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &value.as_ref().to_vec(), &mut encoded);
    encoded
}

/// Returns a request that is valid, since arguments are checked before permissions.
fn message(path: &str, instance: &str) -> Vec<u8> {
    let blob = Digest::of(b"");
    let hash = blob.hex();
    let uri = "urn:test";
    let name = field(1, instance);
    let digest = field(1, &hash);
    match path.rsplit('/').next().unwrap_or_default() {
        "ListPins" => field(4, instance),
        "ExplainResult" | "CheckCopy" => name,
        "AddPin" | "RemovePins" | "PreviewRemovePins" => {
            field(1, [field(1, uri), field(4, instance)].concat())
        }
        _ if path.starts_with("/weir.") && !path.contains("Browse") => Vec::new(),
        "Read" => field(1, format!("{instance}/blobs/{hash}/0")),
        "Write" | "QueryWriteStatus" => field(1, format!("{instance}/uploads/1/blobs/{hash}/0")),
        "GetTree" | "SplitBlob" | "GetActionResult" => [name, field(2, digest)].concat(),
        "SpliceBlob" => [name, field(2, &digest), field(3, &digest)].concat(),
        "UpdateActionResult" => [name, field(2, digest), field(3, "")].concat(),
        "FetchBlob" | "FetchDirectory" => [name, requests::fetch(&[uri]).encode_to_vec()].concat(),
        "PushBlob" | "PushDirectory" => [name, field(2, uri), field(5, digest)].concat(),
        "GetReference" => [name, field(2, "a/b/c")].concat(),
        "UpdateReference" => [name, field(2, "a/b/c"), field(3, digest)].concat(),
        _ => name,
    }
}

fn is_served(caller: &Visitor, scope: Scope, route: &str, instance: &str) -> Result<bool> {
    if route.starts_with('/') {
        let code = caller.call(route, &message(route, instance))?;
        return Ok(match scope {
            PeerPort => code != Code::Unimplemented,
            _ => ![Code::PermissionDenied, Code::Unauthenticated].contains(&code),
        });
    }
    let mut route = route
        .replace('@', instance)
        .replace('#', &Digest::of(b"").hex());
    if route.contains("/ui/") && !route.contains('?') {
        route += &format!("?instance={instance}");
    }
    Ok(![401, 403].contains(&caller.send(&route, "")?.status().as_u16()))
}

#[test]
fn every_kind_of_caller_has_its_permissions_on_every_route() {
    Trial::run("permissions", TIMEOUT, |trial| {
        let (fleet, provider) = start_public(trial, RULES)?;
        fleet.certs(&["client", "ci"])?;
        let anonymous = || Visitor::of(&fleet, 0);
        let token =
            |options| anyhow::Ok(anonymous()?.with_token(&create_token(&fleet, 0, options)?));
        let job = |claims| anyhow::Ok(anonymous()?.with_token(&provider.job_token(claims)?));
        let person = |group: &str| {
            provider.state.lock().claims = json!({"sub": group, "groups": [group]});
            sign_in(&fleet, &provider, str::to_owned)?.map_err(|page| anyhow!(page))
        };
        let expired = token("old --may admin --expires 10s")?;
        let operator = person("operators")?;
        // Each caller has a permission in the instance `own`, and one in the cluster.
        let callers = [
            ("anonymous", anonymous()?, Nothing, Nothing),
            (
                "unknown token",
                anonymous()?.with_token("wrong"),
                Nothing,
                Nothing,
            ),
            ("token without a rule", token("plain")?, Nothing, Nothing),
            (
                "revoked token",
                token("gone --may admin")?,
                Nothing,
                Nothing,
            ),
            ("pull token", token("pull --may pull")?, Pull, Pull),
            ("store token", token("store --may store")?, Store, Store),
            ("push token", token("push --may push")?, Push, Push),
            (
                "certificate",
                Visitor::with_certificate(&fleet, 0, Some("ci"))?,
                Push,
                Push,
            ),
            (
                "protected branch",
                job(json!({"project_id": "1", "ref_protected": "true"}))?,
                Push,
                Nothing,
            ),
            (
                "merge request",
                job(json!({"project_id": "1", "user_id": "7"}))?,
                Pull,
                Nothing,
            ),
            (
                "fork",
                job(json!({"project_id": "2", "ref_protected": "true", "groups": "operators"}))?,
                Nothing,
                Nothing,
            ),
            (
                "developer",
                anonymous()?.with_token(&person("developers")?),
                Pull,
                Nothing,
            ),
            ("operator", anonymous()?.with_token(&operator), Admin, Admin),
            (
                "cookie",
                anonymous()?
                    .with_cookie(&format!("weir_token={}", fleet.sessions()?.seal(&operator))),
                Admin,
                Admin,
            ),
            ("admin token", token("admin --may admin")?, Admin, Admin),
        ];
        run_weir(&fleet, 0, &["client-token", "revoke", "gone"])?;
        until("the expiry", STEP_TIMEOUT, || {
            Ok((expired.get("/kv/own/a")?.status() == 401).then_some(()))
        })?;
        let rows = rows();
        let mut wrong = Vec::new();
        let mut count = 0;
        for (name, caller, own, cluster) in
            callers
                .into_iter()
                .chain([("expired token", expired, Nothing, Nothing)])
        {
            for (scope, needed, route) in &rows {
                for (instance, here) in [("own", own), ("skunk", Nothing)] {
                    let has = match scope {
                        _ if name == "cookie" && !route.contains(" /ui/") => Nothing,
                        InstanceOrAdmin if cluster == Admin => Admin,
                        InstanceOrViewer if cluster >= Pull => Admin,
                        Instance | InstanceOrAdmin | InstanceOrViewer => here,
                        Anywhere => own,
                        Cluster => cluster,
                        PeerPort => Nothing,
                    };
                    count += 1;
                    if is_served(&caller, *scope, route, instance)? != (has >= *needed) {
                        wrong.push(format!("{name}, who has {has:?}: {route} in {instance}"));
                    }
                }
            }
        }
        trial.step(format!("{count} requests on {} routes", rows.len()));
        ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
        Ok(())
    });
}

#[test]
fn the_name_of_an_instance_is_hidden_from_callers_who_may_not_pull_from_it() {
    Trial::run("private-names", TIMEOUT, |trial| {
        let (fleet, provider) = start_public(trial, RULES)?;
        let job = Visitor::of(&fleet, 0)?
            .with_token(&provider.job_token(json!({"sub": "skunk-branch", "project_id": 5}))?);
        let push = [
            field(1, "skunk"),
            requests::push(&["urn:skunk"], Digest::of(b"")).encode_to_vec(),
        ]
        .concat();
        ensure!(job.call("/build.bazel.remote.asset.v1.Push/PushBlob", &push)? == Code::Ok);
        run_weir(
            &fleet,
            0,
            &[
                "ref",
                "pin",
                "urn:skunk",
                "--instance",
                "skunk",
                "--name",
                "1.0",
            ],
        )?;
        run_weir(
            &fleet,
            0,
            &["settings", "set", "refs.index_only=skunk/index"],
        )?;
        fleet.set_retention("[[rule]]\nname = 'month'\ninstance = 'skunk'\nkeep = '30d'")?;

        // Ending the isolation hides the release, which the status then reports.
        let rules = RULES.replace("'isolated'", "'shared'").replace(
            "'pull' },\n]",
            "'pull' },\n{ who = 'anyone', may = 'pull' }]",
        );
        let file = trial.dir().join("rules.toml").display().to_string();
        fs::write(&file, trusting(&fleet, &provider) + &rules)?;
        for more in [&["--dry-run"][..], &[]] {
            let printed = run_weir(&fleet, 0, &[&["access", "set", &file], more].concat())?;
            ensure_contains(&printed, "effect: anyone gains pull (had nothing)")?;
            ensure_contains(
                &printed,
                "1 pinned refs in instance \"skunk\" become hidden from all clients; their releases: 1.0",
            )?;
        }
        let visitor = |options| {
            anyhow::Ok(Visitor::of(&fleet, 0)?.with_token(&create_token(&fleet, 0, options)?))
        };
        let admin = visitor("admin --may admin")?;
        let outsider = visitor("outsider --may pull")?;
        eventually("the hidden pin and the usage", STEP_TIMEOUT, || {
            let status = admin.get("/status")?.into_body();
            ensure_contains(&status, "urn:skunk is pinned")
                .and(ensure_contains(&status, r#""name":"skunk""#))
        })?;
        ensure_contains(admin.get("/metrics")?.body(), "skunk-branch")?;
        for (_, _, route) in rows()
            .into_iter()
            .filter(|row| (row.1 <= Pull || row.0 == InstanceOrViewer) && !row.2.contains('@'))
        {
            let empty_message = if route.starts_with('/') {
                &[0; 5][..]
            } else {
                &[]
            };
            let response =
                outsider.send(&route.replace("search", "search?q=urn"), empty_message)?;
            ensure!(
                !format!("{response:?}").contains("skunk"),
                "{route}: {response:?}"
            );
        }
        Ok(())
    });
}
