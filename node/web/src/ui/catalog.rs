//! The lists of projects, elements and artifacts.

use futures::future::{join_all, try_join_all};
use maud::{Html, html};
use weir_core::BlobHash;
use weir_metadata::refs::artifact_name::ArtifactName;
use weir_reapi::inspect::Artifact;

use super::{
    Failure, Visit, builds,
    compare::rebuild_warning,
    layout::Page,
    link::Link,
    widgets::{self, PAGE_ROWS, key_of, number, short_key, text, time},
};
use crate::browse::{
    Instance,
    catalog::{Artifacts, ListedArtifact, MAX_ELEMENT_REFS, NamePage, Selector},
};

/// Maximum number of refs that are read for one row of the list of elements.
const SUMMARY_REFS: usize = 600;

pub(super) async fn projects(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let projects = instance.projects(&visit.query.after, PAGE_ROWS).await?;
    // The builds of merge requests are in instances below the one that lists show.
    let members = match projects.next {
        None => {
            instance
                .members(visit.viewer, &visit.query.name, PAGE_ROWS)
                .await?
        }
        Some(_) => NamePage::default(),
    };
    let recent = if visit.query.after.is_empty() {
        builds::recent(visit).await
    } else {
        Html::default()
    };
    let content = html! {
        h1 { "Projects" }
        (widgets::instances(visit, instance).await?)
        (search_form(visit, instance, ""))
        ul.names {
            @for name in &projects.names {
                li { a href=(Link::named(instance, "project", name)) { (text(name)) } }
            }
        }
        @if projects.names.is_empty() && members.names.is_empty() {
            p {
                "This instance has no BuildStream artifacts. Results of other tools are reached from "
                a href="builds" { "their builds" } "."
            }
        }
        (widgets::continued(visit, projects.next.as_deref()))
        @if !members.names.is_empty() {
            h2 { "Instances below " (text(instance.name())) }
            ul.names {
                @for name in &members.names {
                    li { a href=(Link::to("").with("instance", name)) { (text(name)) } }
                }
            }
            @if let Some(last) = &members.next {
                p.tabs.pager { a rel="next" href=(visit.here().with("name", last)) { "Next" } }
            }
        }
        (recent)
    };
    Ok(Page::new("Projects", content))
}

/// Renders the elements that match the search, in one project or in all.
pub(super) async fn elements(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let project = &visit.query.name;
    let search = visit.query.q.trim();
    let mut selector = Selector::parse(search);
    if selector.project.is_empty() {
        selector.project.clone_from(project);
    }
    let elements = instance.elements(&selector, &visit.query.after, PAGE_ROWS);
    let (elements, warning) = tokio::join!(elements, rebuild_warning(instance, project));
    let elements = elements?;
    let starts = Vec::from_iter(
        elements
            .names
            .iter()
            .map(|name| format!("{name}/{}", selector.key)),
    );
    let summaries = starts
        .iter()
        .map(|start| instance.artifacts(start, SUMMARY_REFS));
    let summaries = try_join_all(Vec::from_iter(summaries)).await?;
    let action = match BlobHash::parse(search.split('/').next().unwrap_or_default()) {
        Ok(action) => instance.result_record(action).await.unwrap_or_default(),
        Err(_) => None,
    };
    let title = if project.is_empty() {
        "Search"
    } else {
        project
    };
    let content = html! {
        (widgets::trail(instance, ""))
        h1 { (text(title)) }
        (warning)
        (search_form(visit, instance, project))
        @if let Some((action, _)) = &action {
            article { a href=(Link::within(instance, "action").with("action", action)) { "The result of this action" } }
        }
        @if !summaries.is_empty() {
            table {
                tr { th { "Element" } th.number { "Artifacts" } th.wide { "Newest" } }
                @for (name, artifacts) in elements.names.iter().zip(&summaries) {
                    (element_row(instance, name, project.is_empty(), artifacts))
                }
            }
        } @else if elements.next.is_some() {
            p { "No element matches so far. The search continues on the next page." }
        } @else if action.is_none() {
            p { "No element matches." }
        }
        (widgets::continued(visit, elements.next.as_deref()))
    };
    Ok(Page::new(title, content))
}

