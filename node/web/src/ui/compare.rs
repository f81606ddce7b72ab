//! Pages that explain why an element was rebuilt, and that list the elements that are not
//! reproducible.

use maud::{Html, html};
use weir_core::Digest;
use weir_metadata::refs::artifact_name::ArtifactName;
use weir_proto::cluster::{Rebuild, rebuild::Push};
use weir_reapi::inspect::{
    self, Artifact, Target,
    closest::closest,
    comparison::{Cause, Changed, Comparison, UNRECORDED_CHANGE},
    file_changes::{FileChange, FileChanges},
};

use super::{
    Failure, Visit,
    layout::Page,
    link::Link,
    widgets::{self, PAGE_ROWS, key_of, number, short_key, text, time},
};
use crate::browse::Instance;

/// Maximum number of causes that the page names, and of those whose differences it shows.
const MAX_CAUSES: usize = 2_000;
const MAX_DETAILED_CAUSES: usize = 40;

pub(super) async fn page(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let query = &visit.query;
    let new = read(instance, &query.new, &query.new_digest).await?;
    let old_name = match &*query.old {
        "" => closest_earlier(instance, &query.new, &new).await?,
        name => name.to_owned(),
    };
    let old = read(instance, &old_name, &query.old_digest).await?;
    let mut changes = FileChanges::new(old.files, new.files, &query.after);
    let (comparison, changes) = tokio::join!(
        Comparison::of(instance, (&old_name, &old), (&query.new, &new)),
        changes.take(instance, PAGE_ROWS + 1),
    );
    let comparison = comparison?;
    let root = &comparison.elements[0];
    let is_one_key = old.strong_key == new.strong_key;
    let (dependencies, pager) = widgets::paged(visit, &root.changed_dependencies);
    let content = html! {
        (widgets::trail(instance, &query.new))
        h1 { "Why did " (text(root.element())) " rebuild?" }
        p { "From " (side(instance, &old_name, &old)) " to " (side(instance, &query.new, &new)) }
        @if is_one_key && root.files_differ && old.succeeded && new.succeeded {
            article.unavailable { b { "Not reproducible: " } "the same strong key gave different files." }
        }
        (causes(instance, &comparison))
        @if comparison.is_partial { p.problem { "More dependencies changed than were followed." } }
        @if !dependencies.is_empty() {
            h2 { "Changed dependencies" }
            ul.names {
                @for it in dependencies {
                    li {
                        a href=(link(instance, &it.old, &it.new)) { (text(&it.element)) }
                        " " span.note { (short_key(key_of(&it.old))) " → " (short_key(key_of(&it.new))) }
                    }
                }
            }
            (pager)
        }
        h2 { "Changed files" }
        (files(visit, changes))
    };
    Ok(Page::new(&format!("{} compared", root.element()), content))
}

async fn closest_earlier(
    instance: &Instance,
    name: &str,
    new: &Artifact,
) -> Result<String, Failure> {
    let earlier = instance.earlier_artifacts(name).await?;
    let closest = earlier.get(closest(instance, new, &earlier).await?);
    let (name, _) = closest.ok_or_else(|| Failure::not_found("there is no earlier artifact"))?;
    Ok(name.clone())
}

/// Reads an artifact by name, or by digest if one is given. A replaced artifact no longer has a
/// ref, so it needs the digest.
async fn read(instance: &Instance, name: &str, digest: &str) -> Result<Artifact, Failure> {
    if name.is_empty() {
        return Err(Failure::invalid("choose an old and a new artifact"));
    }
    if digest.is_empty() {
        return Ok(Artifact::find(instance, name).await?);
    }
    let digest = Digest::parse_key(digest).ok().flatten();
    let digest = digest.ok_or_else(|| Failure::invalid("the digest is malformed"))?;
    Ok(Artifact::read(instance, name, Target::Message(digest)).await?)
}

fn link(instance: &Instance, old: &str, new: &str) -> Link {
    Link::within(instance, "compare")
        .with("old", old)
        .with("new", new)
}

fn side(instance: &Instance, name: &str, artifact: &Artifact) -> Html {
    html! {
        a href=(Link::named(instance, "artifact", name)) { (short_key(&artifact.strong_key)) }
        @if !artifact.succeeded { " " (widgets::outcome(false)) }
    }
}

fn causes(instance: &Instance, comparison: &Comparison) -> Html {
    let count = comparison.causes().len();
    let shown = || comparison.causes().take(MAX_CAUSES);
    let detailed = shown().filter(|cause| !cause.changed.differences.is_empty());
    html! {
        h2 { "Causes" }
        table {
            tr { th { "Element" } th.number { "Rebuilds" } }
            @for cause in shown() { (cause_row(instance, &cause)) }
        }
        @if count > MAX_CAUSES { p { "And " (count - MAX_CAUSES) " more, which " code { "weir ref diff" } " lists." } }
        @if shown().any(|cause| cause.changed.is_unexplained()) { p.note { (UNRECORDED_CHANGE) "." } }
        @for cause in detailed.take(MAX_DETAILED_CAUSES) { (differences(cause.changed)) }
    }
}

