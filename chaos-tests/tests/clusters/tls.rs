//! TLS for clients, with certificates from `weir certs`.
//!
//! Protects: a certificate can be renewed during an upload, and a command that cannot connect
//! reports the reason.

use std::{fs, os::unix::fs::symlink, time::Duration};

use anyhow::ensure;
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        runtime::single_threaded,
        support::{one_node, sample, tls_client},
    },
    workloads::{
        load::{connection::upload_name, content::Digest},
        requests,
    },
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn commands_that_cannot_connect_say_what_to_do() {
    Trial::run("tls-commands", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(true))?;
        let rejects =
            |words: &[&str], reason: &str| fleet.weir_rejected(0, words, reason, STEP_TIMEOUT);
        let client = fleet.node(0).client.as_str();
        let plain = client.replace("https://", "http://");
        rejects(&["whoami", plain.as_str()], "use https://")?;

        let dir = trial.dir().join("other").display().to_string();
        let words = ["certs", "client", "ci", "--dir", dir.as_str()];
        fleet.weir(0, &words, STEP_TIMEOUT)?;
        let other = format!("{dir}/ca.pem");
        let with_key = fleet.node(0).data().join("ca.pem").display().to_string();
        let admin = fleet.node(0).admin.replace("http://", "https://");
        for (ca, reason) in [
            (other.as_str(), "name the ca with --ca"),
            (with_key.as_str(), "holds a private key"),
        ] {
            rejects(&["whoami", client, "--ca", ca], reason)?;
            rejects(&["status", "--node", admin.as_str(), "--ca", ca], reason)?;
        }
        let words = [
            "client-config",
            "--print-ca",
            "--node",
            &fleet.node(0).admin,
        ];
        rejects(&words, "set tls.names")?;

        let ca = fleet.certificate("ca.pem").display().to_string();
        let words = ["whoami", client, "--ca", ca.as_str()];
        fleet.weir(0, &words, STEP_TIMEOUT).map(drop)
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn certs_client_applies_the_requested_lifetime_and_suggests_no_server_ca() {
        Trial::run("tls-certs", TIMEOUT, |trial| {
            let certs = |words: &str| {
                let mut command =
                    std::process::Command::new(weir_chaos_tests::harness::program::weir(trial)?);
                command
                    .arg("certs")
                    .args(words.split(' '))
                    .current_dir(trial.dir());
                let output = command.output()?;
                ensure!(output.status.success(), "{output:?}");
                Ok(String::from_utf8(output.stdout)?)
            };
            let output = certs("client ci")?;
            ensure!(
                output.contains("client_crl = ") && !output.contains("server-cert:"),
                "{output}"
            );
            for (options, days) in [("--valid 2w", 14), ("--days 3", 3)] {
                let now = || anyhow::Ok(std::time::UNIX_EPOCH.elapsed()?.as_secs());
                let before = now()?;
                let issued = certs(&format!("client ci --json {options}"))?;
                let end =
                    serde_json::from_str::<serde_json::Value>(&issued)?["expires_at"].as_u64();
                let start = end.unwrap_or_default().saturating_sub(days * 86_400);
                ensure!((before..=now()?).contains(&start), "{issued}");
            }
            Ok(())
        });
    }

    /// Renews the certificate as certbot and Kubernetes do, by switching a symbolic link.
    #[test]
    #[ignore = "slow"]
    fn a_certificate_renewal_does_not_interrupt_an_upload() {
        Trial::run("tls-renewal", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, one_node(true))?;
            let url = fleet.node(0).client.clone();
            let new = trial.dir().join("new");
            let dir = new.display().to_string();
            let words = ["certs", "server", "localhost", "127.0.0.1", "--dir", &dir];
            fleet.weir(0, &words, STEP_TIMEOUT)?;

            let data = sample(1, 2 << 20);
            let name = upload_name(Digest::of(&data), 1);
            let half = data.len() / 2;
            let [first, second] =
                [0..half, half..data.len()].map(|part| requests::write(&name, &data, part));
            let written = single_threaded()?.block_on(async {
                let mut client = tls_client(&url, &fleet.certificate("ca.pem")).await?;
                let (messages, received) = mpsc::channel(1);
                let upload = tokio::spawn(async move {
                    let messages = ReceiverStream::new(received);
                    client.write(messages).await
                });
                messages.send(first).await?;

                let link = trial.dir().join("link");
                let file = fleet.certificate("localhost.pem");
                symlink(new.join("localhost.pem"), &link)?;
                fs::rename(link, file)?;
                fleet.reload(0)?;
                let renewed = async {
                    while tls_client(&url, &new.join("ca.pem")).await.is_err() {
                        sleep(Duration::from_millis(50)).await;
                    }
                };
                timeout(STEP_TIMEOUT, renewed).await?;
                ensure!(!upload.is_finished(), "the upload ended early");
                messages.send(second).await?;
                drop(messages);
                anyhow::Ok(upload.await??.into_inner().committed_size)
            })?;
            ensure!(written == data.len() as i64, "{written} bytes");
            Ok(())
        });
    }
}
