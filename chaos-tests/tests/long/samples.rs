//! Sample files in `deploy/` for what runs around a node.
//!
//! Protects: who copies a sample gets uploads of any size through a proxy, a service with
//! few rights, and manifests that Kubernetes takes.

use std::{
    fs, net::SocketAddr, os::unix::fs::PermissionsExt, path::Path, process::Command, time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio_stream::iter;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        ports,
        process::{self, Process},
        program,
        runtime::single_threaded,
        support::{one_node, sample, tls_client},
        tools::require,
        wait::until,
    },
    workloads::load::{connection::upload_name, content::Digest},
};
use weir_proto::bytestream::{ReadRequest, WriteRequest};

/// A bound for a hang.
const LIMIT: Duration = Duration::from_secs(300);
const STEP_LIMIT: Duration = Duration::from_secs(60);

/// Bytes of an upload: more than the windows of all connections on its way.
const UPLOAD_BYTES: usize = 64 << 20;
const MESSAGE_BYTES: usize = 1 << 20;

/// The greatest exposure that `systemd-analyze security` may find, of 10.
const EXPOSURE: f32 = 2.0;

fn read(file: &str) -> Result<String> {
    let path = program::workspace().join("deploy").join(file);
    fs::read_to_string(&path).with_context(|| path.display().to_string())
}

/// Writes the configuration of a proxy, with the addresses and files of this trial.
fn configure(file: &str, fleet: &Fleet, port: SocketAddr, to: &Path) -> Result<()> {
    let address = |url: &str| {
        url.rsplit('/')
            .next()
            .map(str::to_owned)
            .unwrap_or_default()
    };
    let node = fleet.node(0);
    let (client, admin) = (address(&node.client), address(&node.admin));
    let admin_port = admin.rsplit(':').next().unwrap_or_default().to_owned();
    let certificate = fleet.certificate("localhost.pem").display().to_string();
    let folder = match file.contains("nginx") {
        true => "/etc/nginx/cache",
        false => "/etc/haproxy/cache",
    };
    let lines = read(file)?;
    // There is one node here.
    let lines = lines
        .lines()
        .filter(|line| !line.contains("cache-2.example") && !line.contains("cache-3.example"));
    let text = lines.collect::<Vec<_>>().join("\n") + "\n";
    let text = text
        .replace("cache-1.example:8980", &client)
        .replace("check port 8982", &format!("check port {admin_port}"))
        .replace("443 ssl", &format!("{} ssl", port.port()))
        .replace(&format!("{folder}.pem"), &certificate)
        .replace(&format!("{folder}.key"), &certificate);
    Ok(fs::write(to, text)?)
}

/// Uploads a blob by TLS; returns the size that is committed.
async fn upload(url: &str, ca: &Path, data: &bytes::Bytes, number: u64) -> Result<i64> {
    let name = upload_name(Digest::of(data), number);
    let starts = (0..data.len()).step_by(MESSAGE_BYTES);
    let messages = starts.map(|start| {
        let end = data.len().min(start + MESSAGE_BYTES);
        WriteRequest {
            resource_name: name.clone(),
            write_offset: start as i64,
            finish_write: end == data.len(),
            data: data.slice(start..end),
        }
    });
    let messages: Vec<_> = messages.collect();
    let mut client = tls_client(url, ca).await?;
    let answer = client.write(iter(messages)).await?;
    Ok(answer.into_inner().committed_size)
}

/// The second upload of a blob is answered at once: some proxies make an error of that.
#[test]
fn uploads_go_through_a_proxy() {
    Trial::run("samples-proxies", LIMIT, |trial| {
        let mut options: Options = one_node(false);
        for setting in ["tls.allow_insecure_push=true", "api.drain_bytes=64GiB"] {
            options.settings.push(setting.into());
        }
        let fleet = Fleet::on_loopback(trial, options)?;
        fleet.certs(&["server", "localhost", "127.0.0.1"])?;
        let ca = fleet.certificate("ca.pem");
        let runtime = single_threaded()?;
        let proxies = [
            ("nginx", "nginx-light", "proxy/nginx.conf"),
            ("haproxy", "haproxy", "proxy/haproxy.cfg"),
        ];
        for (number, (proxy, package, file)) in proxies.into_iter().enumerate() {
            let [port] = ports::free()?;
            let dir = trial.dir().join(proxy);
            fs::create_dir(&dir)?;
            let own = dir.join("configuration");
            configure(file, &fleet, port, &own)?;
            let mut command = Command::new(require(proxy, package)?);
            match proxy {
                "nginx" => command.arg("-p").arg(&dir).arg("-c").arg(&own).args([
                    "-e",
                    "stderr",
                    "-g",
                    "daemon off; pid pid; error_log stderr;",
                ]),
                _ => command.arg("-f").arg(&own),
            };
            let mut process = Process::spawn(trial, proxy, command, &dir.join("log"))?;
            let url = format!("https://localhost:{}", port.port());
            let data = sample(number as u64, UPLOAD_BYTES);
            until(format!("{proxy} to find the node"), STEP_LIMIT, || {
                process.still_runs()?;
                Ok(runtime.block_on(upload(&url, &ca, &data, 0)).ok())
            })?;
            for again in 1..=3 {
                let size = runtime.block_on(upload(&url, &ca, &data, again));
                let size = size.with_context(|| format!("{proxy}, upload {again}"))?;
                ensure!(size == UPLOAD_BYTES as i64, "{proxy}: {size} bytes");
            }
        }
        Ok(())
    });
}

