//! `weir blob purge`: finds the refs that contain blobs, purges the blobs, and waits for the nodes.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::json;
use weir_monitor::status::{count_phrase, count_text};
use weir_proto::cluster::{
    BlobHashes, PurgeBlobsRequest, PurgedChunks, RefRow, list_purges_response::Node,
    purge_blobs_response::Event, purged_chunks,
};

use super::{archive_document, argument, fetch_list, node_document, node_line, note_remains};
use crate::cli::{
    NodeArgs, Output, duration, say,
    shared::{
        admin_client, ref_rows,
        removal::Preview,
        runner::Exit,
        terminal::{ProgressLine, json_help, note},
    },
};

/// Exit status if the purge is in force, but some node or the bucket may still have the bytes.
const PENDING: Exit = Exit(3);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Erase blobs from every disk, and remove the refs that contain them
///
/// Without --yes it only lists these refs. Action results and values that contain a purged blob
/// are misses. Later uploads of it, and pushes that contain it, succeed and are not stored.
/// A node that is down erases the blob when it returns.
///
/// A blob is a whole file. An archive or a log that contains the same secret is another blob.
/// If a blob is stored as chunks, the chunks that other blobs or refs need are not erased.
///
/// Exit code: 0 if every node and the archive have erased the blobs, 3 if some are pending (see
/// `weir blob purges`), 1 on failure or if refs remain.
///
/// Examples:
///   weir blob purge deploy-key.pem
///   weir blob purge deploy-key.pem --yes
#[derive(Args)]
#[command(verbatim_doc_comment)]
#[command(mut_args = json_help("Print one JSON document for each blob, ref and node"))]
pub(super) struct Purge {
    /// A digest (HASH, HASH/SIZE, HASH-SIZE, sha256:HASH), a file to hash, or - for standard input
    #[arg(value_name = "DIGEST|FILE", required = true)]
    blobs: Vec<String>,
    /// Purge the blobs. This cannot be undone
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    _preview: Preview,
    /// Remove pinned refs too. Without it, nothing is purged if a pinned ref contains a blob
    #[arg(long)]
    include_pinned: bool,
    /// How long to wait for the running nodes and the archive to erase the blobs
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    output: Output,
}

/// The blob hashes and ref counts that the node reported while searching the refs.
#[derive(Default)]
struct Findings {
    hashes: Vec<String>,
    containing: u64,
    pinned: u64,
    removed: u64,
    unchecked: u64,
}

impl Purge {
    pub(super) async fn run(self, node: &NodeArgs) -> anyhow::Result<()> {
        let blobs = argument::resolve(&self.blobs)?;
        let mut admin = node.admin().await?;
        let found = self.search(&mut admin, blobs).await?;
        if found.unchecked > 0 {
            note(&format!(
                "{} cannot be checked now; run the command again when all nodes are up",
                count_text(found.unchecked, "ref")
            ));
        }
        if !self.yes {
            let flags = match found.pinned {
                0 => "--yes",
                _ => "--yes --include-pinned",
            };
            note(&format!(
                "{} would be removed, {} of them pinned. Nothing was changed: add {flags} to purge",
                count_text(found.containing, "ref"),
                found.pinned
            ));
            return Ok(());
        }
        note(&format!(
            "purged; {} removed",
            count_phrase(found.removed, "ref was", "refs were")
        ));
        if found.containing > 0 {
            note(&format!(
                "{}, but cannot be pulled; remove pinned refs with --include-pinned",
                count_phrase(
                    found.containing,
                    "ref was pinned meanwhile and stays",
                    "refs were pinned meanwhile and stay"
                )
            ));
        }
        let is_erased = self.wait_for_nodes(&mut admin, &found.hashes).await?;
        ensure!(found.containing + found.unchecked == 0, Exit::FAILURE);
        ensure!(is_erased, PENDING);
        Ok(())
    }

    /// Sends the request, and prints the blobs and refs of the response.
    async fn search(
        &self,
        admin: &mut admin_client::Client,
        blobs: Vec<BlobHashes>,
    ) -> anyhow::Result<Findings> {
        let request = PurgeBlobsRequest {
            blobs,
            confirmed: self.yes,
            include_pinned: self.include_pinned,
        };
        let mut events = admin.purge_blobs(request).await?.into_inner();
        let mut found = Findings::default();
        let mut progress = ProgressLine::default();
        loop {
            let message = events.message().await;
            let event = message.map(|message| message.map(|message| message.event));
            if !matches!(event, Ok(Some(Some(Event::SearchedRefs(_))))) {
                progress.end();
            }
            let Some(event) = event? else {
                return Ok(found);
            };
            match event {
                Some(Event::SearchedRefs(refs)) => {
                    progress.show(&format!("searched {}", count_text(refs, "ref")));
                }
                Some(Event::Blob(blob)) => {
                    self.print_blob(&blob);
                    found.hashes.extend(blob.hashes);
                }
                Some(Event::Containing(row)) => {
                    found.containing += 1;
                    found.pinned += u64::from(row.pin.is_some());
                    self.print_ref("contains", &row)?;
                }
                Some(Event::Removed(row)) => {
                    found.removed += 1;
                    self.print_ref("removed", &row)?;
                }
                Some(Event::Unchecked(row)) => {
                    found.unchecked += 1;
                    self.print_ref("unchecked", &row)?;
                }
                Some(Event::Chunks(chunks)) => self.print_chunks(&chunks),
                None => {}
            }
        }
    }

