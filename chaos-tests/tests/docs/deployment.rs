//! Protects: "Deploy a secure cache" leads to three zones in few commands and without downtime, and
//! no step opens the cache or exposes a secret.
//!
//! The machines share one network with the CA. `docker` and `ssh` are the scripts in `deployment/`,
//! which run Weir as plain processes with the image's configuration, or on one real engine.

use std::{
    env, fs,
    net::Ipv4Addr,
    os::unix::fs::{PermissionsExt, symlink},
    path::PathBuf,
    process::Command,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    buildstream::{BuildStream, Release},
    harness::{
        docker::Docker,
        object_storage::{self, ObjectStorage},
        pebble::{DIRECTORY, FROM_CONTAINERS, Pebble},
    },
    process, program,
};

use crate::{EXAMPLE, LIMIT, blocks::Block, copy_from_checkout, read_page, root, squeeze};

pub(crate) const PAGE: &str = "docs/operations/deploy.md";

const DOMAIN: &str = "cache.example.com";
const BLOCK_LIMIT: Duration = Duration::from_secs(300);

/// Variables with which a client would trust other CAs than the system's, or leave the network.
const FOREIGN_VARIABLES: [&str; 9] = [
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "CURL_CA_BUNDLE",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "HTTPS_PROXY",
    "https_proxy",
    "XDG_CACHE_HOME",
    "XDG_CONFIG_HOME",
    "XDG_DATA_HOME",
];

#[test]
fn the_page_needs_ten_commands_for_a_pull_and_four_for_each_further_machine() {
    let blocks = read_page(PAGE).unwrap().blocks;
    let commands = |block: &Block| block.text.lines().filter(|it| !it.ends_with('\\')).count();
    let position = |text| blocks.iter().position(|it| it.text.contains(text)).unwrap();
    let until_pull = &blocks[..=position("artifact pull")];
    assert!(until_pull.iter().map(commands).sum::<usize>() <= 10);
    assert!(commands(&blocks[position("join-token")]) <= 4);
}

#[test]
fn the_deployment_works_with_processes() {
    Trial::run("docs-deployment", LIMIT, |trial| deploy(trial, None));
}

#[test]
fn the_deployment_works_on_the_engine_of_the_docker_page() {
    Trial::run("docs-deployment-docker", LIMIT, |trial| {
        deploy(trial, Some(&Docker::start(trial)?))
    });
}

fn deploy(trial: &Trial, engine: Option<&Docker>) -> Result<()> {
    let bst = BuildStream::install(trial, Release::Two)?;
    object_storage::install(trial)?;
    let validity = Duration::from_secs(90 * 86_400);
    let pebble = match engine {
        Some(engine) => Pebble::start_in(trial, engine.namespace(), validity)?,
        None => Pebble::start(trial, validity)?,
    };
    pebble.become_public()?;
    pebble.names.set_addresses(DOMAIN, vec![address(1)]);
    let _network = pebble.enter()?;
    let mut storage = ObjectStorage::spawn(trial)?;
    let mut site = Site::new(trial, &bst, &pebble, &storage)?;
    if let Some(engine) = engine {
        site.use_engine(engine)?;
    }

    for block in &read_page(PAGE)?.blocks {
        if block.text.contains("archive set") {
            storage.wait_ready()?;
        }
        let is_growth = ["join-token", "weir status"].map(|it| block.text.contains(it));
        match is_growth {
            [false, false] => site.run_block(block)?,
            _ => site.while_in_use(|| site.run_block(block))?,
        }
        if block.text.contains("weir status") {
            let all = [1, 2, 3].map(address).to_vec();
            pebble.names.set_addresses(DOMAIN, all);
        }
        site.check_closed()?;
    }
    ensure!(pebble.issued() == 1, "{} certificates", pebble.issued());
    site.check_secrets()
}

fn address(machine: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, machine, 5)
}

