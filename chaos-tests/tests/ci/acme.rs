//! Protects: nodes obtain one certificate for all, through whichever node the CA reaches; a renewal
//! breaks no connection and survives a dead node; a failure is reported; the keys stay on the nodes;
//! and clients can verify every node while the source or the names of the certificate change.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream},
    os::unix::fs::PermissionsExt,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio_rustls::rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, pem::PemObject},
};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        pebble::{DIRECTORY, Pebble},
        support::{contains, ensure_contains, is_on_disk, run_weir, weir_fails},
        wait::eventually,
    },
};

const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

const DOMAIN: &str = "cache.example.test";

#[test]
fn nodes_renew_one_certificate_while_a_node_is_down() {
    Trial::run("acme-renewal", TIMEOUT, |trial| {
        let validity = Duration::from_secs(24);
        let pebble = Pebble::start(trial, validity)?;
        let _network = pebble.enter()?;
        let began = Instant::now();
        let mut fleet = start(trial, &pebble, 3)?;
        let first = wait_shared(&pebble, &[0, 1, 2], None)?;

        // The CA reaches only one node, so in one of these renewals another node places the order.
        let mut connection =
            eventually("a connection", STEP_TIMEOUT, || Client::connect(&pebble, 1))?;
        pebble.names.set_addresses(DOMAIN, vec![address(2)]);
        let second = wait_shared(&pebble, &[0, 1, 2], Some(&first))?;
        connection.request()?;

        fleet.kill(2);
        eventually("the failure in the status", STEP_TIMEOUT, || {
            let status = run_weir(&fleet, 0, &["status"])?;
            ensure_contains(
                &status,
                &format!("must reach a client port at {DOMAIN}:443"),
            )?;
            ensure_contains(&fleet.get(1, "/metrics")?.1, "weir_acme_ok 0")
        })?;
        weir_fails(&fleet, 1, &["ready", "--certificate"], DOMAIN)?;
        let rotated = [1, 2, 0].map(address).to_vec();
        pebble.names.set_addresses(DOMAIN, rotated);
        wait_shared(&pebble, &[0, 1], Some(&second))?;
        run_weir(&fleet, 0, &["ready", "--certificate", "--wait", "60s"])?;
        connection.request()?;

        fleet.start_node(2)?;
        wait_shared(&pebble, &[0, 1, 2], Some(&second))?;
        let max_issued = 1 + began.elapsed().as_secs() / (validity.as_secs() / 2);
        ensure!(
            pebble.issued() as u64 <= max_issued,
            "{} issued",
            pebble.issued()
        );
        Ok(())
    });
}

#[test]
fn keys_stay_on_the_nodes_until_a_rotation_replaces_them() {
    Trial::run("acme-keys", TIMEOUT, |trial| {
        let pebble = Pebble::start(trial, Duration::from_secs(90 * 86_400))?;
        let _network = pebble.enter()?;
        let mut fleet = start(trial, &pebble, 2)?;
        let first = wait_shared(&pebble, &[0, 1], None)?;
        let keys = eventually("the saved keys", STEP_TIMEOUT, || saved_keys(&fleet, 1))?;
        check_no_leak(&fleet, &keys)?;
        let bazel = run_weir(
            &fleet,
            0,
            &[
                "client-config",
                "bazel",
                "--url",
                "https://cache.example.test",
            ],
        )?;
        ensure!(!bazel.contains("tls_certificate"), "{bazel}");

        // Node 1 still has its copy of the certificate, and node 0 gets it back from node 1.
        fleet.kill_all(&[0, 1])?;
        fs::write(fleet.node(0).data().join("acme.json"), "{\"scope")?;
        for node in [1, 0] {
            fleet.start_node(node)?;
            ensure!(wait_shared(&pebble, &[node], None)? == first);
        }
        ensure!(pebble.issued() == 1, "{} issued", pebble.issued());

        eventually("a rotation", STEP_TIMEOUT, || {
            run_weir(&fleet, 0, &["cluster-ca", "rotate"])
        })?;
        wait_shared(&pebble, &[0, 1], Some(&first))?;
        eventually("new keys", STEP_TIMEOUT, || {
            let new = saved_keys(&fleet, 1)?;
            ensure!(
                new.iter().all(|key| !keys.contains(key)),
                "a key was not replaced"
            );
            Ok(())
        })?;
        // The CA accepts the requests of one node, and rejects those of the other as duplicates.
        eventually("the old keys to be revoked", STEP_TIMEOUT, || {
            for node in fleet.nodes() {
                let log = fs::read_to_string(node.log())?;
                let successes =
                    Vec::from_iter(log.lines().filter(|line| !line.contains("cannot"))).concat();
                ensure_contains(&successes, "the former ACME account is deactivated")?;
                ensure_contains(&successes, "the former certificate is revoked")?;
            }
            Ok(())
        })
    });
}

