//! The page of recent builds, and the page that shows what one build looked up and pushed.

use futures::{StreamExt, stream};
use maud::{Html, html};
use weir_core::types::units::display::{bytes_text, duration_text};
use weir_listener::build_log::{Class, NAMES_PER_CLASS};
use weir_metadata::refs::artifact_name::ArtifactName;
use weir_proto::cluster::{Build, BuildClient, BuildEntry, build_entry::Cache};

use super::{
    Failure, Visit,
    layout::{Page, figure},
    link::Link,
    widgets::{self, number, short_key, text, time},
};
use crate::browse::Instance;

const CLASSES: [(Class, &str); 4] = [
    (Class::Misses, "Misses"),
    (Class::Hits, "Hits"),
    (Class::Pushes, "Pushes"),
    (Class::Sources, "Sources"),
];

/// The number of builds on the home page.
const RECENT_BUILDS: usize = 5;

/// Maximum number of builds whose entries are fetched concurrently.
const CONCURRENT_RECOUNTS: usize = 4;

pub(super) async fn list(visit: &Visit<'_>) -> Result<Page, Failure> {
    let mut builds = visit.browser().builds(visit.viewer).await;
    if builds.found.is_empty() && visit.viewer.is_guest() {
        // Fails with the login page if the viewer may not see any instance.
        visit.instance().await?;
    }
    let wanted = visit.query.q.trim();
    builds.found.retain(|build| {
        let client = client(build);
        let texts = [
            &client.identity,
            &client.invocation,
            &build.address,
            &build.instance,
            &tool(build),
        ];
        texts.iter().any(|text| text.contains(wanted))
    });
    let (shown, pager) = widgets::paged(visit, &builds.found);
    let table = table(visit, shown).await;
    let content = html! {
        h1 { "Builds" }
        form action="builds" role="search" {
            input type="search" name="q" value=(wanted) aria-label="Filter"
                placeholder="Invocation id, identity, address, instance, project or tool";
            button { "Filter" }
        }
        (widgets::unresponsive_nodes(&builds.unresponsive))
        (table)
        (pager)
    };
    Ok(Page::new("Builds", content))
}

/// Renders the newest builds that the viewer may see, for the home page.
pub(super) async fn recent(visit: &Visit<'_>) -> Html {
    let mut builds = visit.browser().builds(visit.viewer).await;
    if let Some(instance) = &visit.query.instance {
        builds.found.retain(|build| build.instance == *instance);
    }
    builds.found.truncate(RECENT_BUILDS);
    let table = table(visit, &builds.found).await;
    html! {
        .heading { h2 { "Recent builds" } a href="builds" { "All builds" } }
        (widgets::unresponsive_nodes(&builds.unresponsive))
        (table)
    }
}

async fn table(visit: &Visit<'_>, builds: &[Build]) -> Html {
    let recounts = builds
        .iter()
        .map(|build| visit.browser().recounted(visit.viewer, build));
    let recounts = stream::iter(Vec::from_iter(recounts)).buffered(CONCURRENT_RECOUNTS);
    let shown: Vec<_> = recounts.collect().await;
    html! {
        @if !visit.ui.parts.records_builds { p.note { "This node does not record builds (api.record_builds)." } }
        @if visit.viewer.is_guest() && !visit.viewer.is_operator() {
            p.note { "These are only the builds from your address. Log in to see all." }
        }
        @if shown.is_empty() { p { "There are no builds." } } @else {
            table {
                tr {
                    th { "Started" } th { "Client" }
                    th.number { "Hits" } th.number { "Misses" } th.number.wide { "Pushes" }
                    th.number.wide { "Downloaded" } th.number.wide { "Uploaded" }
                }
                @for build in &shown { (row(build)) }
            }
        }
    }
}

fn client(build: &Build) -> BuildClient {
    build.client.clone().unwrap_or_default()
}

/// Returns the tool name to display for a build. BuildStream's requests carry the name of its
/// helper program or no name, so it is recognised by its projects and sources.
fn tool(build: &Build) -> String {
    match &build.projects[..] {
        [] if build.sources == 0 => build.tool.clone(),
        [] => "BuildStream".into(),
        projects => format!("BuildStream: {}", projects.join(", ")),
    }
}

fn rejected_calls(build: &Build) -> u64 {
    build.rejected.iter().map(|calls| calls.count).sum()
}

