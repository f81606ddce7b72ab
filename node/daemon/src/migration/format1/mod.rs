//! Reader of data directory format 1, which commit 7b22a1f wrote. It changes no file.
//!
//! ```text
//! DATA/
//!   node.json, boot.json   JSON
//!   raft/log/              current journal format, records in postcard    raft, values
//!   raft/snapshots/        current frame format, contents in postcard     raft, values
//!   state/                 not read: it follows from raft/
//!   blobs/                 segments, files and a checkpoint, no keyspaces blobs
//! ```
//!
//! There is no `ca.pem`, because nodes communicated in plain text. Refs identify their manifests by
//! digest, so manifests cannot be rewritten; `weir_metadata::refs::manifest` still reads the old
//! encoding.

pub(super) mod blobs;
pub(super) mod raft;
mod values;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::Context;
use serde::Deserialize;
use serde_json::{Map, Value};
use weir_core::{ClusterId, NodeId};

use crate::data_dir::{BOOTS_FILE, FORMAT, Founding, IDENTITY_FILE, Identity, Origin, hex_id};

/// The value of `format` in the `node.json` of a format 1 directory.
pub(super) const VERSION: u32 = 1;

/// Reads `node.json`, and converts the identity to the current format.
pub(super) fn identity(data: &Path) -> anyhow::Result<Identity> {
    #[derive(Deserialize)]
    struct OldIdentity {
        cluster: ClusterId,
        #[serde(with = "hex_id")]
        node: NodeId,
        name: String,
        origin: OldOrigin,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum OldOrigin {
        Founder { settings: values::Settings },
        Joined,
    }
    let old: OldIdentity = json(&data.join(IDENTITY_FILE))?;
    Ok(Identity {
        format: FORMAT,
        cluster: old.cluster,
        node: old.node,
        name: old.name,
        origin: match old.origin {
            OldOrigin::Founder { settings } => Origin::Founder(Founding {
                settings: settings.into(),
                ..Founding::default()
            }),
            OldOrigin::Joined => Origin::Joined,
        },
        seeds: Vec::new(),
        former: Vec::new(),
    })
}

/// Reads `boot.json`, and converts it to the current format. Returns `None` if the node has never
/// started.
pub(super) fn boots(data: &Path) -> anyhow::Result<Option<Value>> {
    let file = data.join(BOOTS_FILE);
    if !file.try_exists()? {
        return Ok(None);
    }
    let mut boots: Map<String, Value> = json(&file)?;
    boots.insert("format".into(), FORMAT.into());
    Ok(Some(boots.into()))
}

fn json<T: serde::de::DeserializeOwned>(file: &Path) -> anyhow::Result<T> {
    let read = || anyhow::Ok(serde_json::from_slice(&fs::read(file)?)?);
    read().with_context(|| format!("cannot read {}", file.display()))
}

/// Returns the entries of a directory sorted by name, or an empty list if it is missing.
fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<_>>()?,
    };
    paths.sort();
    Ok(paths)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

fn damaged(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}