#[test]
fn clients_trust_every_node_while_the_domain_changes() {
    Trial::run("acme-domain", TIMEOUT, |trial| {
        const NEW: &str = "new.example.test";
        let pebble = Pebble::start(trial, Duration::from_secs(90 * 86_400))?;
        let _network = pebble.enter()?;
        let mut fleet = start(trial, &pebble, 2)?;
        pebble.names.set_addresses(NEW, vec![address(1)]);
        let both = &[DOMAIN, NEW][..];
        for (domains, in_use) in [(both, &both[..1]), (&both[1..], both)] {
            fleet.configure(format!("acme.domains={domains:?}"));
            let connect = |node| {
                in_use
                    .iter()
                    .try_for_each(|name| Client::connect_to(&pebble, node, name).map(drop))
            };
            for node in [0, 1] {
                fleet.stop(node)?;
                fleet.start_node(node)?;
                run_weir(&fleet, node, &["ready", "--wait", "100s"])?;
                connect(node)?;
                run_weir(&fleet, node, &["ready", "--certificate", "--wait", "100s"])?;
                (0..2).try_for_each(connect)?;
                eventually("the rollout in the status", STEP_TIMEOUT, || {
                    let status = run_weir(&fleet, node, &["status"])?;
                    ensure!(
                        status.contains("acme.domains differs") == (node == 0),
                        "{status}"
                    );
                    Ok(())
                })?;
            }
        }
        ensure!(pebble.issued() == 3, "{} issued", pebble.issued());
        Ok(())
    });
}

#[test]
fn the_certificate_file_is_served_until_the_ca_issues_a_certificate() {
    Trial::run("acme-file", TIMEOUT, |trial| {
        let pebble = Pebble::start(trial, Duration::from_secs(90 * 86_400))?;
        let _network = pebble.enter()?;
        let mut fleet = start(trial, &pebble, 1)?;
        let first = wait_shared(&pebble, &[0], None)?;

        // The node's first certificate becomes its file, so that clients need only one CA.
        eventually("the saved keys", STEP_TIMEOUT, || saved_keys(&fleet, 0))?;
        fleet.stop(0)?;
        let saved = fleet.node(0).data().join("acme.json");
        let file = trial.dir().join("file.pem");
        let record: Value = serde_json::from_slice(&fs::read(&saved)?)?;
        fs::write(
            &file,
            record["certificate"]["pem"].as_str().context("no pem")?,
        )?;
        fs::remove_file(saved)?;
        fleet.configure(format!("tls.certificate={file:?}"));
        pebble.names.set_addresses(DOMAIN, vec![address(1)]);
        fleet.start_node(0)?;
        eventually("the failure in the status", STEP_TIMEOUT, || {
            let status = run_weir(&fleet, 0, &["status"])?;
            ensure_contains(&status, "must reach a client port")?;
            ensure_contains(&status, "tls.certificate is served meanwhile")
        })?;
        ensure!(Client::connect(&pebble, 0)?.certificate()? == first);
        pebble.names.set_addresses(DOMAIN, vec![address(0)]);
        wait_shared(&pebble, &[0], Some(&first)).map(drop)
    });
}

fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 0, 11 + node as u8)
}

/// Starts nodes one after the other. The domain resolves to the first node.
fn start(trial: &Trial, pebble: &Pebble, nodes: usize) -> Result<Fleet> {
    let mut options = Options::plain();
    options.nodes = 0;
    options.settings.extend([
        format!("acme.domains=[{DOMAIN:?}]"),
        "acme.accept_terms=true".into(),
        format!("acme.directory={DIRECTORY:?}"),
        format!("outbound.ca={:?}", pebble.directory_ca()),
    ]);
    pebble.names.set_addresses(DOMAIN, vec![address(0)]);
    let mut fleet = Fleet::on_loopback(trial, options)?;
    for _ in 0..nodes {
        let node = fleet.make()?;
        let config = fs::read_to_string(fleet.node(node).config())?;
        let extra = format!("[listen]\nclient_extra = ['{}:443']\n", address(node));
        fs::write(
            fleet.node(node).config(),
            config.replace("[listen]\n", &extra),
        )?;
        match node {
            0 => fleet.init(node)?,
            _ => fleet.join(node)?,
        }
        fleet.start_node(node)?;
        run_weir(&fleet, node, &["ready", "--certificate", "--wait", "100s"])?;
    }
    Ok(fleet)
}

