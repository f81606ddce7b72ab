//! Operators who reach the cluster only through its client ports (`listen.public_admin`).
//!
//! Protects: only callers with the required permission are served there; the cache's paths are
//! unchanged; commands work while some addresses of the DNS name are down or unresponsive.

use std::{
    fs, io,
    net::{Shutdown, TcpListener, TcpStream},
    process::Command,
    thread,
};

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        ports, program,
        support::{ensure_contains, one_node},
        tools::{Missing, require},
    },
};

use super::{CommandOutput, TIMEOUT, run_line, secured_node, weir};

const PUBLIC_ADMIN: &str = "listen.public_admin=true";

#[test]
fn the_client_port_serves_operators_only_with_the_setting_and_credentials() {
    Trial::run("public-admin", TIMEOUT, |trial| {
        let mut fleet = secured_node(trial, &[])?;
        let token = create_admin_token(trial, &fleet, "")?;
        let url = fleet.node(0).client.clone();
        let run = |line: &str| weir(trial, &format!("WEIR_NODE={url} WEIR_CA=ca.pem {line}"));
        let get = |options: &str, path: &str| {
            let mut curl = Command::new(require("curl", "curl")?);
            curl.args([
                "--silent",
                "--cacert",
                "ca.pem",
                "--write-out",
                "[%{http_code}]",
            ]);
            anyhow::Ok(run_line(trial, curl, &format!("{options} {url}{path}"))?.out)
        };
        let bearer = &*format!("--oauth2-bearer {token}");
        let cookie = &*format!("--cookie weir_token={}", fleet.sessions()?.seal(&token));
        run("status --token-file admin.token")?.ensure_exit(1, "listen.public_admin")?;
        ensure_contains(&get(bearer, "/metrics")?, "listen.public_admin")?;

        fleet.kill(0);
        fleet.configure(PUBLIC_ADMIN.into());
        fleet.start_all(&[0])?;
        fleet.wait_leader()?;
        for (line, code, text) in [
            ("status", 1, "need a token"),
            ("history", 0, "no entry matches"),
            ("ac list", 1, "need a token"),
            ("status --cert ci.crt --key ci.key", 0, "n1"),
            (
                "settings set lease=6h --token-file ci.token",
                1,
                "may not admin",
            ),
            ("settings set lease=6h --token-file admin.token", 0, "6h"),
            ("history --token-file admin.token", 0, "token:admin"),
            (
                "client-config --instance closed --token-file ci.token",
                0,
                "access-token",
            ),
            (
                "WEIR_TOKEN_FILE=admin.token client-config bazel --push",
                0,
                "names an admin token",
            ),
            (
                "WEIR_TOKEN_FILE=admin.token client-token write copy",
                0,
                "admin.token (WEIR_TOKEN_FILE)",
            ),
        ] {
            run(line)?.ensure_exit(code, text)?;
        }
        let empty_blob = "cas/e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        let grpc_with_cookie =
            format!("{cookie} --include --request POST --header content-type:application/grpc");
        for (options, path, text) in [
            ("", "/metrics", "[401]"),
            (cookie, "/metrics", "[401]"),
            (bearer, "/metrics", "weir_build_info"),
            (bearer, "/status", "seen_by"),
            (bearer, "/status", "CurrSize"),
            ("", "/ui/dashboard", "action=\"login\""),
            ("", "/ui/search", "[403]"),
            (cookie, "/ui/dashboard", "certificate expires in"),
            (
                &grpc_with_cookie,
                "/weir.cluster.v1.Admin/Finalize",
                "grpc-status: 16",
            ),
        ] {
            ensure_contains(&get(options, path)?, text)?;
        }
        let status = get("", "/status")?;
        ensure!(
            status.contains("CurrSize") && !status.contains("seen_by"),
            "{status}"
        );
        for instance in [
            "metrics",
            "status",
            "ui",
            "ui/dashboard",
            "weir.cluster.v1.Admin",
        ] {
            let response = get(bearer, &format!("/{instance}/{empty_blob}"))?;
            ensure!(response == "[200]", "{instance}: {response}");
        }
        Ok(())
    });
}

