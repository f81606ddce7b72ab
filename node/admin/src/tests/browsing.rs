//! Protects: the pages show a viewer only what it may pull, escape everything that clients wrote,
//! and list everything exactly once. `long::browser` clicks through them with real builds.

use axum::{Router, body::Body};
use http::{HeaderMap, Request, StatusCode, request::Builder};
use http_body_util::BodyExt;
use tower::ServiceExt;
use weir_auth::access::{Access, AccessSource, Identity, Sessions, token_hash};
use weir_core::{Digest, blob::put_bytes, types::key::ActionKey};
use weir_listener::{
    build_log::Call,
    listen::{Port, caller::Connection, notes::Noted},
};
use weir_metadata::{
    RefKey, RefKind, RefValue,
    action_records::ResultEvent,
    consensus::{RemovedRefs, RemovedRefsSink},
    refs::artifact_name::{FORMATS, PREFIX},
    testing::commands::set_refs,
};
use weir_proto::cluster::{
    BuildClient, BuildEntry, Rules,
    build_entry::{Cache, Outcome},
};
use weir_reapi::inspect::testing::Memory;
use weir_web::{
    browse::{Browser, BrowserParts},
    ui::{self, UiParts, link::Link},
};

use super::*;
use crate::tests::confirmed;

/// Returns access rules under which the token `secret` may pull in `team`, and anybody in `public`.
fn rules() -> String {
    format!(
        "token = [{{ name = 'dev', sha256 = '{}' }}]
         rule = [{{ who = 'token:dev', instance = 'team', may = 'pull' }},
                 {{ who = 'anyone', instance = 'public', may = 'pull' }}]",
        token_hash("secret")
    )
}

/// Stands for the cookie of a browser that has logged in with the token `secret`.
const LOGGED_IN: (&str, &str) = ("session", "secret");

struct Site {
    cluster: Cluster,
    pages: Router,
    viewer: Connection,
    removed: RemovedRefsSink,
    _directory: tempfile::TempDir,
}

struct Reply {
    status: StatusCode,
    headers: HeaderMap,
    body: String,
}

const OPEN: &str = "rule = [{ who = 'anyone', may = 'admin' }]";

impl Site {
    fn new(rules: &str) -> Self {
        let cluster = Cluster::of(1, 1, 1);
        let admin = &cluster.admin;
        let directory = tempfile::tempdir().unwrap();
        let (removals, removed) = RemovalLog::open(directory.path().into());
        let browser = Browser::new(BrowserParts {
            consensus: admin.cluster.consensus.clone(),
            blobs: cluster.blobs.clone(),
            retention: admin.refs.retention.clone(),
            archive: admin.refs.archive.reader.clone(),
            results: admin.results.finder.clone(),
            removals,
            builds: admin.build_logs(),
        });
        let parts = UiParts {
            sign_in: weir_auth::access::SignIn::new(
                weir_auth::access::AccessSource::follow(admin.cluster.consensus.state()),
                admin.cluster.consensus.clone(),
            ),
            browser,
            me: NodeId(1),
            ca: admin.ca.clone(),
            usage: Arc::new(Default::default),
            push_failure: admin.push_failure(),
            client_port: 8980,
            has_client_tls: false,
            records_builds: true,
        };
        let viewer = Connection {
            port: Port::Client,
            local_port: 8980,
            address: Some(([192, 0, 2, 7], 7).into()),
            identity: Identity::Anonymous,
            is_secure: true,
            is_tls: true,
            route: Default::default(),
            access: AccessSource::fixed(Access::parse(rules).unwrap()).now(),
            notes: None,
            call: None,
            via: Default::default(),
        };
        let pages = ui::routes(parts, &Limits::new(&ApiConfig::default()));
        Self {
            cluster,
            pages,
            viewer,
            removed,
            _directory: directory,
        }
    }

    async fn set_ref(&self, key: RefKey, digest: Digest, pushed_at: u64) {
        let value = RefValue {
            digest,
            manifest: None,
            index_only: false,
            expire_at: None,
            pushed_at,
            pushed_by: "token:<i>ci".into(),
        };
        let push = set_refs(vec![key], value);
        self.cluster.consensus.propose(push).await.unwrap();
    }

