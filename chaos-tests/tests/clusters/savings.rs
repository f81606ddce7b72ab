//! The space that compression and deduplication save, as reported to operators.
//!
//! Protects: both savings appear in the status, the metrics, the dashboard and the retention plan,
//! even in a cluster without retention rules.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        random,
        runtime::single_threaded,
        support::{ensure_contains, run_weir, write_file},
    },
    workloads::{
        client::BlockingClient,
        load::{connection::Connection, content::Digest},
    },
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

const IMAGE_BYTES: u64 = 3 << 20;
const IMAGES: u64 = 3;
const COPIES: u64 = 3;

/// Returns an image with two random bits in each byte. Images differ only in their last byte, and
/// therefore only in their last chunk.
fn image(number: u64) -> Bytes {
    let mut bytes = random::bytes(1, IMAGE_BYTES as usize - 1);
    bytes.iter_mut().for_each(|byte| *byte &= 3);
    bytes.push(number as u8);
    bytes.into()
}

fn upload(url: &str, data: Bytes) -> Result<Digest> {
    let digest = Digest::of(&data);
    let name = format!("uploads/u/blobs/{}/{}", digest.hex(), data.len());
    single_threaded()?.block_on(async {
        let node = Connection::at(0, url, CALL_TIMEOUT)?;
        node.write(&name, data, 0).await?;
        Ok(digest)
    })
}

fn number(document: &Value, key: &str) -> u64 {
    document[key].as_u64().unwrap_or(0)
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn both_savings_appear_in_status_metrics_and_plan() {
        Trial::run("savings", TIMEOUT, |trial| {
            let mut options = Options::plain();
            let threshold = "api.chunk_above_bytes=1048576";
            options.settings.push(threshold.into());
            let mut fleet = Fleet::on_loopback(trial, options)?;
            fleet.wait_settled()?;
            let client = BlockingClient::of(fleet.node(0))?;
            let mut last = String::new();
            for night in 0..IMAGES {
                let digest = upload(&fleet.node(0).client, image(night))?;
                client.push(&format!("urn:nightly:{night}"), digest)?;
                last = digest.hex();
            }

            // A chunk has at most 1 MiB.
            let shared = (IMAGES - 1) * (IMAGE_BYTES - (1 << 20));
            let status = fleet.wait_status(1, "both savings", |status| {
                let data = &status["data"];
                number(data, "deduplication_saved_bytes") >= COPIES * shared
                    && number(data, "compression_saved_bytes") > number(data, "stored_bytes")
            })?;
            let data = &status["data"];
            ensure!(number(data, "chunked_upload_bytes") == IMAGES * IMAGE_BYTES);
            ensure!(number(data, "chunked_upload_new_bytes") <= IMAGES * IMAGE_BYTES - shared);
            let text = run_weir(&fleet, 1, &["status"])?;
            ensure_contains(&text, "compression saves")?;
            ensure_contains(&text, " in refs")?;

            let (_, metrics) = fleet.get(1, "/metrics")?;
            for kind in ["compression_saved", "deduplication_saved"] {
                let series = format!("weir_data_bytes{{kind=\"{kind}\"}} ");
                let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
                ensure!(value.context(kind)?.parse::<u64>()? > 0, "{kind}");
            }
            ensure_contains(&fleet.get(1, "/")?.1, "in the blobs of refs, counted at")?;
            let (_, found) = fleet.get(1, &format!("/search?q={last}"))?;
            ensure_contains(&found, " chunks, 0 missing")?;

            let rules = "[[rule]]\nname = 'all'\nkeep = 'forever'\n";
            let rules = write_file(trial, "retention.toml", rules)?;
            let plan = run_weir(&fleet, 1, &["retention", "plan", &rules, "--json"])?;
            // Progress messages precede the JSON document.
            let document = &plan[plan.find('{').context("no document")?..];
            let plan: Value = serde_json::from_str(document)?;
            let stored = &plan["stored"];
            ensure!(
                number(&plan, "kept_bytes") >= IMAGES * IMAGE_BYTES,
                "{plan}"
            );
            ensure!(
                number(stored, "deduplication_saved_bytes") >= shared,
                "{plan}"
            );
            ensure!(number(stored, "compression_saved_bytes") > 0, "{plan}");
            ensure!(number(stored, "kept_bytes") < IMAGE_BYTES, "{plan}");
            ensure!(stored["rules"]["all"] == stored["kept_bytes"], "{plan}");
            Ok(())
        });
    }
}
