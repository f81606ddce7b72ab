//! Protects: after a reboot, the node of the guide's Compose file returns by itself, in whichever
//! order Docker, the volume, the address, DNS and the other nodes appear. It reports what it is
//! waiting for, and writes nothing to the empty mount point. The Compose file of version 1.3.0
//! still works, and migrating from it loses nothing.
//!
//! `compose.yaml` and `prepare-machine` run unchanged, with a private `/etc` and `/srv`. The other
//! two nodes are plain processes. The test mounts the volume in place of systemd.

use std::{net::Ipv4Addr, process::Command, time::Duration};

use anyhow::{Context, Result};
use weir_chaos_tests::{
    Trial,
    harness::{docker::Docker, pebble::Pebble, process::Process, program},
};

use crate::{copy_from_checkout, machines::DockerHost, read_page, root, runner::Runner};

const TIMEOUT: Duration = Duration::from_secs(3_600);

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

const MACHINE: &str = "cache-1";

/// The section of the changelog that replaces the Compose file.
const MOVE: &str = "Replace the Compose file";

/// Hides the system's files from `prepare-machine`, and shares mounts as systemd does.
const ISOLATE: &str = r#"cd "$0"; mkdir etc work
    mount -t overlay -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/work" etc /etc
    mkdir -p /etc/sysctl.d; : > /etc/fstab; mount -t tmpfs srv /srv
    [ ! -d /run/systemd ] || mount -t tmpfs systemd /run/systemd
    mount --make-rshared /"#;

/// Shell functions for every script. `value` reads or writes a value through the machine's port 443.
const FUNCTIONS: &str = r#"
    node() { docker exec weir weir "$@"; }
    value() { key=$1; shift; curl -kfsS -g --noproxy '*' -H "Authorization: Bearer $(cat ~/token)" \
        "$@" "https://${address:-127.0.0.1}/kv/test/$key"; }
    identity() { docker cp weir:/var/lib/weir/node.json - | tar -xO; }
    cd ~"#;

/// Something that a machine needs after it has booted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Part {
    Docker,
    Volume,
    Address,
    Dns,
    OtherNodes,
}

struct Machine<'a> {
    runner: Runner<DockerHost>,
    docker: &'a Docker,
    pebble: &'a Pebble,
    other_nodes: Vec<Process>,
}

#[test]
#[ignore = "needs a Docker engine"]
fn a_node_returns_after_a_reboot_in_each_order_in_docker() {
    Trial::run("docs-reboots", TIMEOUT, |trial| {
        let docker = Docker::start(trial)?;
        let dir = trial.dir().display().to_string();
        let namespace = docker.namespace();
        namespace.command("sh", &["-euc", ISOLATE, &dir])?;
        // Only Pebble's name server is used.
        let pebble = Pebble::start_in(trial, namespace, TIMEOUT)?;
        let _network = pebble.enter()?;
        let dir = trial.dir().into();
        let engine = docker.host();
        let runner = Runner::new(trial, DockerHost { dir, engine }, None)?;
        for directory in ["deploy/compose", "deploy/docker"] {
            copy_from_checkout(directory, &runner.home(MACHINE)?)?;
        }
        let mut machine = Machine {
            runner,
            docker: &docker,
            pebble: &pebble,
            other_nodes: Vec::new(),
        };
        machine.deploy_with_released_file()?;
        machine.move_to_current_file()?;
        machine.add_other_nodes()?;
        for (number, order) in orders().iter().enumerate() {
            trial.step(format!("reboot {number}: {order:?}"));
            let returned = machine.reboot(number, order);
            for node in &mut machine.other_nodes {
                node.ensure_still_running()?;
            }
            returned.with_context(|| {
                let log = docker.run(&["logs", "--tail", "30", "weir"], COMMAND_TIMEOUT);
                format!(
                    "in the order {order:?}, with this log:\n{}",
                    log.unwrap_or_default()
                )
            })?;
        }
        Ok(())
    });
}

/// Returns every order of the parts. Nothing runs on the machine before Docker does, so orders that
/// differ only before Docker count as one.
fn orders() -> Vec<Vec<Part>> {
    fn extend(late: Vec<Part>, orders: &mut Vec<Vec<Part>>) {
        let early = [Part::OtherNodes, Part::Dns, Part::Address, Part::Volume];
        let early = Vec::from_iter(early.into_iter().filter(|name| !late.contains(name)));
        orders.push([&early[..], &[Part::Docker], &late].concat());
        for next in early {
            extend([&late[..], &[next]].concat(), orders);
        }
    }
    let mut orders = Vec::new();
    extend(Vec::new(), &mut orders);
    orders
}