fn element_row(instance: &Instance, name: &str, with_project: bool, artifacts: &Artifacts) -> Html {
    let newest = artifacts.listed.first().filter(|_| !artifacts.is_partial);
    html! {
        tr {
            td { a href=(Link::named(instance, "element", name)) { (text(if with_project { name } else { key_of(name) })) } }
            td.number { (number(artifacts.listed.len() as u64)) @if artifacts.is_partial { "+" } }
            td.wide {
                @if let Some(newest) = newest {
                    a href=(Link::named(instance, "artifact", &newest.names[0])) { (time(newest.pushed_at)) }
                }
            }
        }
    }
}

fn search_form(visit: &Visit<'_>, instance: &Instance, project: &str) -> Html {
    html! {
        form action=(if project.is_empty() { "find" } else { "project" }) role="search" {
            input type="search" name="q" value=(visit.query.q) aria-label="Element, key or action"
                placeholder="Element, cache key, or hash of an action";
            @if project.is_empty() {
                input name="instance" value=(instance.name()) aria-label="Instance" placeholder="Instance";
            } @else {
                input type="hidden" name="instance" value=(instance.name());
                input type="hidden" name="name" value=(project);
            }
            button { "Find" }
        }
    }
}

/// Renders the artifacts of an element, newest first.
pub(super) async fn artifacts(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let element = &visit.query.name;
    let start = format!("{element}/");
    let all = match element.matches('/').count() {
        1 => instance.artifacts(&start, MAX_ELEMENT_REFS).await?,
        _ => Artifacts::default(),
    };
    if all.listed.is_empty() {
        return Err(Failure::not_found(format!(
            "the cache has no artifact of {element}"
        )));
    }
    let (listed, pager) = widgets::paged(visit, &all.listed);
    let reads = listed
        .iter()
        .map(|artifact| Artifact::read(instance, &artifact.names[0], artifact.target));
    let (read, warning) = tokio::join!(
        join_all(Vec::from_iter(reads)),
        rebuild_warning(instance, element)
    );
    let content = html! {
        (widgets::trail(instance, element))
        h1 { (text(key_of(element))) }
        (warning)
        @if all.is_partial {
            p.problem { "Only the first " (number(MAX_ELEMENT_REFS as u64)) " refs are listed, in the order of their keys." }
        }
        form.plain action="compare" {
            input type="hidden" name="instance" value=(instance.name());
            table {
                tr { th { "Key" } th { "Pushed" } th.wide { "By" } th { "Build" } th { "Old" } th { "New" } }
                @for (index, (listed, artifact)) in listed.iter().zip(read).enumerate() {
                    (artifact_row(instance, listed, artifact.ok().as_ref(), index))
                }
            }
            @if listed.len() > 1 { button { "Compare" } }
        }
        (pager)
    };
    Ok(Page::new(element, content))
}

fn artifact_row(
    instance: &Instance,
    listed: &ListedArtifact,
    artifact: Option<&Artifact>,
    index: usize,
) -> Html {
    let is_strong =
        |name: &&String| artifact.is_some_and(|artifact| artifact.strong_key == key_of(name));
    let name = listed
        .names
        .iter()
        .find(is_strong)
        .unwrap_or(&listed.names[0]);
    let key = ArtifactName::parse(name).map_or("", |name| name.key);
    html! {
        tr {
            td {
                a href=(Link::named(instance, "artifact", name)) { (short_key(key)) }
                @for weak in listed.names.iter().filter(|text| *text != name).take(1) {
                    " " span.note { "weak " (short_key(key_of(weak))) }
                }
            }
            td { (time(listed.pushed_at)) }
            td.wide { (text(&listed.pushed_by)) }
            td {
                @match artifact {
                    Some(artifact) => (widgets::outcome(artifact.succeeded)),
                    None => span.tag { "unreadable" },
                }
                @if listed.is_pinned { " " span.tag { "pinned" } }
            }
            @for (side, checked_at) in [("old", 1), ("new", 0)] {
                td { input type="radio" name=(side) value=(name) checked[index == checked_at] aria-label={ (side) " " (key) }; }
            }
        }
    }
}