/// HAProxy takes a node without a quorum out of its preferred backend, and still reads through it.
#[test]
fn haproxy_falls_back_to_nodes_without_a_quorum() {
    Trial::run("samples-fallback", LIMIT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        fleet.certs(&["server", "localhost", "127.0.0.1"])?;
        let [port] = ports::free()?;
        let (own, log) = (
            trial.dir().join("haproxy.cfg"),
            trial.dir().join("haproxy.log"),
        );
        configure("proxy/haproxy.cfg", &fleet, port, &own)?;
        let mut command = Command::new(require("haproxy", "haproxy")?);
        command.arg("-f").arg(&own);
        let mut process = Process::spawn(trial, "haproxy", command, &log)?;
        fleet.kill_all(&[1, 2])?;
        until("HAProxy to notice the lost quorum", STEP_LIMIT, || {
            process.still_runs()?;
            let is_down = fs::read_to_string(&log)?.contains("weir_quorum/cache-1 is DOWN");
            Ok(is_down.then_some(()))
        })?;
        single_threaded()?.block_on(async {
            let url = format!("https://localhost:{}", port.port());
            let mut client = tls_client(&url, &fleet.certificate("ca.pem")).await?;
            let request = ReadRequest {
                resource_name: format!("blobs/{}/0", Digest::of(b"").hex()),
                ..ReadRequest::default()
            };
            client.read(request).await?;
            Ok(())
        })
    });
}

/// It copies certificate and key into one file, for one user alone, each time.
#[test]
fn the_hook_of_certbot_gives_weir_its_certificate() {
    Trial::run("samples-certbot", LIMIT, |trial| {
        let dir = trial.dir();
        let copy = dir.join("cache.pem");
        let user = rustix::process::geteuid().as_raw().to_string();
        let hook = read("certbot/deploy-hook")?
            .replace("/etc/weir/cache.pem", &copy.display().to_string())
            .replace("user=weir", &format!("user={user}"));
        for number in 1..=2 {
            fs::write(dir.join("fullchain.pem"), format!("chain {number}\n"))?;
            fs::write(dir.join("privkey.pem"), format!("key {number}\n"))?;
            let mut command = Command::new("sh");
            command.args(["-c", &hook]).env("RENEWED_LINEAGE", dir);
            process::run(trial, "the hook", command, &dir.join("log"), STEP_LIMIT)?;
            ensure!(fs::read_to_string(&copy)? == format!("chain {number}\nkey {number}\n"));
            ensure!(fs::metadata(&copy)?.permissions().mode() & 0o777 == 0o600);
        }
        Ok(())
    });
}

#[test]
fn the_service_of_systemd_has_few_rights() {
    Trial::run("samples-systemd", LIMIT, |trial| {
        let analyze = require("systemd-analyze", "systemd")?;
        let unit = program::workspace().join("deploy/systemd/weir.service");
        let mut command = Command::new(analyze);
        command
            .args(["security", "--offline=true", "--no-pager"])
            .arg(unit);
        let log = trial.dir().join("log");
        let said = process::run(trial, "systemd-analyze", command, &log, STEP_LIMIT)?;
        let exposure = said
            .split("weir.service: ")
            .nth(1)
            .and_then(|rest| rest.split_whitespace().next()?.parse::<f32>().ok())
            .with_context(|| said.clone())?;
        ensure!(exposure <= EXPOSURE, "{said}");
        Ok(())
    });
}

/// By the schemas of its API, which a package of Python's carries.
#[test]
fn kubernetes_takes_the_manifests() {
    Trial::run("samples-kubernetes", LIMIT, |trial| {
        let log = trial.dir().join("log");
        let run = |command: Command| process::run(trial, "a check", command, &log, LIMIT);
        let venv = trial.dir().join("venv");
        let mut create = Command::new(require("python3", "python3")?);
        create.args(["-m", "venv"]).arg(&venv);
        run(create)?;
        let mut install = Command::new(venv.join("bin/pip"));
        install.args(["install", "--quiet", "kubernetes-validate==1.37.0"]);
        run(install)?;
        for entry in fs::read_dir(program::workspace().join("deploy/kubernetes"))? {
            let mut validate = Command::new(venv.join("bin/kubernetes-validate"));
            validate.arg("--strict").arg(entry?.path());
            run(validate)?;
        }
        Ok(())
    });
}