/// Waits until these nodes present the same trusted certificate, and it differs from `earlier`.
fn wait_shared(pebble: &Pebble, nodes: &[usize], earlier: Option<&[u8]>) -> Result<Vec<u8>> {
    eventually("one certificate on all nodes", STEP_TIMEOUT, || {
        let of = |node: &usize| Client::connect(pebble, *node)?.certificate();
        let mut all = nodes.iter().map(of).collect::<Result<Vec<_>>>()?;
        all.dedup();
        ensure!(all.len() == 1, "the nodes present different certificates");
        ensure!(Some(&*all[0]) != earlier, "the certificate was not renewed");
        Ok(all.remove(0))
    })
}

/// Returns parts of the private keys of the certificate and of the account.
fn saved_keys(fleet: &Fleet, node: usize) -> Result<[String; 2]> {
    let file = fleet.node(node).data().join("acme.json");
    ensure!(fs::metadata(&file)?.permissions().mode() & 0o077 == 0);
    let record: Value = serde_json::from_slice(&fs::read(file)?)?;
    let pem = record["certificate"]["pem"].as_str().context("no pem")?;
    let (_, key) = pem.split_once("PRIVATE KEY-----\n").context("no key")?;
    let account = record["attempts"]["account"].as_str();
    let account: Value = serde_json::from_str(account.context("no account")?)?;
    let account = account["key_pkcs8"].as_str().context("no account key")?;
    // The first 48 characters name the algorithm.
    Ok([key, account].map(|text| text[48..64].to_owned()))
}

fn check_no_leak(fleet: &Fleet, keys: &[String]) -> Result<()> {
    let path = |name: &str| fleet.trial().dir().join(name).display().to_string();
    let backup = path("backup.json");
    let support = path("support.tar.gz");
    run_weir(fleet, 0, &["backup", &backup])?;
    let [config, log] =
        [fleet.node(0).config(), fleet.node(0).log()].map(|path| path.display().to_string());
    run_weir(
        fleet,
        0,
        &[
            "support", "--config", &config, "--log", &log, "-o", &support,
        ],
    )?;
    let support = Command::new("tar")
        .args(["-xzOf", &support])
        .output()?
        .stdout;
    ensure!(
        contains(&support, DOMAIN.as_bytes()),
        "the archive is empty"
    );
    for key in keys {
        ensure!(is_on_disk(&fleet.node(0).data(), key.as_bytes())?);
        ensure!(!is_on_disk(
            &fleet.node(0).data().join("raft"),
            key.as_bytes()
        )?);
        ensure!(!contains(&fs::read(&backup)?, key.as_bytes()));
        ensure!(!contains(&support, key.as_bytes()));
        fleet.check_logs(key)?;
    }
    Ok(())
}

/// A connection of a client that trusts only the CA.
struct Client(StreamOwned<ClientConnection, TcpStream>);

impl Client {
    fn connect(pebble: &Pebble, node: usize) -> Result<Self> {
        Self::connect_to(pebble, node, DOMAIN)
    }

    fn connect_to(pebble: &Pebble, node: usize, name: &'static str) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(pebble.root())?)?;
        let config = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        let config = config.with_safe_default_protocol_versions()?;
        let config = config.with_root_certificates(roots).with_no_client_auth();
        let connection = ClientConnection::new(Arc::new(config), name.try_into()?)?;
        let socket = TcpStream::connect((address(node), 443))?;
        socket.set_read_timeout(Some(STEP_TIMEOUT))?;
        let mut client = Self(StreamOwned::new(connection, socket));
        client.request()?;
        Ok(client)
    }

    fn request(&mut self) -> Result<()> {
        write!(self.0, "HEAD /readyz HTTP/1.1\r\nHost: {DOMAIN}\r\n\r\n")?;
        let mut head = Vec::new();
        let mut byte = [0];
        while !head.ends_with(b"\r\n\r\n") {
            self.0.read_exact(&mut byte)?;
            head.extend(byte);
        }
        Ok(())
    }

    fn certificate(&self) -> Result<Vec<u8>> {
        let chain = self.0.conn.peer_certificates().context("no certificate")?;
        Ok(chain[0].to_vec())
    }
}
