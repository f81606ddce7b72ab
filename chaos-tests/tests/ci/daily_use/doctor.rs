//! `weir doctor`, against a healthy node and with each mistake that it has to find.

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        ports,
    },
};

use super::{CommandOutput, TIMEOUT, secured_node, weir};

/// Returns each check as `name=result`. Omits the round trip, whose result depends on timing.
fn results(output: &CommandOutput) -> Result<String> {
    let document = output.json()?;
    let checks = document["checks"].as_array().into_iter().flatten();
    let checks = checks.filter(|check| check["name"] != "round trip");
    let results = checks.map(|check| format!("{}={}", check["name"], check["result"]));
    Ok(results.collect::<Vec<_>>().join(" ").replace('"', ""))
}

#[test]
fn the_doctor_passes_a_reader_and_a_writer_and_names_each_mistake() {
    Trial::run("doctor", TIMEOUT, |trial| {
        let mut fleet = secured_node(trial, &["api.compression=true"])?;
        let url = fleet.node(0).client.replace("https://", "grpcs://");
        let doctor = |words: &str| weir(trial, &format!("doctor {}", words.replace("URL", &url)));

        let writer = "DNS=ok TCP=ok TLS=ok identity=ok permissions=ok write=ok read=ok refs=ok \
                      compression=ok";
        for (options, expected) in [
            ("--token-file ci.token --push", writer.to_owned()),
            ("--cert ci.crt --key ci.key --push", writer.to_owned()),
            ("", writer.replace("write=ok", "write=skipped")),
        ] {
            let output = doctor(&format!("URL --ca ca.pem --json {options}"))?;
            output.ensure_exit(0, "round trip")?;
            ensure!(results(&output)? == expected, "{output:?}");
        }
        doctor("URL --ca ca.pem")?.ensure_exit(0, "works from here")?;

        weir(trial, "certs client ci --dir other")?.ensure_exit(0, "ci.crt")?;
        let [closed] = ports::free()?;
        let closed = closed.to_string();
        let plain = url.replace("grpcs://", "grpc://");
        // This is another spelling of 127.0.0.1, which the certificate does not list.
        let port = url.rsplit(':').next().unwrap_or_default();
        let unnamed = format!("grpcs://[::ffff:127.0.0.1]:{port} --ca ca.pem");
        let stranger = "URL --ca ca.pem --cert other/ci.crt --key other/ci.key";
        let admin = fleet.node(0).admin.clone();
        for (words, check, advice) in [
            ("URL --ca missing.pem", "options", "missing.pem"),
            (&*closed, "TCP", "check that the node runs"),
            (&*plain, "TLS", "use https:// or grpcs://"),
            ("URL", "TLS", "--ca"),
            ("URL --ca other/ca.pem", "TLS", "--ca"),
            (&*unnamed, "TLS", "tls.names"),
            (stranger, "TLS", "tls.client_ca"),
            (&*admin, "gRPC", "not the client address"),
            (
                "URL --ca ca.pem --token wrong",
                "identity",
                "check the token",
            ),
            ("URL --ca ca.pem --push", "permissions", "may only pull"),
            (
                "URL --ca ca.pem --instance closed",
                "permissions",
                "--instance",
            ),
        ] {
            let output = doctor(&format!("{words} --json"))?;
            output.ensure_exit(1, advice)?;
            let results = results(&output)?;
            let is_only_failure = results.matches("=failed").count() == 1;
            ensure!(
                is_only_failure && results.contains(&format!("{check}=failed")),
                "{output:?}"
            );
        }
        fleet.kill(0);
        doctor("URL --ca ca.pem")?.ensure_exit(1, "Failed: TCP")
    });
}

#[test]
fn the_doctor_detects_a_cache_that_rejects_uploads() {
    Trial::run("doctor-minority", TIMEOUT, |trial| {
        let mut options = Options::plain();
        options.settings.push("api.compression=false".into());
        let mut fleet = Fleet::on_loopback(trial, options)?;
        fleet.kill_all(&[1, 2])?;
        let output = weir(trial, &format!("doctor {} --json", fleet.node(0).client))?;
        output.ensure_exit(1, "weir status")?;
        let results = results(&output)?;
        ensure!(results.contains("write=failed"), "{output:?}");
        ensure!(results.contains("compression=skipped"), "{output:?}");
        Ok(())
    });
}