#[test]
fn commands_work_through_a_name_with_unusable_addresses() {
    Trial::run("public-name", TIMEOUT, |trial| {
        let mut options = Options {
            tls: true,
            ..Options::plain()
        };
        options.settings.push(PUBLIC_ADMIN.into());
        let name = PublicName::new(trial)?;
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let foreign = Fleet::on_loopback(
            trial,
            Options {
                directory: "foreign",
                ..one_node(true)
            },
        )?;
        create_admin_token(trial, &fleet, "")?;
        let ca = |fleet: &Fleet| fs::read_to_string(fleet.certificate("ca.pem"));
        fs::write(trial.dir().join("ca.pem"), ca(&fleet)? + &ca(&foreign)?)?;
        let dead = 16;
        let silent = 17;
        let other = 18;
        let [a, b, c] = [21, 22, 23];
        let _never_accepts = name.listen(silent)?;
        name.forward(other, &foreign.node(0).client)?;
        for (host, node) in [a, b, c].into_iter().zip(fleet.nodes()) {
            name.forward(host, &node.client)?;
        }
        name.run(&[dead, silent, other, a], "backup saved.json")?
            .ensure_exit(0, "saved.json")?;

        let job = name.run(&[dead, a, b, c], "client-config prometheus")?;
        for (host, node) in [a, b, c].into_iter().zip(fleet.nodes()) {
            let labels = format!(
                "cluster: \"localhost\", zone: {:?}, instance: {:?}",
                node.zone, node.name
            );
            job.ensure_exit(
                0,
                &format!(
                    "[\"127.0.0.{host}:{}\"]\n    labels: {{{labels}}}",
                    name.port
                ),
            )?;
        }
        ensure!(job.out.matches("targets").count() == 3, "{job:?}");
        job.ensure_exit(0, "/etc/prometheus/weir.token")?;

        let doctor = format!("doctor {}", name.url());
        name.run(&[dead, a, b], &doctor)?
            .ensure_exit(0, "warning  address      127.0.0.16")?;
        name.run(&[other, a], &doctor)?
            .ensure_exit(1, "different clusters")?;
        fs::write(trial.dir().join("ca.pem"), ca(&fleet)?)?;
        name.run(&[other, a], &doctor)?
            .ensure_exit(1, "Failed: address.")?;

        let ready = |words: &str| name.run(&[a, b, c], &format!("ready --safe-to-stop {words}"));
        ready("n4")?.ensure_exit(1, "no member is named")?;
        ready("n3 --wait 40s")?.ensure_exit(0, "n3 is safe to stop")?;
        // The status lists n2 as safe until n3 has exited.
        fleet.terminate(2)?;
        ready("n2")?.ensure_exit(1, "n2 is not safe to stop")
    });
}

/// Creates an admin token, saves it as `admin.token`, and returns it.
fn create_admin_token(trial: &Trial, fleet: &Fleet, options: &str) -> Result<String> {
    let node = &fleet.node(0).admin;
    let created = weir(
        trial,
        &format!("client-token create admin --may admin --node {node} {options}"),
    )?;
    ensure!(created.code == Some(0), "{created:?}");
    fs::write(trial.dir().join("admin.token"), &created.out)?;
    Ok(created.out.trim().to_owned())
}

/// The name `localhost` with several addresses `127.0.0.HOST`, from a private `/etc/hosts`.
struct PublicName<'a> {
    trial: &'a Trial,
    port: u16,
}

impl<'a> PublicName<'a> {
    fn new(trial: &'a Trial) -> Result<Self> {
        let [address] = ports::free()?;
        let name = Self {
            trial,
            port: address.port(),
        };
        match name.run(&[], "--version")?.code {
            Some(0) => Ok(name),
            _ => {
                Err(Missing("a private /etc/hosts needs root, to create a namespace".into()).into())
            }
        }
    }

    fn url(&self) -> String {
        format!("https://localhost:{}", self.port)
    }

    fn listen(&self, host: u8) -> io::Result<TcpListener> {
        TcpListener::bind((format!("127.0.0.{host}"), self.port))
    }

    /// Forwards the connections of one address to a node, as a published container port does.
    fn forward(&self, host: u8, url: &str) -> Result<()> {
        let listener = self.listen(host)?;
        let node = url.replace("https://", "");
        let relay = move |near: TcpStream| {
            let far = TcpStream::connect(&node)?;
            for (mut from, mut to) in [(near.try_clone()?, far.try_clone()?), (far, near)] {
                thread::spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    to.shutdown(Shutdown::Both)
                });
            }
            io::Result::Ok(())
        };
        thread::spawn(move || {
            listener
                .incoming()
                .flatten()
                .for_each(|near| drop(relay(near)))
        });
        Ok(())
    }

    /// Runs `weir` with the admin token while the name has these addresses.
    fn run(&self, hosts: &[u8], words: &str) -> Result<CommandOutput> {
        let lines = hosts
            .iter()
            .map(|host| format!("127.0.0.{host} localhost\n"));
        fs::write(self.trial.dir().join("hosts"), String::from_iter(lines))?;
        let mut command = Command::new(require("unshare", "util-linux")?);
        let script = "mount --bind hosts /etc/hosts && exec \"$0\" \"$@\"";
        command
            .args(["--mount", "/bin/sh", "-c", script])
            .arg(program::weir(self.trial)?);
        let variables = format!(
            "WEIR_NODE={} WEIR_CA=ca.pem WEIR_TOKEN_FILE=admin.token",
            self.url()
        );
        run_line(self.trial, command, &format!("{variables} {words}"))
    }
}
