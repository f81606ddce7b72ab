//! Disaster recovery: the time from the loss of two of three nodes until real
//! BuildStream has pulled a release from the survivor.
//!
//! `WEIR_REFS` sets the number of other refs in the cluster. The default is a million.

use std::time::{Duration, Instant};

use anyhow::Result;
use weir_chaos_tests::{
    checkers::tree,
    workloads::buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes, SourceKind},
};

use super::servers::Weir;
use crate::common::launcher::Cluster;

const TIMEOUT: Duration = Duration::from_secs(7_200);

pub(super) fn run(weir: Weir<'_>) -> Result<()> {
    let trial = weir.trial;
    let mut options = Weir { tls: false, ..weir }.options(3);
    let refs = std::env::var("WEIR_REFS").map_or(Ok(1_000_000), |refs| refs.parse())?;
    options.refs = refs;
    // The refs are added to the first snapshot, so make that snapshot happen early.
    options.settings.push("raft.snapshot_entries=500".into());
    let fleet = &mut Cluster::start(trial, options)?.fleet;
    let bst = BuildStream::install(trial, Release::Two)?;
    let dir = trial.dir().join("project");
    let project = Project::write(trial, &dir, Release::Two, SourceKind::Local, 1)?;
    let remotes = Remotes::artifacts(&fleet.node(2).client);
    let builder = Machine::new(trial, &bst, "builder", &remotes)?;
    builder
        .build(&project, "app.bst")?
        .ensure_counts("Push", 3, 0)?;
    let reader = Machine::new(trial, &bst, "reader", &remotes)?;
    fleet.wait_settled()?;
    fleet.kill_all(&[0, 1])?;
    [0, 1].into_iter().try_for_each(|node| fleet.erase(node))?;

    let began = Instant::now();
    let say = |what: &str| println!("{:6.1?}  {what}", began.elapsed());
    fleet.stop(2)?;
    say("the survivor has stopped");
    let mut words = fleet.with_config("recover", 2);
    words.push("--yes".into());
    fleet.weir(2, &words, TIMEOUT)?;
    say("weir recover --yes has ended");
    fleet.start_node(2)?;
    fleet.wait_prepared_refs(2)?;
    say(&format!("weir serve has {refs} refs"));
    reader.pull(&project, "app.bst", Deps::All)?;
    say("bst has pulled three artifacts");
    let built = builder.checkout(&project, "app.bst")?;
    tree::same(&built, &reader.checkout(&project, "app.bst")?)
}
