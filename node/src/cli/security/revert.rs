//! `weir revert`: undoes what one writer has changed, and manages the resulting blocks.

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::{Value, json};
use weir_core::types::{printable::printable, units::display::time_text};
use weir_metadata::push::MAX_BLOCKS;
use weir_monitor::status::{count_phrase, count_text};
use weir_proto::cluster::{
    BlocksRequest, RevertRequest, RevertSummary, RevertedRef, revert_response::Event,
    reverted_ref::Action,
};

use crate::cli::{
    NodeArgs, Output,
    shared::{
        confirmation::explaining_delay,
        history::{
            connect, name_text, non_empty, pin_document, pin_text, short_digest, warn_if_incomplete,
        },
        identity,
        runner::Exit,
        terminal::{ProgressLine, note},
        times::Moment,
    },
};

const INTERRUPTED: &str = "the revert did not finish; it is safe to run the command again";

/// Undo what one writer has changed. Without --yes, only show the plan
///
/// Restores the refs and pins that the writer replaced, removes its other refs, action
/// results and values, and blocks the same artifacts from being pushed again. Later
/// changes by others stay, except for copies of the writer's artifacts, in any instance.
/// No blob is erased. Revoke the writer's access first.
///
/// Exits with 1 if a ref is skipped, for example because somebody else has pinned it.
/// The command can be repeated.
///
/// Examples:
///   weir revert --by token:ci --since 2026-11-02T08:00:00Z
///   weir revert --by token:ci --since 2026-11-02T08:00:00Z --yes
///   weir revert --by token:ci --lift --dry-run    # list the blocks
///   weir revert --by token:ci --lift
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Revert {
    #[command(flatten)]
    node: NodeArgs,
    /// The writer, as in access rules, e.g. certificate:ci or token:github:*
    #[arg(long, value_name = "IDENTITY", value_parser = identity::parse)]
    by: String,
    /// Undo its changes since this time: 2026-11-02T08:00:00Z, or 2d for two days ago
    #[arg(long, value_name = "TIME", value_parser = Moment::parse, required_unless_present = "lift")]
    since: Option<Moment>,
    /// Carry out the plan
    #[arg(long)]
    yes: bool,
    /// Allow the writer's reverted artifacts to be pushed again
    #[arg(long, conflicts_with = "since")]
    lift: bool,
    /// Change nothing. With --lift, this lists the blocks
    #[arg(long, short = 'n', conflicts_with = "yes")]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
}

