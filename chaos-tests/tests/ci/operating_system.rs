//! Protects the workload of the main benchmark: with the printed configuration, each phase transfers
//! the elements that it should in a bounded number of calls, and each command handles the whole
//! release. Nothing here is timed.

use std::time::Duration;

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        link::{Link, LinkShape},
        support::one_node,
    },
    workloads::operating_system::{
        ClientConfig, Clients, Meter, Operator, PHASES, Servers, System, generate,
    },
};

/// Number of generated packages, beside the base package.
const PACKAGES: u64 = 7;

/// The packages, the stacks of two sections and of both, three compositions, the system and the image.
const ELEMENTS: u64 = PACKAGES + 1 + 3 + 3 + 2;

/// The updates of packages 1, 4 and 7 leave only the base package and its section as they are.
const REBUILT: u64 = ELEMENTS - 2;

/// For each phase: the queue that does its work, the elements which that queue processes, and the
/// maximum number of calls for each element of the system.
const EXPECTED: [(&str, u64, u64); PHASES.len()] = [
    ("Build", PACKAGES + 1 + 3, 2),
    ("Push", ELEMENTS - 1, 7),
    ("Push", 1, 1),
    ("Push", 0, 4),
    ("Pull", ELEMENTS, 8),
    ("Pull", ELEMENTS - 1, 8),
    ("Pull", 1, 1),
    ("Push", REBUILT, 7),
    ("Pull", REBUILT - 1, 5),
    ("Pull", 1, 1),
    ("Pull", ELEMENTS, 14),
];

#[test]
fn two_nights_of_a_small_system_have_the_expected_counts() {
    Trial::run("operating-system", Duration::from_secs(600), |trial| {
        let dir = trial.dir().join("system");
        let system = &System::open_or_build(trial, &dir, || generate(trial, PACKAGES))?;
        let counts = [system.keys[0].len(), system.rebuilt_elements()];
        ensure!(
            counts.map(|count| count as u64) == [ELEMENTS, REBUILT],
            "{counts:?}"
        );

        let fleet = &Fleet::on_loopback(trial, one_node(true))?;
        run_phases(trial, system, fleet)?;
        for (name, command) in Operator::COMMANDS {
            trial.step(name);
            command(Operator { system, fleet })?;
        }
        Ok(())
    });
}

fn run_phases(trial: &Trial, system: &System, fleet: &Fleet) -> Result<()> {
    let links = [Link::new(LinkShape::default())?];
    let node = fleet.node(0).client.trim_start_matches("https://");
    let url = format!("https://{}", links[0].to(node.parse()?)?);
    let servers = Servers {
        refs: url.clone(),
        blobs: url,
        ca: Some(fleet.certificate("ca.pem")),
        proxy: None,
    };
    let meter = Meter {
        servers: &[],
        links: &links,
        fleet: Some(fleet),
    };
    let config = ClientConfig::printed_by(fleet)?;
    let clients = Clients::new(trial, system, &config)?;
    for (phase, (queue, elements, calls)) in PHASES.iter().zip(EXPECTED) {
        let (queues, cost) = clients.run(phase, &servers, meter)?;
        let [processed, _] = queues.counts(queue)?;
        trial.step(format!("{}: {processed} elements, {cost:?}", phase.name));
        ensure!(processed == elements, "expected {elements} elements");
        ensure!(
            (1..=calls * ELEMENTS).contains(&cost.calls),
            "expected at most {calls} calls for each element"
        );
        ensure!(
            cost.bytes_up > 0 && cost.bytes_down > 0,
            "the link is unused"
        );
    }
    Ok(())
}