struct Site {
    trial: Trial,
    path: Vec<PathBuf>,
    directory_ca: PathBuf,
    docker_host: Option<String>,
    /// The page's names, and the trial's.
    names: Vec<(&'static str, String)>,
}

impl Site {
    fn new(trial: &Trial, bst: &BuildStream, pebble: &Pebble, s3: &ObjectStorage) -> Result<Self> {
        let dir = trial.dir();
        let mut path = vec![root().join("chaos-tests/tests/docs/deployment")];
        path.extend(bst.bst.parent().map(PathBuf::from));
        path.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
        path.extend(["/usr/sbin", "/sbin"].map(PathBuf::from));
        // The trial kills leftover processes whose path is inside its directory.
        symlink(program::weir(trial)?, dir.join("program"))?;
        fs::create_dir(dir.join("secrets"))?;
        let secrets = dir.join("secrets").display().to_string();
        let site = Self {
            trial: trial.clone(),
            path,
            directory_ca: pebble.directory_ca(),
            docker_host: None,
            names: vec![
                ("/dev/sdb", "disk".into()),
                ("/etc/weir", secrets.clone()),
                ("/run/secrets", secrets),
                ("s3://backups/weir", s3.url()),
                ("https://s3.example.com", s3.endpoint()),
                ("EXAMPLEKEYID", object_storage::ACCESS_KEY.into()),
                ("example-secret", object_storage::SECRET_KEY.into()),
            ],
        };
        for number in 1..=3 {
            let machine = format!("cache-{number}");
            fs::create_dir(dir.join(&machine))?;
            let address = address(number);
            let setup =
                format!("umask 077; truncate -s 1G disk; ip address add {address}/32 dev lo");
            site.run(&machine, &setup)?;
        }
        for machine in ["builder", "developer"] {
            copy_from_checkout(EXAMPLE, &dir.join(machine))?;
        }
        Ok(site)
    }

    /// Runs real containers, which reach the servers on loopback at another address.
    fn use_engine(&mut self, engine: &Docker) -> Result<()> {
        self.path.insert(0, self.path[0].join("engine"));
        self.docker_host = Some(engine.host());
        self.names.retain(|(name, _)| *name != "/run/secrets");
        self.names.push(("127.0.0.1", FROM_CONTAINERS.into()));
        let forward = format!(
            "echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet
             iptables -t nat -I PREROUTING -d {FROM_CONTAINERS} -j DNAT --to-destination $LOOPBACK"
        );
        let mut shell = self.shell("builder", &forward)?;
        let output = shell.env("LOOPBACK", "127.0.0.1").output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    }

    fn run_block(&self, block: &Block) -> Result<()> {
        let machines = block.notes("on").next().context("which machine?")?;
        for machine in machines.split_whitespace() {
            self.trial.step(format!("{} on {machine}", block.place));
            for line in block.notes("before") {
                self.run(machine, line)?;
            }
            if let Some(file) = block.notes("file").next() {
                let file = self
                    .trial
                    .dir()
                    .join(machine)
                    .join(self.translate(machine, file));
                fs::write(file, self.translate(machine, &block.text))?;
                continue;
            }
            let output = squeeze(&self.run(machine, &block.text)?);
            for text in block.notes("shows") {
                ensure!(output.contains(text), "{text:?} is not in: {output}");
            }
        }
        Ok(())
    }

    fn translate(&self, machine: &str, text: &str) -> String {
        let mut names = self.names.clone();
        if machine == "cache-3" {
            let own = [
                ("cache-2", machine),
                ("10.0.2.", "10.0.3."),
                ("ZONE=b", "ZONE=c"),
            ];
            names.extend(own.map(|(name, put)| (name, put.into())));
        }
        (names.iter()).fold(text.into(), |text, (name, put)| text.replace(name, put))
    }