impl Revert {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        match Moment::resolve(self.since, &self.node).await? {
            Some(since) => self.revert(since).await,
            None => self.lift_blocks().await,
        }
    }

    async fn revert(&self, since: u64) -> anyhow::Result<()> {
        let request = RevertRequest {
            by: self.by.clone(),
            since,
            confirmed: self.yes,
        };
        let events = connect(&self.node).await?.revert(request).await;
        let mut events = events?.into_inner();
        let mut progress = ProgressLine::default();
        let mut has_refs = false;
        let summary = loop {
            let message = events.message().await;
            let message = message.context(INTERRUPTED)?.context(INTERRUPTED)?;
            match message.event {
                Some(Event::Searched(count)) => {
                    let searched = count_phrase(count, "ref or result", "refs and results");
                    progress.show_part(&format!("searched {searched}"), count, message.expected);
                }
                Some(Event::Ref(reverted)) => {
                    progress.end();
                    has_refs = true;
                    self.print_ref(&reverted);
                }
                Some(Event::Summary(summary)) => break summary,
                None => {}
            }
        };
        progress.end();
        // The call ends when the revert is in force on every node.
        explaining_delay(events.trailers()).await?;
        self.print_summary(&summary, since);
        let others = summary.removed_results + summary.removed_values + summary.blocked_pushes;
        if !has_refs && others == 0 {
            let by = &self.by;
            let since = time_text(since);
            let message = format!("nothing matches: no change by {by} since {since} is current");
            identity::note_no_match(&message, by);
        } else if !self.yes {
            note("nothing was changed; add --yes to carry out this plan");
        }
        let incomplete = summary.skipped_refs + summary.unchecked_refs + summary.unblocked_pushes;
        ensure!(incomplete == 0, Exit::FAILURE);
        Ok(())
    }

    fn print_ref(&self, reverted: &RevertedRef) {
        let action = match reverted.action() {
            Action::Pins => "pins",
            Action::Restore => "restore",
            Action::Remove => "remove",
            Action::Skip => "skip",
            Action::Leave => "leave",
        };
        let name = reverted.name.clone().unwrap_or_default();
        let removed = &reverted.removed_pins;
        let restored = &reverted.restored_pins;
        let digest = non_empty(&reverted.restored_digest);
        let reason = non_empty(&reverted.reason);
        let mut line = format!("{action:<8} {}", name_text(&name));
        line.extend(digest.map(|digest| format!(" to {}", short_digest(digest))));
        line.extend(
            removed
                .iter()
                .map(|pin| format!("; remove {}", pin_text(pin))),
        );
        line.extend(
            restored
                .iter()
                .map(|pin| format!("; restore {}", pin_text(pin))),
        );
        line.extend(reason.map(|reason| format!(": {reason}")));
        let document = json!({
            "action": action,
            "instance": name.instance,
            "uri": name.uri,
            "digest": non_empty(&reverted.digest),
            "restored_digest": digest,
            "removed_pins": Value::from_iter(removed.iter().map(pin_document)),
            "restored_pins": Value::from_iter(restored.iter().map(pin_document)),
            "reason": reason,
        });
        self.output.report(printable(&line), &document);
    }

    fn print_summary(&self, summary: &RevertSummary, since: u64) {
        let RevertSummary {
            restored_refs,
            removed_refs,
            skipped_refs,
            unchecked_refs,
            restored_pins,
            removed_pins,
            removed_results,
            removed_values,
            blocked_pushes,
            unblocked_pushes,
            admin_changes,
            complete_since,
            ref silent_nodes,
        } = *summary;
        let [restored, removed, skipped, blocked] = if self.yes {
            ["restored", "removed", "skipped", "blocked"]
        } else {
            ["to restore", "to remove", "to skip", "to block"]
        };
        let text = format!(
            "refs:    {restored_refs} {restored}, {removed_refs} {removed}, {skipped_refs} {skipped}\n\
             pins:    {restored_pins} {restored}, {removed_pins} {removed}\n\
             results: {removed_results} {removed}\n\
             values:  {removed_values} {removed}\n\
             pushes:  {blocked_pushes} {blocked}"
        );
        let document = json!({
            "applied": self.yes,
            "restored_refs": restored_refs,
            "removed_refs": removed_refs,
            "skipped_refs": skipped_refs,
            "unchecked_refs": unchecked_refs,
            "restored_pins": restored_pins,
            "removed_pins": removed_pins,
            "removed_results": removed_results,
            "removed_values": removed_values,
            "blocked_pushes": blocked_pushes,
            "unblocked_pushes": unblocked_pushes,
            "admin_changes": admin_changes,
            "history_complete": since >= complete_since,
        });
        self.output.report(text, &document);
        let consequence = "refs that were replaced before then may be removed instead of restored, \
                           and earlier changes of pins may stay";
        warn_if_incomplete(since, complete_since, consequence);
        for node in silent_nodes {
            note(&format!(
                "node {node} does not respond: the revert covers its results, but cannot count them"
            ));
        }
        if unchecked_refs > 0 {
            note(&format!(
                "{} could not be checked; repeat the command after the outage to finish the revert",
                count_text(unchecked_refs, "ref")
            ));
        }
        if unblocked_pushes > 0 {
            note(&format!(
                "{} cannot be blocked, because the limit is {MAX_BLOCKS} blocks",
                count_phrase(unblocked_pushes, "push", "pushes")
            ));
        }
        if admin_changes > 0 {
            note(&format!(
                "warning: this writer also made {} not reverted; see `weir history`",
                count_phrase(
                    admin_changes,
                    "administrative change, which is",
                    "administrative changes, which are"
                )
            ));
        }
    }

    async fn lift_blocks(&self) -> anyhow::Result<()> {
        let request = BlocksRequest {
            by: self.by.clone(),
            lift: !self.dry_run,
        };
        let blocks = connect(&self.node).await?.blocks(request).await;
        let mut blocks = blocks?.into_inner();
        let mut count = 0_u64;
        while let Some(block) = blocks.message().await? {
            count += 1;
            let name = block.name.unwrap_or_default();
            let at = time_text(block.blocked_at);
            let by = &block.pushed_by;
            let digest = short_digest(&block.digest);
            let line = format!("{at}  {by}  {digest}  {}", name_text(&name));
            let document = json!({
                "instance": name.instance,
                "uri": name.uri,
                "digest": block.digest,
                "pushed_by": by,
                "blocked_at": at,
            });
            self.output.report(printable(&line), &document);
        }
        match (count, self.dry_run) {
            (0, _) => identity::note_no_match("no block matches", &self.by),
            (_, true) => note(&format!(
                "{} blocked; nothing was changed",
                count_phrase(count, "push is", "pushes are")
            )),
            (_, false) => note(&format!(
                "{} lifted",
                count_phrase(count, "block was", "blocks were")
            )),
        }
        Ok(())
    }
}
