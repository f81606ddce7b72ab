//! Merges the parts of builds that different nodes have recorded.

use std::collections::HashMap;

use weir_proto::cluster::{Build, BuildClient};

use super::{
    has_timed_out,
    recorded::{Recorded, add_project, add_rejected},
};

/// The time in milliseconds within which the probes of one BuildStream start may reach different
/// nodes.
const START_MS: u64 = 2_000;

/// Merges partial builds into whole builds, and returns them in order of start time.
pub fn merge(mut parts: Vec<Build>) -> Vec<Build> {
    parts.sort_by_key(|part| part.first_ms);
    let mut builds: Vec<Build> = Vec::new();
    let mut latest: HashMap<(String, BuildClient), usize> = HashMap::new();
    for part in parts {
        let client = part.client.clone().unwrap_or_default();
        let continues = |build: &Build| {
            let is_later = part.first_ms > build.last_ms.min(build.first_ms + START_MS);
            let is_new_run = part.is_new_run && is_later;
            !client.invocation.is_empty() || !(is_new_run || has_timed_out(build, part.first_ms))
        };
        let key = (part.instance.clone(), client.clone());
        match latest.get(&key) {
            Some(&index) if continues(&builds[index]) => absorb(&mut builds[index], part),
            _ => {
                latest.insert(key, builds.len());
                builds.push(part);
            }
        }
    }
    builds
}

fn absorb(build: &mut Build, part: Build) {
    build.last_ms = build.last_ms.max(part.last_ms);
    build.hits += part.hits;
    build.misses += part.misses;
    build.pushes += part.pushes;
    build.sources += part.sources;
    build.is_merged = true;
    for project in &part.projects {
        add_project(build, project);
    }
    build.downloaded_bytes += part.downloaded_bytes;
    build.uploaded_bytes += part.uploaded_bytes;
    for calls in part.rejected {
        add_rejected(build, calls);
    }
    let mut entries = std::mem::take(&mut build.entries);
    entries.extend(part.entries);
    entries.sort_by_key(|entry| entry.at);
    let mut merged = Recorded::new(std::mem::take(build));
    for entry in entries {
        merged.list(entry, u64::MAX);
    }
    *build = merged.build;
}