    fn shell(&self, machine: &str, script: &str) -> Result<Command> {
        let home = self.trial.dir().join(machine);
        let mut shell = Command::new("sh");
        shell.args(["-eu", "-c", &self.translate(machine, script)]);
        shell
            .current_dir(&home)
            .env("HOME", &home)
            .env("LC_ALL", "C.UTF-8");
        shell.env("PATH", env::join_paths(&self.path)?);
        shell.env("IMAGE", root().join("deploy/docker"));
        shell.env("WEIR_ACME__DIRECTORY", DIRECTORY);
        shell.env("WEIR_OUTBOUND__CA", &self.directory_ca);
        shell.envs(self.docker_host.iter().map(|host| ("DOCKER_HOST", host)));
        for variable in FOREIGN_VARIABLES {
            shell.env_remove(variable);
        }
        Ok(shell)
    }

    fn run(&self, machine: &str, script: &str) -> Result<String> {
        let (shell, log) = (
            self.shell(machine, script)?,
            self.trial.dir().join("block.log"),
        );
        let printed = process::run(&self.trial, script, shell, &log, BLOCK_LIMIT)?;
        fs::remove_file(log)?;
        Ok(printed)
    }

    /// Runs a step while a client writes and reads, and fails if one of its requests does.
    fn while_in_use(&self, step: impl FnOnce() -> Result<()>) -> Result<()> {
        let script = format!(
            "request() {{ sed 's/^/Authorization: Bearer /' ~/.config/weir/token |
                 curl -fsS -H @- \"$@\" https://{DOMAIN}/kv/probe/$$; }}
             request -X PUT -d value && test \"$(request)\" = value && sleep 0.1"
        );
        let is_done = AtomicBool::new(false);
        let requests = || loop {
            let output = self.shell("builder", &script)?.output()?;
            ensure!(output.status.success(), "downtime: {output:?}");
            if is_done.load(Relaxed) {
                return Ok(());
            }
        };
        thread::scope(|scope| {
            let client = scope.spawn(requests);
            let outcome = step();
            is_done.store(true, Relaxed);
            outcome.and(client.join().expect("the client does not panic"))
        })
    }

    /// No node that responds lets a client without a token read or write.
    fn check_closed(&self) -> Result<()> {
        for (machine, method) in (1..=3).flat_map(|it| [(it, "GET"), (it, "PUT")]) {
            let url = format!("https://{}/kv/probe/key", address(machine));
            let request =
                format!("curl -ks -X {method} -o /dev/null -w '%{{http_code}}' {url} || :");
            let status = self.run("builder", &request)?;
            ensure!(
                ["000", "401", "503"].contains(&&*status),
                "{method} {url}: {status}"
            );
        }
        Ok(())
    }

    /// No secret was an argument, and none is in a file that other users may read.
    fn check_secrets(&self) -> Result<()> {
        let dir = self.trial.dir();
        let mut secrets = vec![object_storage::SECRET_KEY.to_owned()];
        for file in ["builder/.config/weir/token", "developer/.config/weir/token"] {
            secrets.push(fs::read_to_string(dir.join(file))?.trim().to_owned());
        }
        let container = fs::read_to_string(dir.join("cache-2/container"))?;
        let (_, token) = container
            .split_once("WEIR_JOIN_TOKEN=")
            .context("no token")?;
        secrets.extend(token.split('@').next().map(String::from));
        let mut files = vec![dir.join("arguments"), dir.join("secrets")];
        let machines = ["cache-1", "cache-2", "cache-3", "builder", "developer"];
        files.extend(machines.map(|machine| dir.join(machine)));
        while let Some(file) = files.pop() {
            let metadata = fs::symlink_metadata(&file)?;
            if metadata.is_dir() {
                files.extend(fs::read_dir(&file)?.flatten().map(|it| it.path()));
            } else if metadata.is_file() && metadata.permissions().mode() & 0o044 != 0 {
                let content = String::from_utf8_lossy(&fs::read(&file)?).into_owned();
                let leaks = secrets.iter().any(|secret| content.contains(secret));
                ensure!(!leaks, "{} has a secret", file.display());
            }
        }
        Ok(())
    }
}
