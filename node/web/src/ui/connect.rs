//! The Connect page: the configuration of each build tool, for the address that the viewer used.

use axum::{body::Body, response::Response};
use clap::ValueEnum;
use maud::html;
use weir_auth::access::Identity;
use weir_core::types::instance_name::InstanceScope;
use weir_listener::listen::Port;

use super::{
    Failure, Visit,
    download::attachment,
    layout::Page,
    session,
    widgets::{self, text},
};
use crate::client_config::{
    client::{Auth, CA, Client, DEFAULT_DIR, Role, WORKSPACE_DIR},
    tools::Tool,
};

/// Renders the Connect page. It needs no permission, because it contains no secrets and helps users
/// who have no token yet.
pub(super) fn page(visit: &Visit<'_>) -> Result<Page, Failure> {
    let query = &visit.query;
    let tool = match &*query.tool {
        "" => Tool::default(),
        name => Tool::from_str(name, false).map_err(Failure::invalid)?,
    };
    // The shared workspace.yml of moon must be the same on all machines.
    let tool = if tool == Tool::Moon && query.push {
        Tool::MoonEnv
    } else {
        tool
    };
    let client = client(visit, tool)?;
    let content = html! {
        h1 { "Connect" }
        form action="connect" {
            select name="tool" aria-label="Tool" {
                @for option in Tool::value_variants() {
                    option selected[*option == tool] { (option.name()) }
                }
            }
            select name="push" aria-label="Access" {
                option value="false" { "pull only" }
                option value="true" selected[query.push] { "pull and push" }
            }
            input name="instance" value=(client.instance) aria-label="Instance"
                placeholder=(if tool.uses_spaces() { "Space" } else { "Instance" });
            button { "Show" }
        }
        dl {
            dt { "Address" } dd { code { (client.url) } }
            @if client.private_ca {
                dt { "CA" } dd { a href=(CA) { "Download " (CA) } ", and save it as " code { (client.file(CA)) } }
            }
            @if client.auth == Auth::Token {
                dt { "Token" } @if visit.viewer.access.as_ref().is_some_and(|access| access.rules.login().is_some()) {
                    dd { "Get yours with " code { "weir login " (client.url) } }
                } @else {
                    dd { "An operator creates one with " code { "weir client-token create" } }
                }
            }
        }
        @match tool.check(&client) {
            Ok(()) => article.config { (widgets::lines(&tool.output(&client).config)) },
            Err(error) => p.problem { (text(&error.to_string())) },
        }
        p.note { code { "weir client-config" } " has more options, such as client certificates." }
    };
    Ok(Page::new("Connect", content))
}

pub(super) fn ca(visit: &Visit<'_>) -> Result<Response, Failure> {
    let missing = || Failure::not_found("this node has no certificate from the cluster's CA");
    let pem = visit.ui.parts.ca.client_bundle().ok_or_else(missing)?;
    Ok(attachment(CA, Body::from(pem)))
}

fn client(visit: &Visit<'_>, tool: Tool) -> Result<Client, Failure> {
    let parts = &visit.ui.parts;
    let viewer = visit.viewer;
    let instance = visit.query.instance.as_deref().unwrap_or_default().trim();
    let scope = InstanceScope::new(tool.instance(instance)).map_err(Failure::invalid)?;
    let (url, port, has_own_tls) = match viewer.port {
        Port::Admin => (
            advertised_url(visit),
            parts.client_port,
            parts.has_client_tls,
        ),
        _ => (
            visited_url(visit),
            viewer.local_port,
            viewer.is_tls && !viewer.route.ends_tls_at_proxy(),
        ),
    };
    let mut client = Client {
        is_proxied: false,
        url: url.ok_or_else(|| Failure::invalid("the address of this node is not known"))?,
        private_ca: false,
        role: if visit.query.push {
            Role::Push
        } else {
            Role::ReadOnly
        },
        auth: Auth::None,
        instance: instance.to_owned(),
        dir: if tool.expands_home() {
            DEFAULT_DIR
        } else {
            WORKSPACE_DIR
        }
        .to_owned(),
        other: None,
        executor: None,
        anonymous: None,
    };
    client.private_ca = has_own_tls && parts.ca.issued_names().cover(client.host());
    let rules = viewer.access.as_ref().map(|access| &access.rules);
    client.anonymous =
        rules.and_then(|access| access.decide(&Identity::Anonymous, port, scope.name()).may);
    client.auth = tool.needed_auth(&client);
    Ok(client)
}

/// Returns the URL that the browser used, which may be that of a load balancer.
fn visited_url(visit: &Visit<'_>) -> Option<String> {
    let authority = session::authority(visit.head)?;
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.:[]".contains(letter);
    let host = Some(authority.host()).filter(|host| host.chars().all(is_plain))?;
    let (scheme, port) = if visit.viewer.is_https() {
        ("https", 443)
    } else {
        ("http", 80)
    };
    Some(format!(
        "{scheme}://{host}:{}",
        authority.port_u16().unwrap_or(port)
    ))
}

fn advertised_url(visit: &Visit<'_>) -> Option<String> {
    let parts = &visit.ui.parts;
    let state = visit.browser().state();
    let scheme = if parts.has_client_tls {
        "https"
    } else {
        "http"
    };
    Some(format!(
        "{scheme}://{}",
        state.members.get(&parts.me)?.client_address
    ))
}
