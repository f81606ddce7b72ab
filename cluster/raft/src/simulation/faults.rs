//! Injects random faults, which may overlap.

use std::time::Duration;

use rand::{RngExt, seq::IndexedRandom};
use tokio::time::{Instant, timeout_at};
use weir_core::entropy;

use super::cluster::{Cluster, pause};

/// Injects faults for `duration`. It ends only during a pause, because [`Cluster::start`] must not
/// be cancelled.
pub(super) async fn run(cluster: &Cluster, duration: Duration) {
    let end = Instant::now() + duration;
    while timeout_at(end, pause(200..3_000)).await.is_ok() {
        one(cluster).await;
        // Usually let the cluster recover before the next fault.
        if entropy::rng().random_ratio(3, 5) {
            if timeout_at(end, pause(500..5_000)).await.is_err() {
                return;
            }
            cluster.heal().await;
            cluster.check_barred();
        }
    }
}

pub(super) async fn one(cluster: &Cluster) {
    let running = cluster.running();
    let Some(node) = running.choose(&mut entropy::rng()).copied() else {
        return;
    };
    let others = running.iter().copied().filter(|other| *other != node);
    let others: Vec<usize> = others.collect();
    let recorder = cluster.recorder();
    let network = &cluster.network;
    recorder.record().counts.faults += 1;
    match entropy::rng().random_range(0..100) {
        0..15 => {
            recorder.trace(format_args!("node {node} is cut off"));
            for other in others {
                network.cut(node, other);
                network.cut(other, node);
            }
        }
        15..20 => {
            recorder.trace(format_args!("node {node} rejects calls"));
            network.firewall(node);
        }
        20..25 => {
            recorder.trace(format_args!("nothing reaches node {node}"));
            for other in others {
                network.cut(other, node);
            }
        }
        25..35 => {
            recorder.trace(format_args!("nothing comes from node {node}"));
            for other in others {
                network.cut(node, other);
            }
        }
        35..45 => {
            let here: Vec<bool> = running.iter().map(|_| entropy::random()).collect();
            recorder.trace(format_args!("{running:?} is split: {here:?}"));
            for (a, a_here) in running.iter().zip(&here) {
                for (b, b_here) in running.iter().zip(&here) {
                    if a_here != b_here {
                        network.cut(*a, *b);
                    }
                }
            }
        }
        45..55 => {
            let millis = entropy::rng().random_range(20..800);
            recorder.trace(format_args!("node {node} is slow: {millis} ms"));
            network.slow_down(node, millis);
        }
        55..60 => {
            recorder.trace(format_args!("connections of node {node} break"));
            network.reset(node);
        }
        60..78 => cluster.end(node, true),
        78..90 => cluster.end(node, false),
        _ => {
            for node in running {
                cluster.end(node, true);
            }
            pause(10..500).await;
            cluster.heal().await;
        }
    }
}