fn row(build: &Build) -> Html {
    let client = client(build);
    let link = Link::to("build")
        .with("instance", &build.instance)
        .with("identity", &client.identity)
        .with("invocation", &client.invocation)
        .with("address", &client.address)
        .with("since", build.first_ms);
    let tool = tool(build);
    let mut facts = vec![&*build.address, &*tool, &*build.instance];
    facts.retain(|fact| !fact.is_empty());
    html! {
        tr {
            td { a href=(link) { (time(build.first_ms / 1_000)) } p.note { (duration(build)) } }
            td {
                (text(&client.identity))
                @if let rejected @ 1.. = rejected_calls(build) { " " span.tag.bad { (number(rejected)) " rejected" } }
                p.note { (text(&facts.join(" · "))) }
            }
            td.number { (number(build.hits)) }
            td.number { (number(build.misses)) }
            td.number.wide { (number(build.pushes)) }
            td.number.wide { (bytes_text(build.downloaded_bytes)) }
            td.number.wide { (bytes_text(build.uploaded_bytes)) }
        }
    }
}

fn duration(build: &Build) -> String {
    duration_text(build.last_ms.saturating_sub(build.first_ms).div_ceil(1_000))
}

pub(super) async fn page(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let query = &visit.query;
    let client = BuildClient {
        identity: query.identity.clone(),
        invocation: query.invocation.clone(),
        address: query.address.clone(),
    };
    let gathered = instance.build(visit.viewer, client, query.since).await;
    let missing = || Failure::not_found("no responding node has a record of this build");
    let mut build = gathered.found.ok_or_else(missing)?;
    build.entries.retain(|entry| Class::of(entry) == query.show);
    let (entries, pager) = widgets::paged(visit, &build.entries);
    let reasons = instance.reasons(entries).await;
    let tool = tool(&build);
    let hit_rate = (100 * build.hits).checked_div(build.hits + build.misses);
    let hit_rate = hit_rate.map_or("–".into(), |percent| format!("{percent} %"));
    let content = html! {
        p.trail { a href="builds" { "Builds" } }
        h1 { "Build by " (text(&query.identity)) }
        (widgets::unresponsive_nodes(&gathered.unresponsive))
        dl {
            dt { "Started" } dd { (time(build.first_ms / 1_000)) ", took " (duration(&build)) }
            dt { "From" } dd { (text(&build.address)) @if !tool.is_empty() { ", with " (text(&tool)) } }
            @if !build.instance.is_empty() { dt { "Instance" } dd { (text(&build.instance)) } }
            @if !query.invocation.is_empty() { dt { "Invocation" } dd { code { (text(&query.invocation)) } } }
        }
        .cards {
            (figure("Hit rate", &hit_rate, &html! {}))
            (figure("Downloaded", &bytes_text(build.downloaded_bytes), &html! {}))
            (figure("Uploaded", &bytes_text(build.uploaded_bytes), &html! {}))
        }
        (rejections(&build))
        h2 { "Lookups and pushes" }
        p.tabs {
            @for (class, title) in CLASSES {
                @let link = visit.here().with("show", title.to_lowercase()).with("page", 0);
                @if class != Class::Sources || build.sources > 0 {
                    (widgets::tab(link, &format!("{title} ({})", number(class.count(&build))), class == query.show))
                }
            }
        }
        table {
            @for (entry, reason) in entries.iter().zip(reasons) {
                tr {
                    td { (name(instance, entry)?) }
                    td { span.tag { (reason.short) } }
                    td.note.wide { (text(&reason.details)) }
                }
            }
        }
        (pager)
        @if (NAMES_PER_CLASS..query.show.count(&build)).contains(&(build.entries.len() as u64)) {
            p.note { "Each node records only the first " (number(NAMES_PER_CLASS)) " names." }
        }
    };
    Ok(Page::new("Build", content))
}

fn rejections(build: &Build) -> Html {
    html! {
        @if !build.rejected.is_empty() { h2 { "Rejected calls" } }
        @for calls in &build.rejected {
            article.unavailable {
                p { b { (number(calls.count)) " × " (calls.method) } " " span.tag.bad { (calls.code) } }
                p { (text(&calls.message)) }
            }
        }
    }
}

/// Renders the name of a lookup or push. A ref links to its artifact if that exists and otherwise
/// to its element; an action links to its result.
fn name(instance: &Instance, entry: &BuildEntry) -> Result<Html, Failure> {
    Ok(match (entry.cache(), ArtifactName::of_uri(&entry.name)) {
        (Cache::Refs, Some(name)) if instance.artifact_ref(&name.to_string())?.is_some() => {
            widgets::artifact(instance, name)
        }
        (Cache::Refs, Some(name)) => {
            let element = format!("{}/{}", name.project, name.element);
            html! { a href=(Link::named(instance, "element", &element)) { (text(&element)) } " " (short_key(name.key)) }
        }
        (Cache::Actions, _) => html! {
            a href=(Link::within(instance, "action").with("action", &entry.name)) {
                (text(&entry.label)) " " (short_key(&entry.name))
            }
        },
        _ => html! { code { (text(&entry.name)) } },
    })
}
