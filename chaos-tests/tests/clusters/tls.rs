//! TLS for clients, with certificates of `weir certs`.
//!
//! Protects: real clients connect as the manual says; nobody on the network can change what
//! is pushed; a node says why it lets somebody not in.

use std::{fs, os::unix::fs::symlink, path::Path, time::Duration};

use anyhow::{Result, ensure};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint},
};
use weir_chaos_tests::{
    Trial,
    buildstream::{
        Auth, BuildStream, Credentials, Deps, Machine, Project, Release, Remote, Remotes,
        SourceKind,
    },
    client::BlockingClient,
    fleet::{Fleet, Options},
    load::{connection::upload_name, content::Digest},
    runtime::single_threaded,
    tree,
    wait::until,
};
use weir_proto::bytestream::{WriteRequest, byte_stream_client::ByteStreamClient};

use crate::support::{in_a_testbed, sample};

/// A bound for a hang: a trial runs `bst` some four times.
const LIMIT: Duration = Duration::from_secs(600);
const STEP_LIMIT: Duration = Duration::from_secs(30);

pub(crate) fn one_node(tls: bool) -> Options {
    Options {
        nodes: 1,
        tls,
        ..Options::plain()
    }
}

/// The node's server for BuildStream, with the credentials of a client.
pub(crate) fn server(fleet: &Fleet, own: Option<Credentials>) -> Remotes {
    let auth = Auth {
        server_ca: fleet.certificate("ca.pem"),
        own,
    };
    Remotes {
        artifacts: vec![Remote {
            auth: Some(auth),
            ..Remote::all(&fleet.node(0).client)
        }],
        sources: Vec::new(),
    }
}

#[test]
fn buildstream_pushes_and_pulls_by_tls() {
    Trial::run("tls-bst2", LIMIT, |trial| {
        let bst = BuildStream::install(trial, Release::Two)?;
        let dir = trial.dir().join("project");
        let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 2007)?;
        let fleet = Fleet::on_loopback(trial, one_node(true))?;
        fleet.certs(&["client", "ci"])?;
        let [certificate, key] = ["ci.crt", "ci.key"].map(|file| fleet.certificate(file));
        let own = Credentials::Certificate(certificate, key);

        let builder = Machine::new(trial, &bst, "builder", &server(&fleet, Some(own)))?;
        builder.build(&project, "app.bst")?.insist("Push", 3, 0)?;
        let built = builder.checkout(&project, "app.bst")?;
        let reader = Machine::new(trial, &bst, "reader", &server(&fleet, None))?;
        reader.pull(&project, "app.bst", Deps::All)?;
        tree::same(&built, &reader.checkout(&project, "app.bst")?)?;

        // Without the CA it has to refuse the node, which says what is wrong.
        let remote = Remotes::artifacts(&fleet.node(0).client);
        let stranger = Machine::new(trial, &bst, "stranger", &remote)?;
        ensure!(stranger.pull(&project, "app.bst", Deps::All).is_err());
        says(&fleet, "trust this node's certificate")
    });
}

#[test]
fn commands_that_cannot_connect_say_what_to_do() {
    Trial::run("tls-commands", LIMIT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(true))?;
        let refused = |words: &[&str], why: &str| fleet.weir_refused(0, words, why, STEP_LIMIT);
        let client = fleet.node(0).client.as_str();
        let plain = client.replace("https://", "http://");
        refused(&["whoami", plain.as_str()], "use https://")?;

        let dir = trial.dir().join("other").display().to_string();
        let words = ["certs", "client", "ci", "--dir", dir.as_str()];
        fleet.weir(0, &words, STEP_LIMIT)?;
        let other = format!("{dir}/ca.pem");
        let with_key = fleet.node(0).data().join("ca.pem").display().to_string();
        let admin = fleet.node(0).admin.replace("http://", "https://");
        for (ca, why) in [
            (other.as_str(), "name that with --ca"),
            (with_key.as_str(), "holds a private key"),
        ] {
            refused(&["whoami", client, "--ca", ca], why)?;
            refused(&["status", "--node", admin.as_str(), "--ca", ca], why)?;
        }
        let words = [
            "client-config",
            "--print-ca",
            "--node",
            &fleet.node(0).admin,
        ];
        refused(&words, "set tls.names")?;

        let ca = fleet.certificate("ca.pem").display().to_string();
        let words = ["whoami", client, "--ca", ca.as_str()];
        fleet.weir(0, &words, STEP_LIMIT).map(drop)
    });
}