    /// Pushes the artifact `os/ELEMENT/KEY`, and the same artifact under the key `weak`.
    async fn push(
        &self,
        instance: &str,
        (element, key): (&str, &str),
        files: &[(&str, &str)],
        at: u64,
    ) {
        let mut memory = Memory::default();
        let digest = memory.artifact((element, key), &[("<i>base", "00")], "", files);
        for bytes in memory.blobs.into_values() {
            put_bytes(&*self.cluster.blobs, bytes).await.unwrap();
        }
        for key in [key, "weak"] {
            let uri = format!("{PREFIX}os/{element}/{key}");
            self.set_ref(
                RefKey::new(RefKind::Blob, instance, uri, vec![]),
                digest,
                at,
            )
            .await;
        }
    }

    fn record_miss(&self, instance: &str, address: &str, name: &str) {
        let is_action = name.len() == 64;
        let entry = BuildEntry {
            cache: if is_action {
                Cache::Actions
            } else {
                Cache::Refs
            }
            .into(),
            outcome: Outcome::Absent.into(),
            name: name.into(),
            ..BuildEntry::default()
        };
        let log = self
            .cluster
            .admin
            .monitor
            .metrics
            .activity
            .builds()
            .unwrap();
        log.record(Call {
            client: BuildClient {
                identity: "anonymous".into(),
                invocation: String::new(),
                address: address.into(),
            },
            at_ms: (unix_now() + 60) * 1_000,
            noted: Noted {
                instance: Some(instance.into()),
                entry: Some(entry),
                ..Noted::default()
            },
            sent_bytes: 0,
            rejected: None,
            origin: &|| (address.into(), "<i>tool".into()),
        });
    }

    fn sessions(&self) -> &Sessions {
        &self.viewer.access.as_ref().unwrap().sessions
    }

    async fn send(&self, request: Builder, headers: &[(&str, &str)], body: &str) -> Reply {
        let request = headers
            .iter()
            .fold(request, |builder, header| match *header {
                ("session", token) => {
                    let sealed = self.sessions().seal(token);
                    builder.header("cookie", format!("other=1; weir_token={sealed}"))
                }
                (name, value) => builder.header(name, value),
            });
        let request = request
            .header("host", "cache.example")
            .extension(self.viewer.clone());
        let request = request.body(Body::from(body.to_owned())).unwrap();
        let (head, body) = self
            .pages
            .clone()
            .oneshot(request)
            .await
            .unwrap()
            .into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        Reply {
            status: head.status,
            headers: head.headers,
            body: String::from_utf8_lossy(&body).into_owned(),
        }
    }

    async fn get_with(&self, link: &str, headers: &[(&str, &str)]) -> Reply {
        let path = format!("/ui/{}", link.trim_start_matches("./"));
        self.send(Request::get(path), headers, "").await
    }

    /// Returns a page, after waiting until its background statistics are complete.
    async fn get(&self, link: &str) -> String {
        let is_counted =
            |text: &str| !text.contains("Counting now") && !text.contains("being counted");
        self.get_when(link, is_counted).await
    }

