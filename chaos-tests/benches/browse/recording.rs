//! The cost of recording builds, measured on the cheapest requests that Bazel sends.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures::{TryStreamExt, stream};
use prost::Message;
use tonic::{Code, Request, metadata::MetadataValue};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        process::processor_seconds,
        runtime::single_threaded,
        support::one_node,
    },
    workloads::{
        load::{connection::channel, content::Digest},
        requests,
    },
};
use weir_proto::reapi::{
    RequestMetadata, ToolDetails, action_cache_client::ActionCacheClient,
    content_addressable_storage_client::ContentAddressableStorageClient,
};

use super::content::CALL_TIMEOUT;
use crate::common::table::{Table, median, number};

/// Length of a round. Many short rounds alternate between the two nodes, so that noise affects both
/// equally. The nodes also swap roles at each restart, because two processes of the same program
/// differ by a few percent.
const ROUND: Duration = Duration::from_millis(250);
const PAIRS_PER_START: usize = 10;
const STARTS: usize = 10;

/// The maximum number of action names that a build record stores, so that every name is stored.
const ACTIONS_PER_BUILD: u64 = 2_000;

#[derive(Clone, Copy, Debug)]
enum Call {
    GetActionResult,
    FindMissingBlobs,
}

pub(super) fn measure(trial: &Trial) -> Result<()> {
    let start = |directory| {
        let options = Options {
            directory,
            ..one_node(false)
        };
        Fleet::on_loopback(trial, options)
    };
    let mut nodes = [start("first")?, start("second")?];
    let mut rows = Vec::new();
    let mut sent = 0;
    for call in [Call::GetActionResult, Call::FindMissingBlobs] {
        let mut pairs = Vec::new();
        for _ in 0..STARTS {
            nodes.reverse();
            for (node, records) in nodes.iter_mut().zip([false, true]) {
                node.stop(0)?;
                node.configure(format!("api.record_builds={records}"));
                node.start_all(&[0])?;
                node.wait_settled()?;
            }
            let [off, on] = &nodes;
            for _ in 0..PAIRS_PER_START {
                pairs.push([round(off, call, &mut sent)?, round(on, call, &mut sent)?]);
            }
        }
        let ratio = median(pairs.iter().map(|[off, on]| on.0 / off.0));
        let cpu =
            |side: usize| pairs.iter().map(|pair| pair[side].1).sum::<f64>() / pairs.len() as f64;
        let cells = vec![
            number(median(pairs.iter().map(|[off, _]| off.0))),
            format!("{:.3}", ratio.unwrap_or_default()),
            format!("{:.1}; {:.1}", cpu(0), cpu(1)),
        ];
        rows.push((format!("{call:?}"), cells));
    }
    let columns = vec!["Requests/s, off", "On ÷ off", "CPU µs per request, off; on"];
    println!("\n{}", Table { columns, rows });
    Ok(())
}

/// Returns the requests per second, and the node's CPU time per request in microseconds.
fn round(fleet: &Fleet, call: Call, sent: &mut u64) -> Result<(f64, f64)> {
    let pids = Vec::from_iter(fleet.node(0).pid());
    let cpu = processor_seconds(&pids)?;
    let first = *sent;
    let seconds = single_threaded()?.block_on(async {
        let channel = channel(&fleet.node(0).client, CALL_TIMEOUT)?;
        let begun = Instant::now();
        let numbers = (first..).take_while(|_| begun.elapsed() < ROUND);
        let calls = stream::iter(numbers.map(Ok)).try_for_each_concurrent(16, |number| {
            *sent += 1;
            let channel = channel.clone();
            let digest = Digest::of(&number.to_le_bytes());
            async move {
                let outcome = match call {
                    Call::GetActionResult => {
                        let message = requests::get_result(digest);
                        let mut client = ActionCacheClient::new(channel);
                        client
                            .get_action_result(as_bazel(number, message))
                            .await
                            .map(drop)
                    }
                    Call::FindMissingBlobs => {
                        let message = requests::find_missing(&[digest]);
                        let mut client = ContentAddressableStorageClient::new(channel);
                        client
                            .find_missing_blobs(as_bazel(number, message))
                            .await
                            .map(drop)
                    }
                };
                outcome.or_else(|status| {
                    if status.code() == Code::NotFound {
                        Ok(())
                    } else {
                        Err(status)
                    }
                })
            }
        });
        calls.await?;
        anyhow::Ok(begun.elapsed().as_secs_f64())
    })?;
    let count = (*sent - first) as f64;
    let cpu = processor_seconds(&pids)? - cpu;
    Ok((count / seconds, cpu * 1e6 / count))
}

fn as_bazel<T>(number: u64, message: T) -> Request<T> {
    let metadata = RequestMetadata {
        tool_details: Some(ToolDetails {
            tool_name: "bazel".into(),
            tool_version: "9.0.0".into(),
        }),
        action_id: format!("{number:064}"),
        tool_invocation_id: format!("{:036}", number / ACTIONS_PER_BUILD),
        correlated_invocations_id: format!("{:036}", 0),
        action_mnemonic: "CppCompile".into(),
        target_id: format!("//some/package:target_{number}"),
        configuration_id: format!("{:064}", 0),
    };
    let mut request = Request::new(message);
    request.metadata_mut().insert_bin(
        "build.bazel.remote.execution.v2.requestmetadata-bin",
        MetadataValue::from_bytes(&metadata.encode_to_vec()),
    );
    request
}
