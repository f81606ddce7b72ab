//! `weir ref files`, `log` and `get`.

use std::{
    fs::{self, File},
    io::{self, IsTerminal, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use futures::TryStreamExt;
use serde_json::json;
use weir_core::types::printable::printable;
use weir_reapi::inspect::{
    Content, Entry, Node, Part, Source, Target, Walk, log::plain_text, resolve, tar, totals,
};

use super::remote::{Remote, RemoteArgs};
use crate::cli::{
    Output,
    shared::terminal::{json_help, try_say},
};

/// Length in bytes above which a log line is printed in pieces.
const LINE_BYTES: usize = 1 << 20;

/// A file or directory of an artifact.
#[derive(Args)]
struct Place {
    /// PROJECT/ELEMENT/KEY, a cache key, or an element for its newest artifact. A key may be
    /// abbreviated. @ID is the value that this entry of `weir history` replaced
    artifact: String,
    /// A file or directory in it
    #[arg(default_value = "", hide_default_value = true)]
    path: String,
    /// Which tree of the artifact
    #[arg(long, value_enum, default_value_t)]
    part: Part,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// List the files of a BuildStream artifact, with their sizes in bytes
///
/// Like log, get and diff, it needs permission to pull, and --node may be the client
/// address. Reading does not count as a use.
///
/// Examples:
///   weir ref files app.bst
///   weir ref files 3f9a01c2 usr/bin --node grpcs://cache.example:8980
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print JSON, one document per line"))]
pub(super) struct Files {
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    output: Output,
}

/// Print the build log of a BuildStream artifact
///
/// Example: weir ref log components/gcc.bst | tail
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Log {
    /// PROJECT/ELEMENT/KEY, a cache key, or an element for its newest artifact
    artifact: String,
    /// Keep colours and other control characters
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Download a file of a BuildStream artifact, or a directory as a tar
///
/// Examples:
///   weir ref get image.bst disk.img --output disk.img
///   weir ref get app.bst | tar -x -C /tmp/app
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Get {
    #[command(flatten)]
    place: Place,
    /// Write to this file, once the download is complete; - is standard output, the default
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
}

impl Place {
    async fn find(&self) -> anyhow::Result<(Remote, Node)> {
        let remote = self.remote.connect().await?;
        let found = match remote.replaced(&self.artifact).await? {
            Some(found) => found,
            None => remote.select(&self.artifact).await?,
        };
        let root = match found.target {
            _ if !found.name.is_empty() => found.read(&remote).await?.tree(self.part)?,
            Target::Directory(root) => root,
            Target::Message(digest) => {
                ensure!(self.path.is_empty(), "{} is a single file", self.artifact);
                let executable = false;
                return Ok((remote, Node::File { digest, executable }));
            }
        };
        let node = resolve(&remote, root, &self.path).await?;
        Ok((remote, node))
    }
}

impl Files {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let (remote, node) = self.place.find().await?;
        let start = self.place.path.trim_matches('/');
        let Node::Directory(root) = node else {
            let _ = try_say(self.line(start, &node));
            return Ok(());
        };
        // A few directories that repeat each other can make a tree that no listing would finish.
        tar::check(totals::count(&remote, &[root]).await?[&root])?;
        let mut walk = Walk::new(root);
        while let Some(Entry { name, node }) = walk.next(&remote).await? {
            let path = format!("{start}/{name}");
            // A closed pipe (`weir ref files | head`) ends the listing.
            if try_say(self.line(path.trim_start_matches('/'), &node)).is_err() {
                break;
            }
        }
        Ok(())
    }

    fn line(&self, path: &str, node: &Node) -> String {
        let (text, document) = match node {
            Node::File { digest, executable } => (
                format!(
                    "{} {:>12}  {path}",
                    if *executable { 'x' } else { '-' },
                    digest.size
                ),
                json!({
                    "path": path, "type": "file", "bytes": digest.size,
                    "hash": digest.hash_hex(), "executable": executable,
                }),
            ),
            Node::Directory(_) => (
                format!("d {:>12}  {path}/", ""),
                json!({ "path": path, "type": "directory" }),
            ),
            Node::Symlink(target) => (
                format!("l {:>12}  {path} -> {target}", ""),
                json!({ "path": path, "type": "symlink", "target": target }),
            ),
        };
        if self.output.json {
            document.to_string()
        } else {
            printable(&text).into_owned()
        }
    }
}

impl Log {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let remote = self.remote.connect().await?;
        let artifact = remote.select(&self.artifact).await?.read(&remote).await?;
        let content = remote.open(artifact.log()?).await?;
        ignore_closed_pipe(if self.raw {
            copy(content, &mut io::stdout()).await
        } else {
            print_as_text(content).await
        })
    }
}

async fn print_as_text(mut log: Content) -> anyhow::Result<()> {
    let mut unprinted = Vec::new();
    while let Some(bytes) = log.try_next().await? {
        unprinted.extend_from_slice(&bytes);
        let end = match unprinted.iter().rposition(|byte| *byte == b'\n') {
            _ if unprinted.len() > LINE_BYTES + bytes.len() => unprinted.len(),
            line_end => line_end.map_or(0, |end| end + 1),
        };
        io::stdout().write_all(plain_text(unprinted.drain(..end).as_slice()).as_bytes())?;
    }
    Ok(io::stdout().write_all(plain_text(&unprinted).as_bytes())?)
}

impl Get {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        ensure!(
            self.output.is_some() || !io::stdout().is_terminal(),
            "this would write to the terminal: add --output FILE, or --output - to do it anyway"
        );
        let (remote, node) = self.place.find().await?;
        let (content, mode) = match node {
            Node::File { digest, executable } => (
                remote.open(digest).await?,
                if executable { 0o777 } else { 0o666 },
            ),
            Node::Directory(root) => {
                tar::check(totals::count(&remote, &[root]).await?[&root])?;
                (tar::stream(Arc::new(remote), root), 0o666)
            }
            Node::Symlink(target) => bail!("{} is a symlink to {target}", self.place.path),
        };
        ignore_closed_pipe(match self.output.filter(|path| path != Path::new("-")) {
            Some(path) => (save(content, &path, mode).await)
                .with_context(|| format!("cannot download to {}", path.display())),
            None => copy(content, &mut io::stdout()).await,
        })
    }
}

/// Saves a download through a temporary file, so that a failure leaves an existing file unchanged.
async fn save(content: Content, path: &Path, mode: u32) -> anyhow::Result<()> {
    // Devices and pipes must not be replaced, nor links such as /dev/stdout.
    if fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        return copy(content, &mut File::create(path)?).await;
    }
    let directory = std::path::absolute(path)?.with_file_name("");
    let permissions = fs::Permissions::from_mode(mode);
    let mut file = (tempfile::Builder::new().permissions(permissions)).tempfile_in(directory)?;
    copy(content, &mut file).await?;
    file.persist(path)?;
    Ok(())
}

async fn copy(mut content: Content, to: &mut impl Write) -> anyhow::Result<()> {
    while let Some(bytes) = content.try_next().await? {
        to.write_all(&bytes)?;
    }
    Ok(to.flush()?)
}

fn ignore_closed_pipe(outcome: anyhow::Result<()>) -> anyhow::Result<()> {
    let is_closed = |error: &io::Error| error.kind() == io::ErrorKind::BrokenPipe;
    match outcome {
        Err(error) if !error.downcast_ref().is_some_and(is_closed) => Err(error),
        _ => Ok(()),
    }
}