    async fn get_when(&self, link: &str, is_ready: impl Fn(&str) -> bool) -> String {
        for _ in 0..3_000 {
            let reply = self.get_with(link, &[]).await;
            assert_eq!(reply.status, StatusCode::OK, "{link}: {}", reply.body);
            if is_ready(&reply.body) {
                return reply.body;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{link} did not get ready");
    }

    /// Returns the links that start with `wanted`, on a page and on all following pages.
    async fn all_links(&self, first: &str, wanted: &str) -> Vec<String> {
        let mut found = Vec::new();
        let mut next = Some(first.to_owned());
        while let Some(link) = next {
            let page = self.get(&link).await;
            found.extend(
                links(&page, "href=\"")
                    .into_iter()
                    .filter(|link| link.starts_with(wanted)),
            );
            next = links(&page, "rel=\"next\" href=\"").pop();
        }
        found
    }
}

fn links(page: &str, after: &str) -> Vec<String> {
    let links = page
        .split(after)
        .skip(1)
        .filter_map(|rest| rest.split('"').next());
    links.map(|link| link.replace("&amp;", "&")).collect()
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn every_page_of_an_instance_needs_permission_to_pull_there() {
        let site = Site::new(&rules());
        for instance in ["team", "hidden"] {
            site.push(instance, ("app", "01"), &[("file", "content")], 1)
                .await;
            site.record_miss(instance, "192.0.2.9", "urn:wanted");
        }
        for page in [
            "?",
            "project?name=os&",
            "find?q=app&",
            "element?name=os/app&",
            "artifact?name=os/app/01&",
            "files?name=os/app/01&",
            "download?name=os/app/01&",
            "download?name=os/app/01&path=file&",
            "download?name=os/app/01&log=build&",
            "compare?old=os/app/01&new=os/app/weak&",
            "rebuilds?",
            "build?identity=anonymous&address=192.0.2.9&",
            "space?",
            "releases?",
        ] {
            let status = async |instance, headers| {
                site.get_with(&format!("{page}instance={instance}"), headers)
                    .await
                    .status
                    .as_u16()
            };
            let statuses = [
                status("team", &[LOGGED_IN][..]).await,
                status("team", &[]).await,
                status("hidden", &[LOGGED_IN]).await,
            ];
            assert_eq!(statuses, [200, 403, 403], "{page}");
        }
        for page in ["", "builds", "space", "releases"] {
            let body = site.get_with(page, &[LOGGED_IN]).await.body;
            assert!(!body.contains("instance=hidden"), "{page}");
            assert!(
                body.contains("token:dev") && !body.contains("Log in"),
                "{page}"
            );
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_guest_sees_only_the_builds_from_its_own_address() {
        let site = Site::new(&rules());
        for address in ["192.0.2.7", "192.0.2.9"] {
            site.record_miss("public", address, "urn:wanted");
        }
        let builds = site.all_links("builds", "./build?").await;
        assert!(
            builds.len() == 1 && builds[0].contains("192.0.2.7"),
            "{builds:?}"
        );
        assert!(site.get(&builds[0]).await.contains("never pushed"));
        let other = builds[0].replace("192.0.2.7", "192.0.2.9");
        assert_eq!(site.get_with(&other, &[]).await.status, 404);
        assert_eq!(site.get_with(&other, &[LOGGED_IN]).await.status, 200);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn instances_with_a_fallback_are_one_entry_however_many_there_are() {
        let site = Site::new(
            "instance = [{ name = 'a/mr', fallback = 'a' }, { name = 'os/mr', fallback = 'os' }]
             rule = [{ who = 'anyone', instance = 'os/mr/0', may = 'nothing' },
                     { who = 'anyone', instance = ['os', 'z'], may = 'pull' }]",
        );
        let authors =
            (0..520).flat_map(|number| [format!("a/mr/{number}"), format!("os/mr/{number}")]);
        for instance in authors.chain(["os", "os/mr-x", "z"].map(String::from)) {
            let key = RefKey::new(RefKind::Blob, instance, "urn:a", vec![]);
            site.set_ref(key, Digest::of(b"a"), 1).await;
        }
        let tabs = ["os", "os%2Fmr", "os%2Fmr-x", "z"].map(|text| format!("./?instance={text}"));
        let mut listed = site.all_links("", "./?instance=").await;
        listed.sort();
        listed.dedup();
        assert_eq!(listed, tabs);
        let members = site.all_links(&tabs[1], "./?instance=os%2Fmr%2F").await;
        assert_eq!(members.len(), 519);
        assert!(
            site.get("space?instance=os/mr")
                .await
                .contains("you may not pull")
        );
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_merge_request_is_compared_with_the_builds_of_its_fallback() {
        let site = Site::new(&format!(
            "instance = [{{ name = 'os/mr', fallback = 'os' }}]\n{OPEN}"
        ));
        site.push("os", ("app", "aa"), &[("bin", "main")], 1).await;
        site.push("os/mr/7", ("app", "bb"), &[("bin", "changed")], 2)
            .await;
        let page = site.get("compare?instance=os/mr/7&new=os/app/bb").await;
        assert!(page.contains("name=os%2Fapp%2Faa"), "{page}");
        let reverse = site
            .get_with("artifact?instance=os&name=os/app/bb", &[])
            .await;
        assert_eq!(reverse.status, 404);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_miss_is_explained_by_what_happened_before_it() {
        let site = Site::new(OPEN);
        let mut expected = Vec::new();
        for (name, why, reason) in [
            ("urn:a", "one of its blobs was evicted: no rule", "evicted"),
            ("urn:b", "an operator removed it: token:root", "removed"),
        ] {
            let keys = vec![RefKey::new(RefKind::Blob, "", name, vec![])];
            let why = why.into();
            let index = 1;
            (site.removed)(RemovedRefs { keys, why, index });
            site.record_miss("", "192.0.2.7", name);
            expected.push(reason);
        }
        for (at, refused, reason) in [
            (1, None, "evicted"),
            (2, Some("anonymous".into()), "push denied"),
            (u64::from(u32::MAX), None, "never pushed"),
        ] {
            let action = Digest::of(&at.to_le_bytes());
            let cache = &site.cluster.admin.results.finder.cache;
            cache.note(
                ActionKey::of("", action.into()),
                ResultEvent { at, refused },
            );
            site.record_miss("", "192.0.2.7", &action.hash_hex());
            expected.push(reason);
        }
        let build = site.all_links("builds", "./build?").await.remove(0);
        let page = site
            .get_when(&build, |page| page.contains("an operator"))
            .await;
        let reasons = page.split("<span class=\"tag\">").skip(1);
        let reasons = Vec::from_iter(reasons.filter_map(|rest| rest.split('<').next()));
        assert_eq!(reasons, expected);
        assert!(!page.contains("token:root"));
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_viewer_without_refs_starts_at_the_builds() {
        let site = Site::new(&rules());
        assert_eq!(
            site.get_with("", &[LOGGED_IN]).await.headers["location"],
            "builds"
        );
        assert_eq!(site.get_with("", &[]).await.status, 403);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_login_form_shows_an_error_only_after_a_failed_attempt() {
        let site = Site::new(&rules());
        for (headers, note) in [
            (&[][..], "Log in to see this page"),
            (&[("session", "revoked")], "Your session has ended"),
        ] {
            let Reply { status, body, .. } = site.get_with("space?instance=team", headers).await;
            assert_eq!(status, 403);
            assert!(
                body.contains(note) && !body.contains("role=\"alert"),
                "{body}"
            );
        }
        let attempt = site.send(Request::post("/ui/login"), &[], "token=wrong");
        assert!(attempt.await.body.contains("role=\"alert"));
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_home_page_says_when_pushes_fail() {
        let site = Site::new(OPEN);
        for (volume, expected) in [
            (VolumeState::Fenced, Some("pushes and uploads fail")),
            (VolumeState::Refusing, Some("the cache is full")),
            (VolumeState::Ok, None),
        ] {
            site.cluster.report.lock().unwrap().volume.set_state(volume);
            site.cluster.admin.monitor.poll_members().await;
            for page in ["", "builds"] {
                let body = site.get_with(page, &[]).await.body;
                assert_eq!(body.contains("At the moment"), expected.is_some(), "{body}");
                assert!(body.contains(expected.unwrap_or_default()), "{body}");
            }
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_login_needs_a_valid_token_from_a_form_of_this_site() {
        let site = Site::new(&rules());
        let log_in = async |headers: &[(&str, &str)], form: &str| {
            site.send(Request::post("/ui/login"), headers, form).await
        };
        let own = [("origin", "https://cache.example")];
        let reply = log_in(&own, "token=+secret%0A&page=space&query=instance%3Dteam").await;
        assert_eq!(reply.headers["location"], "./space?instance=team");
        let cookie = reply.headers["set-cookie"].to_str().unwrap();
        let (cookie, attributes) = cookie.split_once("; ").unwrap();
        assert_eq!(attributes, "Max-Age=604800; HttpOnly; SameSite=Lax; Secure");
        let sealed = cookie.strip_prefix("weir_token=").unwrap();
        assert_eq!(site.sessions().open(sealed).unwrap(), "secret");
        let elsewhere = log_in(&own, "token=secret&page=%2F%2Fevil.example").await;
        assert_eq!(elsewhere.headers["location"], "./");
        for (header, form) in [
            (own[0], "token=wrong"),
            (("origin", "https://evil.example"), "token=secret"),
            (("origin", "null"), "token=secret"),
            (("sec-fetch-site", "same-site"), "token=secret"),
        ] {
            let reply = log_in(&[header], form).await;
            assert!(reply.status.is_client_error(), "{header:?}");
            assert!(!reply.headers.contains_key("set-cookie"), "{header:?}");
        }
    }

    /// Follows every link from the first pages.
    #[tokio::test]
    #[ignore = "slow"]
    async fn what_clients_wrote_stays_text_on_every_page() {
        let site = Site::new(OPEN);
        let hostile = "<i>\"'&\u{202e}";
        let files = [
            (&*format!("{hostile}/{hostile}.html"), "<i>"),
            ("link", "-><i>"),
        ];
        site.push("<i>", (hostile, "01"), &files[1..], 1).await;
        site.push("<i>", (hostile, "<i>"), &files, 2).await;
        site.record_miss("<i>", "192.0.2.7", "urn:<i>");
        let mut unvisited = vec!["./".to_owned(), "./builds".to_owned()];
        let mut seen = std::collections::BTreeSet::new();
        let mut downloads = 0;
        while let Some(link) = unvisited.pop() {
            if !link.starts_with("./") || !seen.insert(link.clone()) {
                continue;
            }
            if link.starts_with("./download") {
                let headers = site.get_with(&link, &[]).await.headers;
                let disposition = headers["content-disposition"].to_str().unwrap();
                assert!(disposition.starts_with("attachment;") && !disposition.contains('<'));
                assert_eq!(disposition.matches('"').count(), 2, "{disposition}");
                assert_eq!(headers["content-type"], "application/octet-stream");
                assert_eq!(
                    headers["content-security-policy"],
                    "default-src 'none'; sandbox"
                );
                downloads += 1;
                continue;
            }
            let page = site.get(&link).await;
            // Values of form fields have to stay exact, and are not shown.
            let shown = page
                .split('<')
                .filter_map(|part| Some(part.split_once('>')?.1));
            let shown = String::from_iter(shown);
            assert!(!page.contains("<i>"), "{link}: {page}");
            assert!(!shown.contains(['\u{202e}', '\x1b']), "{link}: {shown}");
            unvisited.extend(links(&page, "href=\""));
        }
        assert!(downloads >= 5, "{seen:?}");
        for page in ["artifact", "files", "compare", "build", "space", "connect"] {
            assert!(
                seen.iter()
                    .any(|link| link.starts_with(&format!("./{page}?"))),
                "{page}"
            );
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn lists_have_each_name_once_whatever_lies_between() {
        let site = Site::new(OPEN);
        // As keys, `e1-x/` sorts before `e1/`, and `e10/` directly after it.
        let names = (0..60).flat_map(|number| [format!("e{number}"), format!("e{number}-x")]);
        let mut expected = Vec::new();
        for (number, name) in names.enumerate() {
            // Every combination of formats.
            let is_used = |(bit, _): &(usize, _)| (number % 7 + 1) >> bit & 1 == 1;
            for (_, (kind, prefix)) in FORMATS.iter().enumerate().filter(is_used) {
                for rest in ["/01", "/02", "", "/too/deep"] {
                    let key = RefKey::new(*kind, "", format!("{prefix}os/{name}{rest}"), vec![]);
                    site.set_ref(key, Digest::of(rest.as_bytes()), 1).await;
                }
            }
            let link = Link::to("element").with("instance", "");
            expected.push(link.with("name", format!("os/{name}")).to_string());
        }
        let mut listed = site.all_links("project?name=os", "./element").await;
        listed.sort();
        expected.sort();
        assert_eq!(listed, expected);
        assert_eq!(site.all_links("", "./project").await.len(), 1);
        assert_eq!(site.all_links("find?q=e59.bst", "./element").await.len(), 2);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn artifacts_are_listed_by_date_and_only_the_newest_are_kept_as_last() {
        let site = Site::new(OPEN);
        let key = |number: u64| Digest::of(&number.to_le_bytes()).hash_hex();
        for number in 0..60 {
            site.push("", ("app", &key(number)), &[], number).await;
        }
        let listed = site.all_links("element?name=os/app", "./artifact").await;
        let keys = listed.iter().map(|link| link[link.len() - 64..].to_owned());
        assert_eq!(Vec::from_iter(keys), Vec::from_iter((0..60).rev().map(key)));

        let text = "[[rule]]\nname = 'recent'\nkeep_last = 3\n".to_owned();
        site.cluster
            .admin
            .configuration
            .set_retention(Rules { text, revision: 0 }, &confirmed())
            .await
            .unwrap();
        for (age, link) in listed.iter().enumerate() {
            let is_kept = site.get(link).await.contains("the rule <b>recent");
            assert_eq!(is_kept, age < 3, "{age}");
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_connect_page_has_the_address_of_the_browser_and_the_needed_token() {
        let site = Site::new(&rules());
        let public = site.get("connect?tool=bazel&instance=public").await;
        assert!(
            public.contains("--remote_cache=grpcs://cache.example:443"),
            "{public}"
        );
        assert!(!public.contains("credential_helper"), "{public}");
        for private in ["instance=team", "instance=public&push=true"] {
            let page = site.get(&format!("connect?tool=bazel&{private}")).await;
            assert!(page.contains("credential_helper"), "{private}");
        }
    }
}

#[tokio::test]
async fn an_artifact_shows_its_own_history_as_text() {
    let site = Site::new(OPEN);
    let page = "artifact?name=os/app/aa";
    for (instance, content) in [("", "1"), ("team", "1"), ("team", "2")] {
        site.push(instance, ("app", "aa"), &[("file", content)], 1)
            .await;
    }
    assert!(!site.get(page).await.contains("Replaced"));
    site.push("", ("app", "aa"), &[("file", "2")], 2).await;
    let body = site.get(page).await;
    assert!(
        body.matches("Replaced").count() == 1 && !body.contains("<i>"),
        "{body}"
    );
}
