//! Reads the metadata of BuildStream 1 and BuildStream 2 artifacts.

use bytes::Bytes;
use prost::Message;
use weir_core::Digest;
use weir_metadata::refs::artifact_name::{ArtifactName, normal_element};
use weir_proto::{buildstream::v2::artifact::LogFile, fields::fields, reapi};

use super::{Error, Node, Source, read_one, resolve, yaml};
use crate::digest;

/// Limits on the size and field count of an `Artifact` message. Nearly all of a large message is
/// its list of dependencies.
const MAX_BYTES: u64 = 4 << 20;
const MAX_FIELDS: usize = 30_000;

/// The blob that an artifact's ref resolves to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// A BuildStream 2 `Artifact` message.
    Message(Digest),
    /// A BuildStream 1 directory, which contains `files`, `logs` and `meta`.
    Directory(Digest),
}

/// Selects one of the directory trees of an artifact.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    #[default]
    Files,
    Buildtree,
    Sources,
    Buildroot,
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Artifact {
    pub succeeded: bool,
    /// The summary and the details of the build error.
    pub error: (String, String),
    pub strong_key: String,
    pub weak_key: String,
    /// `true` if the artifact was built from a developer's workspace.
    pub is_workspaced: bool,
    /// All elements that were staged for the build, including indirect dependencies.
    pub dependencies: Vec<Dependency>,
    pub files: Option<Digest>,
    pub(crate) buildtree: Option<Digest>,
    pub(crate) sources: Option<Digest>,
    pub(crate) buildroot: Option<Digest>,
    pub log: Option<Digest>,
    /// Digests of two YAML files: one with the environment and sandbox, and one with the variables.
    pub(super) metadata: [Option<Digest>; 2],
    pub(super) public_data: Option<Digest>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Dependency {
    #[prost(string, tag = "1")]
    pub(crate) project: String,
    /// The element's name as written in its project, such as `base/gcc.bst`.
    #[prost(string, tag = "2")]
    pub element: String,
    #[prost(string, tag = "3")]
    pub key: String,
}

/// BuildStream 2's `Artifact` message. Pushes use the type in `weir_proto` instead, which decodes
/// only the digests.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ArtifactMessage {
    #[prost(bool, tag = "2")]
    pub(crate) build_success: bool,
    #[prost(string, tag = "3")]
    pub(crate) build_error: String,
    #[prost(string, tag = "4")]
    pub(crate) build_error_details: String,
    #[prost(string, tag = "5")]
    pub(crate) strong_key: String,
    #[prost(string, tag = "6")]
    pub(crate) weak_key: String,
    #[prost(bool, tag = "7")]
    pub(crate) was_workspaced: bool,
    #[prost(message, optional, tag = "8")]
    pub(crate) files: Option<reapi::Digest>,
    #[prost(message, repeated, tag = "9")]
    pub(crate) build_deps: Vec<Dependency>,
    #[prost(message, optional, tag = "10")]
    pub(crate) public_data: Option<reapi::Digest>,
    #[prost(message, repeated, tag = "11")]
    pub(crate) logs: Vec<LogFile>,
    #[prost(message, optional, tag = "12")]
    pub(crate) buildtree: Option<reapi::Digest>,
    #[prost(message, optional, tag = "13")]
    pub(crate) sources: Option<reapi::Digest>,
    #[prost(message, optional, tag = "14")]
    pub(crate) low_diversity_meta: Option<reapi::Digest>,
    #[prost(message, optional, tag = "15")]
    pub(crate) high_diversity_meta: Option<reapi::Digest>,
    #[prost(message, optional, tag = "17")]
    pub(crate) buildroot: Option<reapi::Digest>,
}

impl Part {
    pub const ALL: [Self; 4] = [Self::Files, Self::Buildtree, Self::Sources, Self::Buildroot];

    pub fn name(self) -> &'static str {
        match self {
            Self::Files => "files",
            Self::Buildtree => "buildtree",
            Self::Sources => "sources",
            Self::Buildroot => "buildroot",
        }
    }
}

impl Dependency {
    pub fn artifact_name(&self) -> String {
        let element = normal_element(&self.element);
        format!("{}/{element}/{}", self.project, self.key)
    }
}