impl Machine<'_> {
    fn run(&self, script: &str) -> Result<()> {
        let script = format!("{FUNCTIONS}\n{script}");
        self.runner.run(MACHINE, &script).map(drop)
    }

    fn deploy_with_released_file(&self) -> Result<()> {
        let released = root().join("chaos-tests/tests/docs/deployment/compose-1.3.0.yaml");
        let released = released.display();
        self.run(&format!(
            r#"for number in 1 2 3; do ip address add 10.0.$number.5/32 dev lo; done
            printf '%s\n' IMAGE=weir PRIVATE_ADDRESS=10.0.1.5 WEIR_NODE__NAME=cache-1 WEIR_NODE__ZONE=1 \
                WEIR_TLS__NAMES=localhost WEIR_SHUTDOWN__DELAY_SECONDS=0 \
                WEIR_ADVERTISE__PEER=cache-1.example:8981 > .env
            truncate -s 1G disk; mkfs.ext4 -q -L weir -E root_owner=1000:1000 disk
            # This mount keeps the loop device attached until the test ends.
            mount --mkdir disk attached; ln -s "$(findmnt -n -o SOURCE attached)" device
            sed "s|/dev/disk/by-label/weir|$PWD/device|" '{released}' > compose.yaml
            docker compose up --detach; node init; node ready --quorum --wait 2m
            node client-token create ci --may push > token
            value first -X PUT -d released; identity > identity"#
        ))
    }

    /// Runs the commands of the changelog, without the check that a single node never passes.
    fn move_to_current_file(&mut self) -> Result<()> {
        let blocks = read_page(crate::CHANGELOG)?.blocks;
        let block = blocks
            .iter()
            .find(|block| block.is_shell && block.section == MOVE);
        let lines = block.context("the section has no commands")?.text.lines();
        let commands = Vec::from_iter(lines.filter(|line| !line.contains("--safe-to-stop")));
        let commands = commands.join("\n").replace("/dev/sdb", "device");
        self.appear(Part::Dns)?;
        self.run(&format!(
            r#"ssh() {{ shift; sh -ec "$*"; }}
            cp deploy/compose/* .
            {commands}
            identity | cmp - identity; test "$(address='[::1]' value first)" = released
            until node status --json | grep -F cache-1.example:8981; do sleep 0.2; done"#
        ))
    }

    /// Adds two nodes. Also leaves a valid join token in the container, which the first node must
    /// not use while its volume is missing.
    fn add_other_nodes(&mut self) -> Result<()> {
        self.run(
            r#"for number in 2 3; do
                mkdir ../cache-$number
                printf '%s\n' "node = { name = 'cache-$number', host = 'cache-$number', zone = '$number', data = 'data' }" \
                    "listen = { client = '10.0.$number.5:8980', peer = '10.0.$number.5:8981', admin = '127.0.$number.1:8982' }" \
                    "advertise.peer = 'cache-$number.example:8981'" "tls.names = ['localhost']" \
                    'store.capacity = "900MiB"' > ../cache-$number/weir.toml
                token=$(node join-token create)
                (cd ../cache-$number; WEIR_JOIN_TOKEN=$token weir join)
            done"#,
        )?;
        self.appear(Part::OtherNodes)?;
        self.run(
            "until node status | grep 'healthy · 3 nodes .* any one node'; do sleep 0.2; done
            WEIR_JOIN_TOKEN=$(node join-token create) docker compose up --detach
            node ready --quorum --wait 2m",
        )
    }

    fn reboot(&mut self, number: usize, order: &[Part]) -> Result<()> {
        self.docker.stop_engine()?;
        self.other_nodes.clear();
        self.set_records(false);
        self.run("umount /srv/weir; ip address del 10.0.1.5/32 dev lo")?;
        for (index, part) in order.iter().enumerate() {
            self.appear(*part)?;
            self.check_waiting(&order[index + 1..])?;
        }
        self.run(&format!(
            r#"node ready --quorum --wait 2m; identity | cmp - identity
            until value {number} -X PUT -d written; do sleep 0.2; done
            test "$(value first)" = released
            test "$(docker inspect --format '{{{{.RestartCount}}}}' weir)" = 0"#
        ))
    }

    fn appear(&mut self, part: Part) -> Result<()> {
        match part {
            Part::Docker => self.docker.start_engine(),
            // A search by label would also find the volumes of other tests.
            Part::Volume => self.run(
                r#"test -z "$(ls -A /srv/weir)"
                sed "s|^LABEL=weir |$PWD/device |" /etc/fstab > fstab; mount --fstab fstab /srv/weir"#,
            ),
            Part::Address => self.run("ip address add 10.0.1.5/32 dev lo"),
            Part::Dns => {
                self.set_records(true);
                Ok(())
            }
            Part::OtherNodes => {
                for name in ["cache-2", "cache-3"] {
                    let trial = &self.runner.trial;
                    let home = self.runner.home(name)?;
                    let mut serve = Command::new(program::weir(trial)?);
                    serve.args(["serve", "--config", "weir.toml"]).current_dir(&home);
                    let node = Process::spawn(trial, name, serve, &home.join("weir.log"))?;
                    self.other_nodes.push(node);
                }
                Ok(())
            }
        }
    }

    /// Waits until `weir ready` names a part that is still missing.
    fn check_waiting(&self, missing: &[Part]) -> Result<()> {
        let reason = match missing {
            _ if missing.is_empty() || missing.contains(&Part::Docker) => return Ok(()),
            _ if missing.contains(&Part::Address) => "waiting for the address 10.0.1.5",
            _ if missing.contains(&Part::Volume) => "waiting for the volume",
            _ => "this node is not in contact with a quorum",
        };
        self.run(&format!(
            "until node ready --quorum 2>&1 | grep 'not ready: {reason}'; do sleep 0.1; done"
        ))?;
        if reason.starts_with("waiting") {
            self.run(&format!(
                "until docker logs --tail 1 weir 2>&1 | grep '{reason}'; do sleep 0.1; done"
            ))?;
        }
        Ok(())
    }

    fn set_records(&self, exist: bool) {
        for number in 1..=3 {
            let addresses = Vec::from_iter(exist.then_some(Ipv4Addr::new(10, 0, number, 5)));
            let name = format!("cache-{number}.example");
            self.pebble.names.set_addresses(&name, addresses);
        }
    }
}
