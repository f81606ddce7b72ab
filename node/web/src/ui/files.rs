//! Pages that list the directories of artifacts and action results.

use std::{sync::Arc, time::Duration};

use maud::{Html, html};
use tokio::time::timeout;
use weir_core::{BlobHash, Digest, types::units::display::bytes_text};
use weir_reapi::inspect::{Artifact, Entry, Node, Source, read_directory, resolve, totals::Totals};

use super::{
    Failure, Visit,
    layout::Page,
    link::Link,
    widgets::{self, PAGE_ROWS, number, short_key, text},
};
use crate::browse::Instance;

/// Time that a page waits for the sizes of directories. The computation continues in the background
/// afterwards.
const SIZES_TIMEOUT: Duration = Duration::from_millis(100);

/// The directory tree that a request refers to.
pub(super) struct Tree {
    pub(super) source: Arc<dyn Source>,
    pub(super) root: Digest,
    /// Link with the query parameters that identify this tree.
    link: Link,
    /// Bytes of memory that `source` holds.
    pub(super) memory_bytes: u64,
}

impl Tree {
    pub(super) fn new(source: Arc<dyn Source>, root: Digest, link: Link) -> Self {
        Self {
            source,
            root,
            link,
            memory_bytes: 0,
        }
    }

    /// Returns the outputs of the query's `action` if it has one, and otherwise the `part` of the
    /// artifact `name`.
    pub(super) async fn of(visit: &Visit<'_>, instance: &Instance) -> Result<Self, Failure> {
        let query = &visit.query;
        if query.action.is_empty() {
            let root = Artifact::find(instance, &query.name)
                .await?
                .tree(query.part)?;
            let link = Link::named(instance, "", &query.name).with("part", query.part.name());
            return Ok(Self::new(Arc::new(instance.clone()), root, link));
        }
        let mut outputs = instance.result(action(visit)?).await?.outputs;
        Ok(Self {
            root: outputs.root()?,
            link: Link::within(instance, "").with("action", &query.action),
            memory_bytes: outputs.memory_bytes(),
            source: Arc::new(outputs),
        })
    }

    fn link(&self, page: &str, path: &str) -> Link {
        self.link.clone().on(page).with("path", path)
    }
}

pub(super) fn action(visit: &Visit<'_>) -> Result<BlobHash, Failure> {
    BlobHash::parse(&visit.query.action).map_err(Failure::invalid)
}

pub(super) async fn page(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let tree = Tree::of(visit, instance).await?;
    let query = &visit.query;
    let path = query.path.trim_matches('/');
    let Node::Directory(directory) = resolve(&*tree.source, tree.root, path).await? else {
        return Err(Failure::not_found(format!("{path:?} is not a directory")));
    };
    let entries = directories_first(read_directory(&*tree.source, directory).await?);
    let (shown, pager) = widgets::paged(visit, &entries);
    let (owner, key, root) = if query.action.is_empty() {
        ("artifact", widgets::key_of(&query.name), query.part.name())
    } else {
        ("action", &*query.action, "outputs")
    };
    let ends = path.match_indices('/').map(|(end, _)| end);
    let content = html! {
        (widgets::trail(instance, &query.name))
        h1 {
            a href=(tree.link.clone().on(owner)) { (short_key(key)) } " / "
            a href=(tree.link("files", "")) { (root) }
            @for end in ends.chain((!path.is_empty()).then_some(path.len())) {
                " / " a href=(tree.link("files", &path[..end])) { (text(widgets::key_of(&path[..end]))) }
            }
        }
        (listing(instance, &tree, "Contents", (path, directory), shown).await)
        (pager)
    };
    Ok(Page::new(
        if path.is_empty() { root } else { path },
        content,
    ))
}

/// Renders the first entries of a tree's root directory.
pub(super) async fn preview(instance: &Instance, tree: &Tree) -> Html {
    let entries = match read_directory(&*tree.source, tree.root).await {
        Ok(entries) => directories_first(entries),
        Err(error) => return html! { h2 { "Files" } (widgets::problem(&error)) },
    };
    html! {
        (listing(instance, tree, "Files", ("", tree.root), &entries[..entries.len().min(PAGE_ROWS)]).await)
        @if entries.len() > PAGE_ROWS {
            p { a href=(tree.link("files", "")) { "All " (number(entries.len() as u64)) " entries" } }
        }
    }
}

/// Renders the given entries of a directory, with their sizes and the size of the directory.
pub(super) async fn listing(
    instance: &Instance,
    tree: &Tree,
    title: &str,
    (path, directory): (&str, Digest),
    entries: &[Entry],
) -> Html {
    let mut directories = vec![directory];
    directories.extend(entries.iter().filter_map(|entry| match entry.node {
        Node::Directory(digest) => Some(digest),
        _ => None,
    }));
    let sizes = instance.totals(Arc::clone(&tree.source), &directories);
    let sizes = timeout(SIZES_TIMEOUT, sizes).await;
    let known = sizes.as_ref().ok().and_then(|sizes| sizes.as_ref().ok());
    let mut totals = known.into_iter().flatten();
    let whole = totals.next();
    html! {
        .heading {
            h2 { (title) @if let Some(whole) = whole { " " span.note { (files_text(whole)) ", " (bytes_text(whole.bytes)) } } }
            a href=(tree.link("download", path)) { "Download as tar" }
        }
        @match &sizes {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => (widgets::problem(error)),
            Err(_) => p.note role="status" { "The sizes of directories are being counted. Reload to see them." },
        }
        @if entries.is_empty() { p { "This directory is empty." } }
        table.files {
            @for Entry { name, node } in entries {
                @let path = format!("{path}/{name}");
                tr {
                    @match node {
                        Node::Directory(_) => {
                            @let totals = totals.next();
                            td { a href=(tree.link("files", &path)) { b { (text(name)) "/" } } }
                            td.note { @if let Some(totals) = totals { (files_text(totals)) } }
                            td.number { @if let Some(totals) = totals { (bytes_text(totals.bytes)) } }
                        }
                        Node::File { digest, executable } => {
                            td { a href=(tree.link("download", &path)) { (text(name)) } }
                            td.note { @if *executable { "executable" } }
                            td.number { (bytes_text(digest.size)) }
                        }
                        Node::Symlink(target) => {
                            td { (text(name)) }
                            td.note colspan="2" { "link to " (text(target)) }
                        }
                    }
                }
            }
        }
    }
}

fn directories_first(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.sort_by_key(|entry| !matches!(entry.node, Node::Directory(_)));
    entries
}

fn files_text(totals: &Totals) -> String {
    match totals.files {
        1 => "1 file".into(),
        files => format!("{} files", number(files)),
    }
}