    /// Waits until each node and the bucket have erased the blobs or reported an obstacle, and
    /// prints the outcome for each. Returns `true` if all have erased them.
    async fn wait_for_nodes(
        &self,
        admin: &mut admin_client::Client,
        hashes: &[String],
    ) -> anyhow::Result<bool> {
        let started = Instant::now();
        let mut progress = ProgressLine::default();
        let (list, number) = loop {
            let list = fetch_list(admin).await?;
            let ours = list
                .purges
                .iter()
                .filter(|purge| purge.hashes.iter().any(|hash| hashes.contains(hash)));
            let number = ours.map(|purge| purge.number).max();
            let number = number.context("the purge was lifted meanwhile")?;
            let is_working = |node: &&Node| node.erased < number && node.obstacle.is_empty();
            let working: Vec<_> = list
                .nodes
                .iter()
                .chain(&list.archive)
                .filter(is_working)
                .map(|node| &*node.name)
                .collect();
            if working.is_empty() || started.elapsed() >= self.timeout {
                break (list, number);
            }
            progress.show(&format!("erasing on {}", working.join(", ")));
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        progress.end();
        for node in &list.nodes {
            self.output
                .report(node_line(node, number), &node_document(node, number));
        }
        if let Some(archive) = &list.archive {
            let document = json!({ "archive": archive_document(&list, number) });
            self.output.report(node_line(archive, number), &document);
        }
        note_remains(&list);
        let mut places = list.nodes.iter().chain(&list.archive);
        let is_erased = places.all(|place| place.erased >= number);
        if !is_erased {
            note(
                "some nodes, or the bucket, may still have the bytes; follow their progress with `weir blob purges`",
            );
        }
        Ok(is_erased)
    }

    fn print_blob(&self, blob: &BlobHashes) {
        let hashes = blob.hashes.join(" ");
        let text = match blob.size {
            Some(size) => format!("blob {hashes}: {size} bytes"),
            None => format!("blob {hashes}: no running node serves it"),
        };
        let document = json!({ "hashes": blob.hashes, "size": blob.size });
        self.output.report(text, &document);
    }

    fn print_chunks(&self, chunks: &PurgedChunks) {
        if self.output.json {
            let documents = |blobs: &[purged_chunks::Blob]| -> Vec<_> {
                let documents = blobs.iter().map(
                    |blob| json!({ "hash": blob.hash, "size": blob.size, "chunks": blob.chunks }),
                );
                documents.collect()
            };
            say(json!({ "chunks": {
                "erased": chunks.erased,
                "shared": chunks.shared,
                "sharing_blobs": chunks.sharing_blobs,
                "sharing": documents(&chunks.sharing),
                "incomplete_blobs": chunks.incomplete_blobs,
                "incomplete": documents(&chunks.incomplete),
            }}));
            return;
        }
        if chunks.erased + chunks.shared > 0 {
            say(format!(
                "chunks: {} to erase, {} stay because {} them",
                chunks.erased,
                chunks.shared,
                count_phrase(
                    chunks.sharing_blobs,
                    "other blob shares",
                    "other blobs share"
                )
            ));
        }
        for blob in &chunks.sharing {
            say(format!(
                "  {} shared with {}/{}",
                blob.chunks, blob.hash, blob.size
            ));
        }
        if chunks.incomplete_blobs > 0 {
            say(count_phrase(
                chunks.incomplete_blobs,
                "other blob has a purged blob as a chunk, and becomes a miss",
                "other blobs have a purged blob as a chunk, and become misses",
            ));
        }
        for blob in &chunks.incomplete {
            say(format!("  {}/{}", blob.hash, blob.size));
        }
    }

    fn print_ref(&self, status: &str, row: &RefRow) -> anyhow::Result<()> {
        if self.output.json {
            let document: serde_json::Value = serde_json::from_str(&ref_rows::document(row))?;
            say(json!({ "ref": document, "status": status }));
        } else {
            let pinned = if row.pin.is_some() { "  (pinned)" } else { "" };
            say(format!("{status:<9} {}{pinned}", ref_rows::line(row)));
        }
        Ok(())
    }
}
