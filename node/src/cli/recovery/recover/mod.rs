//! `weir recover`: makes a stopped survivor the first node of a new cluster with the old one's
//! state.

mod survey;

use std::{collections::BTreeSet, sync::Arc};

use anyhow::{Context, bail, ensure};
use clap::Args;
use serde_json::json;
use weir_core::{ClusterId, NodeId, entropy, types::units::display::names_text};
use weir_daemon::{
    config::Config,
    data_dir::{DataDir, Founding, Identity, Origin, Salvaged},
};
use weir_metadata::{
    ClusterState,
    placement::{failure_impact::slots_without, view::View},
};
use weir_monitor::status::share_text;
use weir_raft::recovery::{self, LogEnd, Salvage};

use self::survey::Survey;
use crate::cli::{
    ConfigArgs, Output,
    founding::empty_volume::start_hint,
    say,
    shared::{backups::age_text, removal::Preview, runner, terminal::note},
};

/// Maximum number of former clusters whose members a node recognizes.
const MAX_FORMER_CLUSTERS: usize = 8;

const UNKNOWN_HISTORY: &str = "Weir cannot know of purges and revocations that did not reach this \
                               node. They are undone: repeat any that are recent.";

/// Turn this stopped node into a working cluster, after the majority is permanently lost
///
/// Keeps refs, pins, settings, rules, tokens and the CA, and moves no blob. Without
/// --yes, only prints what would be kept and what may be lost. Also repairs a single
/// node whose Raft files are damaged.
///
/// Leave other survivors running: the command queries them and reports which has the
/// newest state. They rejoin afterwards with `weir join --keep-blobs`. Members of the
/// old cluster stop when they reach this node.
///
/// Example:
///   weir recover --config /etc/weir/weir.toml
///   weir recover --config /etc/weir/weir.toml --yes
///   weir serve --config /etc/weir/weir.toml
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Recover {
    #[command(flatten)]
    config: ConfigArgs,

    /// A node that is stopped but will rejoin with its blobs (may be repeated)
    #[arg(long = "survivor", value_name = "NAME", value_delimiter = ',')]
    survivors: Vec<String>,

    /// Continue even if another node has a newer state, or some blobs are on no survivor
    #[arg(long)]
    force_lose: bool,

    /// Perform the recovery
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    _preview: Preview,

    #[command(flatten)]
    output: Output,
}

impl Recover {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let config = self.config.load()?;
        let data = if self.yes {
            DataDir::open(&config.node.data)?
        } else {
            DataDir::open_read_only(&config.node.data)?
        };
        let boots = data.boot_record();
        if !data.identity().former.is_empty() && !boots.has_started {
            let text = format!("This node is recovered already.\n{}", self.next_steps(&[]));
            self.output.report(text, &json!({ "recovered": true }));
            return Ok(());
        }
        let Salvaged {
            salvage,
            scratch: _scratch,
        } = data.salvage()?;
        let me = data.identity().node;
        ensure!(
            salvage.state.members.contains_key(&me),
            "this node is not a member of the cluster whose state it has; recover another node"
        );
        let survey = Survey::take(&config, &data, &salvage.state).await?;
        survey.check_majority_is_lost(&salvage, boots.may_vote.then_some(me))?;
        let mut survivors: BTreeSet<NodeId> = survey.nodes.keys().copied().chain([me]).collect();
        for name in &self.survivors {
            survivors.insert(find(&salvage.state, name.trim())?);
        }

        let objections = objections(me, &salvage, &survey, &survivors);
        let mut text = report(me, &salvage, &survey, &survivors);
        for objection in &objections {
            text += &format!("\n\nWarning: {objection}");
        }
        // With `--json`, the text report goes to standard error for the operator.
        if self.output.json {
            note(&text)
        } else {
            say(text)
        }
        let document = json!({
            "recovered": self.yes,
            "refs": salvage.counts.refs,
            "pinned": salvage.counts.pinned,
            "survivors": names(&salvage.state, survivors.iter()),
            "warnings": objections,
            "unknown_history": UNKNOWN_HISTORY,
        });
        let is_blocked = !objections.is_empty() && !self.force_lose;
        let outcome = match (self.yes, is_blocked) {
            (true, true) => bail!("nothing was changed; to accept this loss, add --force-lose"),
            (false, true) => "Nothing was changed. To accept this, add --force-lose --yes.".into(),
            (false, false) => "Nothing was changed. To recover, add --yes.".into(),
            (true, false) => {
                let others = survivors.iter().filter(|id| **id != me);
                let others = names(&salvage.state, others);
                let done =
                    runner::blocking(|| recover(&config, data, salvage, &survey, &survivors))
                        .await?;
                format!("{done}\n{}", self.next_steps(&others))
            }
        };
        self.output.report(format_args!("\n{outcome}"), &document);
        Ok(())
    }

    fn next_steps(&self, survivors: &[String]) -> String {
        let mut text = start_hint(&self.config) + "\n";
        text += "Then create a join token here for each other node: weir join-token create\n";
        if !survivors.is_empty() {
            let names = names_text(survivors.to_vec());
            text += &format!(
                "Uploads may fail until {names} rejoined. There: weir join --keep-blobs TOKEN\n"
            );
        }
        text + "On each new machine: weir join TOKEN"
    }
}