fn cause_row(instance: &Instance, Cause { changed, rebuilds }: &Cause<'_>) -> Html {
    html! {
        tr {
            td {
                @match changed.path.split_last() {
                    None => b { (text(changed.element())) },
                    Some((element, through)) => {
                        a href=(link(instance, &changed.old, &changed.new)) { b { (text(element)) } }
                        @if !through.is_empty() { span.note { " through " (text(&through.join(" → "))) } }
                    }
                }
                @if let Some(verdict) = changed.verdict() { p { (text(&verdict)) "." } }
                @if let count @ 1.. = changed.differences.len() + changed.more_differences {
                    p.note { (number(count as u64)) @if count == 1 { " recorded input differs." } @else { " recorded inputs differ." } }
                }
            }
            td.number { (number(*rebuilds as u64)) }
        }
    }
}

fn differences(changed: &Changed) -> Html {
    let value = |value: &Option<String>| value.as_deref().map_or(html! { "–" }, widgets::lines);
    html! {
        article {
            p { b { (text(changed.element())) } }
            table.differences {
                tr { th { "Input" } th { "Old" } th { "New" } }
                @for it in &changed.differences {
                    tr {
                        td { span.note { (it.kind) } " " code { (text(&it.name)) } }
                        td { (value(&it.old)) }
                        td { (value(&it.new)) }
                    }
                }
            }
            @if changed.more_differences > 0 { p.note { "More differences are not shown." } }
            @if let Some(caveat) = changed.caveat() { p.note { (caveat) "." } }
        }
    }
}

fn files(visit: &Visit<'_>, changes: Result<Vec<FileChange>, inspect::Error>) -> Html {
    let changes = match changes {
        Ok(changes) => changes,
        Err(error) => return widgets::problem(&error),
    };
    let (shown, more) = changes.split_at(changes.len().min(PAGE_ROWS));
    let next = shown.last().filter(|_| !more.is_empty());
    html! {
        @if shown.is_empty() { p { "None." } }
        table {
            @for change in shown {
                tr {
                    td { (text(&change.path)) }
                    td { span class={ "tag " (change.kind()) } { (change.kind()) } }
                    td.note { (text(&change.summary())) }
                }
            }
        }
        (widgets::continued(visit, next.map(|change| &*change.path)))
    }
}

/// Returns the name prefix of the artifacts in a project or element. An empty name gives the empty
/// prefix, which matches all artifacts.
fn prefix(name: &str) -> String {
    if name.is_empty() {
        String::new()
    } else {
        format!("{name}/")
    }
}

/// Renders a warning if an artifact of this project or element was built twice with different
/// files.
pub(super) async fn rebuild_warning(instance: &Instance, name: &str) -> Html {
    let count = instance.rebuilds(&prefix(name)).await.found.len();
    html! {
        @if count > 0 {
            article.degraded {
                a href=(Link::named(instance, "rebuilds", name)) { "Not reproducible" } ": "
                @if count == 1 { "one artifact was" } @else { (number(count as u64)) " artifacts were" }
                " built twice under one strong key, with different files."
            }
        }
    }
}

pub(super) async fn rebuilds(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let prefix = prefix(&visit.query.name);
    let rebuilds = instance.rebuilds(&prefix).await;
    let (shown, pager) = widgets::paged(visit, &rebuilds.found);
    let content = html! {
        (widgets::trail(instance, &prefix))
        h1 { "Not reproducible" }
        p { "These artifacts were built twice under one strong key, with different files." }
        (widgets::unresponsive_nodes(&rebuilds.unresponsive))
        table {
            tr { th { "Artifact" } th.wide { "First push" } th { "Second push" } th {} }
            @for rebuild in shown { (rebuild_row(instance, rebuild).unwrap_or_default()) }
        }
        (pager)
    };
    Ok(Page::new("Not reproducible", content))
}

fn rebuild_row(instance: &Instance, rebuild: &Rebuild) -> Option<Html> {
    let (first, second) = rebuild.first.as_ref().zip(rebuild.second.as_ref())?;
    let link = link(instance, &rebuild.name, &rebuild.name);
    let link = link
        .with("old_digest", &first.digest)
        .with("new_digest", &second.digest);
    let push = |push: &Push| html! { (time(push.at)) p.note { (text(&push.by)) } };
    Some(html! {
        tr {
            td { (widgets::artifact(instance, ArtifactName::parse(&rebuild.name)?)) }
            td.wide { (push(first)) }
            td { (push(second)) }
            td { a href=(link) { "Differences" } }
        }
    })
}
