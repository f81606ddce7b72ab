//! The identity of a node (`node.json`): its IDs, and how it entered its cluster.

use std::{fs, io, path::Path};

use serde::{Deserialize, Serialize};
use weir_core::{
    ClusterId, NodeId,
    disk::{RealDisk, replace_file},
};
use weir_metadata::{JoinToken, Settings};

use super::{DataDirError, FORMAT, IDENTITY_FILE, failed, failed_in};

/// Identity of a node (`node.json`). Written by `weir init`, `weir join` or `weir recover`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub format: u32,
    pub cluster: ClusterId,
    #[serde(with = "hex_id")]
    pub node: NodeId,
    /// The name that the node was created with. It is only a label.
    pub name: String,
    pub origin: Origin,
    /// The peer addresses through which the node joined. It tries them at startup if no other node
    /// contacts it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seeds: Vec<String>,
    /// The former clusters from which this cluster was recovered, most recent first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<ClusterId>,
}

impl Identity {
    #[must_use]
    pub fn new(cluster: ClusterId, node: NodeId, name: &str, origin: Origin) -> Self {
        Self {
            format: FORMAT,
            cluster,
            node,
            name: name.into(),
            origin,
            seeds: Vec::new(),
            former: Vec::new(),
        }
    }

    /// Writes `node.json` in a directory, durably.
    pub(super) fn write(&self, dir: &Path) -> Result<(), DataDirError> {
        let mut text =
            serde_json::to_vec_pretty(self).map_err(|error| failed(dir, error.into()))?;
        text.push(b'\n');
        let written = replace_file(&RealDisk::new(dir), Path::new(IDENTITY_FILE), &text);
        written.map_err(|source| failed(dir, source))
    }
}

/// Origin of a node: founder of its cluster, or joined later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(clippy::large_enum_variant, reason = "a node has one")]
pub enum Origin {
    /// The node is the first one, and creates the cluster.
    Founder(Founding),
    /// The node joined an existing cluster.
    Joined,
}

/// Initial state of a new cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    pub settings: Settings,
    /// The initial access rules, or empty for none.
    #[serde(default)]
    pub access: String,
    /// The token with which the other nodes join, if one was chosen before the cluster was created.
    pub join_token: Option<JoinToken>,
}

pub fn read_identity(path: &Path) -> Result<Option<Identity>, DataDirError> {
    /// Fields that every format version has.
    #[derive(Deserialize)]
    struct AnyFormat {
        format: u32,
    }
    let file = path.join(IDENTITY_FILE);
    let text = match fs::read(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(failed_in(path, &file, source)),
    };
    let unreadable = |error: serde_json::Error| DataDirError::Unreadable {
        path: file.clone(),
        cause: error.to_string(),
    };
    let AnyFormat { format } = serde_json::from_slice(&text).map_err(unreadable)?;
    if format < FORMAT {
        return Err(DataDirError::NotMigrated {
            path: path.to_owned(),
            found: format,
        });
    }
    if format != FORMAT {
        return Err(DataDirError::OtherFormat {
            path: path.to_owned(),
            found: format,
        });
    }
    serde_json::from_slice(&text).map(Some).map_err(unreadable)
}

/// Serializes node IDs in hexadecimal, as they are displayed everywhere else.
pub(crate) mod hex_id {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};
    use weir_core::NodeId;

    pub(crate) fn serialize<S: Serializer>(id: &NodeId, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(id)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<NodeId, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}
