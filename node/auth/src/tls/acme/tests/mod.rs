//! Protects: a node recovers from every error of the CA without wasting a certificate, follows the
//! CA's renewal window, and invalidates its old keys after a rotation.

mod scripted_ca;

use std::ops::Range;

use serde_json::{Value, json};
use tempfile::TempDir;
use weir_metadata::{
    Settings,
    testing::{MemoryConsensus, member},
};

use self::scripted_ca::{ScriptedCa, problem};
use super::*;
use crate::tls::{
    ClusterCa, PeerTlsMode, TlsConfig,
    authority::{Authority, Purpose},
};

const A: &str = "a.example";
const B: &str = "b.example";

/// One node and its CA, on a clock that the test advances.
struct Scene {
    ca: Arc<Mutex<ScriptedCa>>,
    consensus: Arc<MemoryConsensus>,
    cluster_ca: ClusterCa,
    domains: &'static [&'static str],
    tls: TlsConfig,
    dir: TempDir,
}

impl Scene {
    async fn new(domains: &'static [&'static str]) -> Self {
        let members = vec![(NodeId(1), member(1))];
        Self {
            ca: ScriptedCa::start().await,
            consensus: Arc::new(MemoryConsensus::founded(Settings::default(), members).unwrap()),
            cluster_ca: ClusterCa::create().unwrap(),
            domains,
            tls: TlsConfig::default(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn advance(&self, seconds: u64) {
        let mut ca = self.ca.lock();
        ca.now += seconds;
        self.consensus.set_now(ca.now);
    }

    /// Advances the clock by `seconds`, starts the node from its saved file, and runs one round.
    async fn run_after(&self, seconds: u64) -> Arc<Acme> {
        self.advance(seconds);
        let cluster = ClusterId(1);
        let me = NodeId(1);
        let state = self.consensus.state();
        let issued = self.cluster_ca.issue_for_clients(vec![A.into()]).unwrap();
        let peer_tls = NodeTls::new(
            PeerTlsMode::Required,
            &self.cluster_ca,
            (cluster, me),
            state,
        );
        let acme = Acme::open(AcmeParts {
            config: AcmeConfig {
                domains: self
                    .domains
                    .iter()
                    .map(|domain| (*domain).to_owned())
                    .collect(),
                directory: self.ca.lock().url.clone(),
                ..AcmeConfig::default()
            },
            cluster,
            me,
            file: self.dir.path().join("acme.json"),
            client_tls: Tls::load(&self.tls, Some(issued)).unwrap(),
            peer_tls: peer_tls.unwrap(),
            consensus: self.consensus.clone(),
        });
        acme.round(&mut Schedule::default(), &Task::new("acme"))
            .await;
        acme.save().await;
        acme
    }

    async fn problem_after(&self, seconds: u64) -> String {
        self.run_after(seconds).await.trouble().unwrap()
    }

    fn fail(&self, resource: &'static str, status: u16, body: Value) {
        self.ca.lock().fault = Some((resource, status, body));
    }

    fn heal(&self) {
        self.ca.lock().fault = None;
    }

    fn counts(&self, resources: [&str; 2]) -> [usize; 2] {
        resources.map(|resource| self.ca.lock().count(resource))
    }

    fn issued(&self) -> usize {
        self.ca.lock().issued.len()
    }
}

#[tokio::test]
async fn every_error_type_leads_to_recovery_or_advice() {
    for (kinds, accounts_and_orders, advice) in [
        (
            "badNonce orderNotReady rateLimited serverInternal",
            [1, 1],
            "",
        ),
        ("userActionRequired", [1, 1], "instructions"),
        ("alreadyRevoked badRevocationReason", [1, 2], ""),
        (
            "badCSR badSignatureAlgorithm compound malformed",
            [1, 2],
            "another CA",
        ),
        ("caa", [1, 2], "CAA records"),
        ("dns", [1, 2], "DNS records"),
        ("connection incorrectResponse tls", [1, 2], ":443"),
        (
            "rejectedIdentifier unsupportedIdentifier",
            [1, 2],
            "acme.domains",
        ),
        ("somethingNew", [1, 2], "acme.directory"),
        ("accountDoesNotExist unauthorized", [2, 2], ""),
        ("badPublicKey externalAccountRequired", [2, 2], "another CA"),
        ("invalidContact unsupportedContact", [2, 2], "acme.contact"),
    ] {
        for kind in kinds.split(' ') {
            let scene = Scene::new(&[A]).await;
            scene.fail("finalize", 400, problem(kind, "no"));
            let trouble = scene.problem_after(0).await;
            assert!(
                trouble.contains(kind) && trouble.contains(advice),
                "{trouble}"
            );
            scene.heal();
            assert_eq!(scene.problem_after(MINUTE).await, "", "{kind}");
            assert_eq!(
                scene.counts(["newAccount", "newOrder"]),
                accounts_and_orders,
                "{kind}"
            );
        }
    }
}

#[tokio::test]
async fn an_issued_certificate_survives_errors_and_restarts() {
    let scene = Scene::new(&[A]).await;
    for (resource, status, body, pause) in [
        ("finalize", 502, json!("<html>"), 0),
        ("certificate", 503, problem("rateLimited", "busy"), HOUR),
        ("order", 404, problem("malformed", "not found"), HOUR),
        ("certificate", 200, json!("truncated"), HOUR),
        ("newNonce", 500, json!(""), HOUR),
        ("", 503, problem("serverInternal", "maintenance"), 3 * DAY),
    ] {
        scene.fail(resource, status, body);
        assert_ne!(scene.problem_after(pause).await, "", "{resource}");
    }
    scene.heal();
    assert_eq!(scene.problem_after(HOUR).await, "");
    assert_eq!(scene.counts(["newOrder", "finalize"]), [1, 1]);
}

#[tokio::test]
async fn a_crash_during_issuance_loses_no_certificate() {
    let scene = Scene::new(&[A]).await;
    let issuance = async {
        while scene.issued() == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = issuance => {}
        _ = scene.run_after(0) => panic!("the round ended before the crash"),
    }
    assert_eq!(scene.problem_after(MINUTE).await, "");
    assert_eq!(scene.counts(["newOrder", "order"]), [1, 1]);
}

#[tokio::test]
async fn an_order_that_the_ca_has_lost_is_replaced() {
    for (status, pause) in [(404, HOUR), (500, DAY)] {
        let scene = Scene::new(&[A]).await;
        scene.fail("certificate", 503, json!(""));
        scene.run_after(0).await;
        scene.fail("order", status, json!(""));
        for _ in 0..3 {
            assert_ne!(scene.problem_after(pause).await, "");
        }
        assert_eq!(scene.problem_after(pause).await, "");
    }
}

#[tokio::test]
async fn the_cause_of_a_failure_is_reported_with_the_requested_pause() {
    let mut subproblem = problem("caa", "forbidden");
    subproblem["identifier"] = json!({"type": "dns", "value": A});
    for (resource, status, body, expected) in [
        (
            "newAccount",
            429,
            problem("rateLimited", "slow\u{1b}"),
            "the CA responded: slow\\u001b (rateLimited); next attempt in 2h",
        ),
        ("newOrder", 403, json!({"instance": "/terms"}), "see /terms"),
        (
            "newOrder",
            403,
            json!({"subproblems": [subproblem]}),
            "CAA records of a.example",
        ),
        ("", 200, json!({"newNonce": "a b"}), "malformed URL"),
        ("", 404, json!("<html>"), "HTTP status 404"),
    ] {
        let scene = Scene::new(&[A]).await;
        scene.ca.lock().retry_after = 2 * HOUR;
        scene.fail(resource, status, body);
        let trouble = scene.problem_after(0).await;
        assert!(trouble.contains(expected), "{trouble}");
    }
}

#[tokio::test]
async fn a_failing_name_expires_alone_and_returns_by_itself() {
    for (fault, advice) in [((B, ""), "b.example:443"), (("", B), "remove b.example")] {
        let scene = Scene::new(&[A, B]).await;
        let set = |fault| {
            let ca = &mut *scene.ca.lock();
            (ca.unreachable, ca.forbidden) = fault;
        };
        scene.run_after(0).await;
        set(fault);
        let trouble = scene.problem_after(60 * DAY).await;
        assert!(
            trouble.starts_with("the certificate for b.example is not renewed"),
            "{trouble}"
        );
        assert!(trouble.contains(advice), "{trouble}");
        assert!(
            scene
                .run_after(29 * DAY)
                .await
                .untrusted_domains()
                .is_empty()
        );
        assert_eq!(scene.run_after(2 * DAY).await.untrusted_domains(), [B]);
        assert_eq!(scene.issued(), 2);
        set(("", ""));
        let node = scene.run_after(HOUR).await;
        assert_eq!(node.trouble().unwrap(), "");
        assert_eq!(node.record.lock().certificates().count(), 1);
    }
}

#[tokio::test]
async fn renewal_follows_the_window_of_the_ca() {
    for (day, rejects_replacements) in [(1, false), (70, true)] {
        let scene = Scene::new(&[A]).await;
        let start = scene.ca.lock().now + day * DAY;
        scene.ca.lock().window = Some(start..start + HOUR);
        scene.ca.lock().rejects_replacements = rejects_replacements;
        scene.ca.lock().retry_after = if rejects_replacements { 0 } else { DAY };
        let node = scene.run_after(0).await;
        let mut schedule = Schedule::default();
        let task = Task::new("acme");
        for (seconds, issued) in [(day * DAY - 2, 1), (1, 1), (HOUR + 1, 2)] {
            scene.advance(seconds);
            node.round(&mut schedule, &task).await;
            assert_eq!((scene.issued(), &*node.trouble().unwrap()), (issued, ""));
        }
        let ca = scene.ca.lock();
        assert_eq!(
            ca.count("renewalInfo"),
            1 + usize::from(ca.retry_after == 0)
        );
        assert_eq!(ca.orders[1]["replaces"].is_null(), rejects_replacements);
    }
}

#[tokio::test]
async fn a_malformed_window_leaves_the_default_renewal_time() {
    let scene = Scene::new(&[A]).await;
    scene.ca.lock().window = Some(Range { start: 2, end: 1 });
    for (seconds, issued) in [(0, 1), (59 * DAY, 1), (DAY, 2)] {
        scene.run_after(seconds).await;
        assert_eq!(scene.issued(), issued);
    }
}

#[tokio::test]
async fn a_rotation_deactivates_at_once_and_revokes_after_the_replacement() {
    let mut scene = Scene::new(&[A]).await;
    scene.run_after(0).await;
    scene.cluster_ca = ClusterCa::create().unwrap();
    for (unreachable, resource, kind, requests) in [
        (A, "account", "badNonce", [3, 0]),
        (A, "account", "serverInternal", [4, 0]),
        ("", "revokeCert", "serverInternal", [5, 0]),
        ("", "revokeCert", "serverInternal", [5, 1]),
        ("", "revokeCert", "alreadyRevoked", [5, 2]),
        ("", "revokeCert", "alreadyRevoked", [5, 2]),
    ] {
        scene.ca.lock().unreachable = unreachable;
        scene.fail(resource, 400, problem(kind, ""));
        assert!(scene.run_after(HOUR).await.untrusted_domains().is_empty());
        assert_eq!(scene.counts(["account", "revokeCert"]), requests);
    }
}

#[tokio::test]
async fn the_expiry_of_a_file_counts_until_acme_has_replaced_all_its_names() {
    for names in [vec![A.to_owned()], vec![A.into(), B.into()]] {
        let mut scene = Scene::new(&[A]).await;
        let authority = Authority::open(scene.dir.path()).unwrap();
        let issued = authority.issue(Purpose::Server, &names, 5).unwrap();
        let file = scene
            .tls
            .certificate
            .insert(scene.dir.path().join("file.pem"));
        fs::write(file, issued.certificate + &issued.key).unwrap();
        scene.fail("", 503, json!(""));
        for is_served in [true, names.len() > 1] {
            let node = scene.run_after(MINUTE).await;
            let report = node.parts.client_tls.as_ref().unwrap().report();
            assert_eq!(report.expires_at < node.now() + 6 * DAY, is_served);
            assert!(node.untrusted_domains().is_empty());
            scene.heal();
        }
    }
}