/// Replaces the node's cluster with the recovered one. Returns a message for the operator.
fn recover(
    config: &Config,
    data: DataDir,
    salvage: Salvage,
    survey: &Survey,
    survivors: &BTreeSet<NodeId>,
) -> anyhow::Result<String> {
    let old = data.identity().clone();
    let cluster = ClusterId::mint(&mut entropy::rng());
    let mut state = salvage.state.clone().recovered(cluster, survivors);
    for (id, member) in &mut state.members {
        if *id == old.node {
            member.peer_address = config.addresses().peer;
        } else if let Some(Some(located)) = survey.nodes.get(id) {
            member.peer_address.clone_from(&located.address);
        }
    }
    let founding = Founding {
        settings: state.settings.clone(),
        access: state.access.text.clone(),
        join_token: None,
    };
    let former = [old.cluster].into_iter().chain(old.former);
    let identity = Identity {
        former: former.take(MAX_FORMER_CLUSTERS).collect(),
        ..Identity::new(cluster, old.node, &old.name, Origin::Founder(founding))
    };
    let index = salvage.seen_index + 1;
    let fill = |disk| recovery::seed_rows(disk, old.node, index, state, salvage.into_rows()?);
    let old_raft_dir = data.replace_cluster(&identity, fill).context(
        "the recovery did not finish; run it again. It needs as much free space as \
         raft/snapshots takes",
    )?;
    Ok(format!(
        "{} is the first node of cluster {cluster}. The old Raft files are in {}.",
        old.name,
        old_raft_dir.display()
    ))
}

/// Returns a report of what would be retained and lost, and of the state of each member.
fn report(me: NodeId, salvage: &Salvage, survey: &Survey, survivors: &BTreeSet<NodeId>) -> String {
    let Salvage { state, counts, .. } = salvage;
    let rules = [
        (&state.access, "access rules and tokens, "),
        (&state.retention.rules, "retention rules, "),
    ];
    let rules = rules
        .iter()
        .filter(|(document, _)| !document.text.trim().is_empty());
    let rules: String = rules.map(|(_, name)| *name).collect();
    let mut lines = vec![
        format!(
            "Keeps: {} refs ({} pinned), settings, {rules}the CA, and all blobs on the survivors.",
            counts.refs, counts.pinned,
        ),
        format!("May be lost: {}.", age_text(counts)),
        UNKNOWN_HISTORY.to_owned(),
    ];
    for damage in &salvage.damages {
        lines.push(format!("Damaged: {damage}"));
    }
    if salvage.seen_index > salvage.end.index {
        let end = salvage.end.index;
        let seen = salvage.seen_index;
        lines.push(format!(
            "Lost: changes of refs after entry {end}; this node had reached entry {seen}."
        ));
    }
    lines.push(String::new());
    let width = state.members.values().map(|row| row.name.len()).max();
    let width = width.unwrap_or(0);
    let newest = survey.newer_than(salvage.end).map_or(me, |(id, _)| id);
    let mut rows: Vec<_> = state.members.iter().collect();
    rows.sort_by_key(|(_, row)| &row.name);
    for (id, row) in rows {
        let mut what = match survey.nodes.get(id) {
            _ if *id == me => format!("this node, at {}", end_text(salvage.end)),
            Some(Some(located)) => format!("survivor, at {}", end_text(located.log_end)),
            Some(None) => "survivor; it does not report its state".to_owned(),
            None if survivors.contains(id) => "survivor; stopped, so not compared".to_owned(),
            None => "does not respond; is excluded".to_owned(),
        };
        if *id == newest && survivors.len() > 1 {
            what += " (newest state)";
        }
        lines.push(format!("  {:width$}  {what}", row.name));
    }
    lines.join("\n")
}

/// Returns warnings about losses that the operator may be able to avoid.
fn objections(
    me: NodeId,
    salvage: &Salvage,
    survey: &Survey,
    survivors: &BTreeSet<NodeId>,
) -> Vec<String> {
    let mut objections = Vec::new();
    let state = Arc::new(salvage.state.clone());
    if let Some((id, end)) = survey.newer_than(salvage.end) {
        let name = &state.members[&id].name;
        objections.push(format!(
            "{name} has a newer state ({}). Start this node again, stop {name}, and run \
             `weir recover` there.",
            end_text(end)
        ));
    }
    let slots = slots_without(View::from_state(me, &state, None).placements(), survivors);
    if slots > 0 {
        let lost = state.members.keys().filter(|id| !survivors.contains(id));
        objections.push(format!(
            "{} may be on no survivor, and refs that need them cannot be pulled, pinned or not. If \
             the volume of any of {} is left, start that node or name it with --survivor.",
            share_text(slots),
            names_text(names(&state, lost))
        ));
    }
    objections
}

fn end_text(LogEnd { term, index }: LogEnd) -> String {
    format!("entry {index} of term {term}")
}

fn names<'a>(state: &ClusterState, ids: impl Iterator<Item = &'a NodeId>) -> Vec<String> {
    let rows = ids.filter_map(|id| state.members.get(id));
    rows.map(|row| row.name.clone()).collect()
}

fn find(state: &ClusterState, name: &str) -> anyhow::Result<NodeId> {
    let mut members = state.members.iter();
    let found = members.find(|(id, row)| row.name == name || id.to_string() == name);
    found.map(|(id, _)| *id).with_context(|| {
        let all = names_text(names(state, state.members.keys()));
        format!("--survivor: no member is named {name:?}; there are {all}")
    })
}