#[test]
fn a_client_certificate_has_its_lifetime_and_names_no_ca_for_the_server() {
    Trial::run("tls-certs", LIMIT, |trial| {
        let certs = |words: &str| {
            let mut command = std::process::Command::new(weir_chaos_tests::program::weir(trial)?);
            command
                .arg("certs")
                .args(words.split(' '))
                .current_dir(trial.dir());
            let output = command.output()?;
            ensure!(output.status.success(), "{output:?}");
            Ok(String::from_utf8(output.stdout)?)
        };
        let said = certs("client ci")?;
        ensure!(
            said.contains("client_crl = ") && !said.contains("server-cert:"),
            "{said}"
        );
        for (options, days) in [("--valid 2w", 14), ("--days 3", 3)] {
            let now = || anyhow::Ok(std::time::UNIX_EPOCH.elapsed()?.as_secs());
            let (before, issued) = (now()?, certs(&format!("client ci --json {options}"))?);
            let end = serde_json::from_str::<serde_json::Value>(&issued)?["expires_at"].as_u64();
            let start = end.unwrap_or_default().saturating_sub(days * 86_400);
            ensure!((before..=now()?).contains(&start), "{issued}");
        }
        Ok(())
    });
}

/// Connects by TLS, trusting this CA alone.
pub(crate) async fn connect(url: &str, ca: &Path) -> Result<ByteStreamClient<Channel>> {
    let ca = Certificate::from_pem(fs::read(ca)?);
    let tls = ClientTlsConfig::new().ca_certificate(ca);
    let endpoint = Endpoint::from_shared(url.to_owned())?.tls_config(tls)?;
    Ok(ByteStreamClient::new(endpoint.connect().await?))
}

/// As certbot and Kubernetes renew: by a symbolic link that is switched.
#[test]
fn a_new_certificate_breaks_no_upload() {
    Trial::run("tls-renewal", LIMIT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(true))?;
        let url = fleet.node(0).client.clone();
        let new = trial.dir().join("new");
        let dir = new.display().to_string();
        let words = ["certs", "server", "localhost", "127.0.0.1", "--dir", &dir];
        fleet.weir(0, &words, STEP_LIMIT)?;

        let data = sample(1, 2 << 20);
        let name = upload_name(Digest::of(&data), 1);
        let halves = [0, data.len() / 2].map(|start| WriteRequest {
            resource_name: name.clone(),
            write_offset: start as i64,
            finish_write: start > 0,
            data: data.slice(start..start + data.len() / 2),
        });
        let [first, second] = halves;
        let written = single_threaded()?.block_on(async {
            let mut client = connect(&url, &fleet.certificate("ca.pem")).await?;
            let (messages, received) = mpsc::channel(1);
            let upload = tokio::spawn(async move {
                let messages = ReceiverStream::new(received);
                client.write(messages).await
            });
            messages.send(first).await?;

            let (link, file) = (trial.dir().join("link"), fleet.certificate("localhost.pem"));
            symlink(new.join("localhost.pem"), &link)?;
            fs::rename(link, file)?;
            fleet.reload(0)?;
            let renewed = async {
                while connect(&url, &new.join("ca.pem")).await.is_err() {
                    sleep(Duration::from_millis(50)).await;
                }
            };
            timeout(STEP_LIMIT, renewed).await?;
            ensure!(!upload.is_finished(), "it has ended early");
            messages.send(second).await?;
            drop(messages);
            anyhow::Ok(upload.await??.into_inner().committed_size)
        })?;
        ensure!(written == data.len() as i64, "{written} bytes");
        Ok(())
    });
}

#[test]
fn uploads_from_other_machines_need_tls() {
    let mut options = one_node(false);
    options.settings = Options::default().settings;
    let setting = "tls.allow_insecure_push=false";
    options.settings.push(setting.into());
    in_a_testbed("tls-insecure", LIMIT, options, |fleet| {
        let _network = fleet.enter()?;
        let client = BlockingClient::of(fleet.node(0))?;
        let digest = sample(1, 1_000);
        let refusal = client.upload(digest).expect_err("it is not encrypted");
        ensure!(refusal.code == Code::PermissionDenied, "{refusal}");
        let says = refusal.message.contains("tls.allow_insecure_push");
        ensure!(says, "{refusal}");
        // Reading is free.
        let absent = client.fetch("urn:test:unknown").expect_err("unknown");
        ensure!(absent.is_absence(), "{absent}");
        Ok(())
    });
}

fn says(fleet: &Fleet, what: &str) -> Result<()> {
    let log = fleet.node(0).log();
    until(format!("the log to say {what:?}"), STEP_LIMIT, || {
        Ok(fs::read_to_string(&log)?.contains(what).then_some(()))
    })
}