impl Artifact {
    /// Reads the artifact with this name, `PROJECT/ELEMENT/KEY`.
    pub async fn find(source: &dyn Source, name: &str) -> Result<Self, Error> {
        let missing = || Error::NotFound(format!("the artifact {name} is not in the cache"));
        Self::read(source, name, source.find(name).await?.ok_or_else(missing)?).await
    }

    pub async fn read(source: &dyn Source, name: &str, target: Target) -> Result<Self, Error> {
        match target {
            Target::Message(blob) => {
                Self::decode(blob, read_one(source, blob, "artifact", MAX_BYTES).await?)
            }
            Target::Directory(root) => {
                let project = ArtifactName::parse(name).map_or("", |name| name.project);
                Self::of_buildstream1(source, project, root).await
            }
        }
    }

    pub fn decode(blob: Digest, bytes: Bytes) -> Result<Self, Error> {
        let is_small = fields(&bytes).nth(MAX_FIELDS).is_none();
        let message = is_small
            .then(|| ArtifactMessage::decode(bytes).ok())
            .flatten();
        let message = message
            .filter(|message| !message.strong_key.is_empty())
            .ok_or_else(|| {
                Error::Unreadable(format!("blob {blob} is not a BuildStream artifact"))
            })?;
        let named = |field: &Option<reapi::Digest>| digest::within(field.as_ref(), blob.space);
        Ok(Self {
            files: named(&message.files),
            buildtree: named(&message.buildtree),
            sources: named(&message.sources),
            buildroot: named(&message.buildroot),
            log: message.logs.first().and_then(|log| named(&log.digest)),
            metadata: [&message.low_diversity_meta, &message.high_diversity_meta].map(named),
            public_data: named(&message.public_data),
            succeeded: message.build_success,
            error: (message.build_error, message.build_error_details),
            strong_key: message.strong_key,
            weak_key: message.weak_key,
            is_workspaced: message.was_workspaced,
            dependencies: message.build_deps,
        })
    }

    /// Reads a BuildStream 1 artifact. That version does not record the project of a dependency, so
    /// all dependencies are assumed to be in `project`.
    async fn of_buildstream1(
        source: &dyn Source,
        project: &str,
        root: Digest,
    ) -> Result<Self, Error> {
        let blob = async |path| match resolve(source, root, path).await {
            Ok(Node::File { digest, .. } | Node::Directory(digest)) => Ok(Some(digest)),
            Ok(Node::Symlink(_)) | Err(Error::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        };
        let keys = optional_yaml(source, blob("meta/keys.yaml").await?).await?;
        let result = optional_yaml(source, blob("meta/build-result.yaml").await?).await?;
        let dependencies = optional_yaml(source, blob("meta/dependencies.yaml").await?).await?;
        let workspace = optional_yaml(source, blob("meta/workspaced.yaml").await?).await?;
        let text = |values: &yaml::Values, name| values.get(name).cloned().unwrap_or_default();
        let dependencies = dependencies.into_iter().map(|(element, key)| Dependency {
            project: project.to_owned(),
            element,
            key,
        });
        Ok(Self {
            succeeded: !text(&result, "success").eq_ignore_ascii_case("false"),
            error: (text(&result, "description"), text(&result, "detail")),
            strong_key: text(&keys, "strong"),
            weak_key: text(&keys, "weak"),
            is_workspaced: text(&workspace, "workspaced").eq_ignore_ascii_case("true"),
            dependencies: dependencies.collect(),
            files: blob("files").await?,
            buildtree: blob("buildtree").await?,
            log: blob("logs/build.log").await?,
            public_data: blob("meta/public.yaml").await?,
            ..Self::default()
        })
    }

    /// Returns the root directory of one of the artifact's trees.
    pub fn tree(&self, part: Part) -> Result<Digest, Error> {
        let root = match part {
            Part::Files => self.files,
            Part::Buildtree => self.buildtree,
            Part::Sources => self.sources,
            Part::Buildroot => self.buildroot,
        };
        root.ok_or_else(|| Error::NotFound(format!("the artifact has no {}", part.name())))
    }

    pub fn log(&self) -> Result<Digest, Error> {
        (self.log).ok_or_else(|| Error::NotFound("the artifact has no log".into()))
    }
}

pub(super) async fn optional_yaml(
    source: &dyn Source,
    blob: Option<Digest>,
) -> Result<yaml::Values, Error> {
    match blob {
        Some(blob) => yaml::read(source, blob).await,
        None => Ok(yaml::Values::new()),
    }
}
