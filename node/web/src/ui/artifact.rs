//! The page of one artifact.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use maud::{Html, html};
use tokio::time::timeout;
use weir_metadata::refs::artifact_name::ArtifactName;
use weir_reapi::inspect::{Artifact, Part, log};

use super::{
    Failure, Visit,
    compare::rebuild_warning,
    files::{self, Tree},
    history,
    layout::Page,
    link::Link,
    releases,
    widgets::{self, short_key, text, time},
};
use crate::browse::{Instance, catalog::ArtifactRef};

/// Timeout for querying the nodes for an artifact's last use, which retention rules depend on.
const RULES_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn page(visit: &Visit<'_>, instance: &Instance) -> Result<Page, Failure> {
    let name = &visit.query.name;
    let missing = || Failure::not_found(format!("the artifact {name} is not in the cache"));
    let parsed = ArtifactName::parse(name).ok_or_else(missing)?;
    let own = instance.artifact_ref(name)?.ok_or_else(missing)?;
    if own.found.value.index_only {
        let text = "this cluster is only the index of this artifact; another server has its files";
        return Err(Failure::not_found(text));
    }
    let artifact = Artifact::read(instance, name, own.target()).await?;
    let element = format!("{}/{}", parsed.project, parsed.element);
    let refs = refs_of(instance, &element, &artifact, &own)?;
    let link = Link::named(instance, "download", name);
    let files = async {
        let root = artifact.files?;
        let tree = Tree::new(Arc::new(instance.clone()), root, link.clone());
        Some(files::preview(instance, &tree).await)
    };
    let excerpt = async { Some(log::excerpt(instance, artifact.log?).await) };
    let (files, excerpt, retention_reasons, earlier, warning, history) = tokio::join!(
        files,
        excerpt,
        retention_reasons(visit, instance, &refs),
        instance.earlier_artifacts(name),
        rebuild_warning(instance, &element),
        history::section(visit, instance, &own.key),
    );
    let (dependencies, pager) = widgets::paged(visit, &artifact.dependencies);
    let value = &own.found.value;
    let content = html! {
        (widgets::trail(instance, name))
        .heading {
            h1 { (text(parsed.element)) " " (short_key(&artifact.strong_key)) " " (widgets::outcome(artifact.succeeded)) }
            @if earlier.is_ok_and(|earlier| !earlier.is_empty()) {
                a href=(Link::within(instance, "compare").with("new", name)) { "Why did this rebuild?" }
            }
        }
        (warning)
        @if !artifact.succeeded {
            article.unavailable {
                b { (text(&artifact.error.0)) }
                (widgets::lines(&log::plain_text(artifact.error.1.as_bytes())))
            }
        }
        dl {
            dt { "Pushed" } dd { (time(value.pushed_at)) " by " (text(value.pusher())) }
            dt { "Retention" } dd { (retention_reasons) }
            dt { "Strong key" } dd { code { (text(&artifact.strong_key)) } }
            dt { "Weak key" } dd { code { (text(&artifact.weak_key)) } }
            @if artifact.is_workspaced { dt { "Sources" } dd { "from an open workspace" } }
            (other_parts(&artifact, &own, &link))
        }
        @if let Some(files) = files { (files) }
        @if let Some(excerpt) = excerpt { (widgets::log("Build log", excerpt, link.with("log", "build"))) }
        (history)
        h2 { "Build dependencies" }
        @if dependencies.is_empty() { p { "None." } }
        ul.names {
            @for dependency in dependencies {
                @let name = dependency.artifact_name();
                li {
                    @if instance.artifact_ref(&name)?.is_some() {
                        a href=(Link::named(instance, "artifact", &name)) { (text(&dependency.element)) }
                    } @else {
                        (text(&dependency.element)) " " span.tag { "not in the cache" }
                    }
                    " " span.note { (short_key(&dependency.key)) }
                }
            }
        }
        (pager)
    };
    Ok(Page::new(&element, content))
}

/// Returns the refs of an artifact under its strong and weak keys. The weak key may point to a
/// later artifact by now, and is then omitted.
fn refs_of(
    instance: &Instance,
    element: &str,
    artifact: &Artifact,
    own: &ArtifactRef,
) -> Result<Vec<ArtifactRef>, Failure> {
    let mut refs = vec![own.clone()];
    for key in [&artifact.strong_key, &artifact.weak_key] {
        let other = instance.artifact_ref(&format!("{element}/{key}"))?;
        refs.extend(
            other.filter(|artifact| artifact.key != own.key && artifact.target() == own.target()),
        );
    }
    Ok(refs)
}

async fn retention_reasons(visit: &Visit<'_>, instance: &Instance, refs: &[ArtifactRef]) -> Html {
    let now = visit.browser().now();
    let state = visit.browser().state();
    let mut rules = BTreeSet::new();
    let mut is_known = true;
    for it in refs {
        match timeout(RULES_TIMEOUT, instance.retaining_rules(it)).await {
            Ok(Ok(names)) => rules.extend(names),
            _ => is_known = false,
        }
    }
    let pins = Vec::from_iter(refs.iter().map(|artifact| instance.active_pins(artifact)));
    is_known &= pins.iter().all(Result::is_ok);
    let pins = BTreeSet::from_iter(pins.into_iter().flatten().flatten());
    html! {
        @for (name, end) in &pins {
            p {
                "Pinned as " (releases::link(instance, name))
                @if *end == u64::MAX { ", with no expiry" } @else { ", until " (releases::end(*end, now)) }
            }
        }
        @for rule in &rules { p { "Retained by the rule " b { (text(rule)) } } }
        @if !is_known {
            p { "The retention rules cannot be evaluated right now" }
        } @else if pins.is_empty() && rules.is_empty() {
            p { "No pin or rule: evicted when it becomes the least recently used" }
        }
        @if refs.iter().any(|artifact| state.is_archived(&artifact.found)) { p { "Also stored in the archive" } }
    }
}

fn other_parts(artifact: &Artifact, own: &ArtifactRef, link: &Link) -> Html {
    let mut parts = Vec::from(&Part::ALL[1..]);
    parts.retain(|part| artifact.tree(*part).is_ok());
    let dropped = Vec::from_iter(own.found.without.names());
    html! {
        @if !parts.is_empty() {
            dt { "Other parts" }
            dd.tabs {
                @for part in parts { a href=(link.clone().on("files").with("part", part.name())) { (part.name()) } }
            }
        }
        @if !dropped.is_empty() { dt { "Dropped parts" } dd { (dropped.join(", ")) } }
    }
}
