//! Generator of the manual's lists of commands, configuration keys and alerts.

mod alerts;
mod commands;
mod configuration;
mod markdown;

use weir_core::testing::manual::{check_or_update, read, replace_section};

#[test]
fn commands_page_is_up_to_date() {
    let path = "docs/commands.md";
    let page = replace_section(&read(path), "commands", |_| commands::render());
    check_or_update(path, &page);
}

#[test]
fn configuration_page_is_up_to_date() {
    let path = "docs/configuration.md";
    let sample = read("deploy/config/weir.toml");
    let page = replace_section(&read(path), "keys", |_| configuration::keys(&sample));
    let page = replace_section(&page, "settings", configuration::settings);
    check_or_update(path, &page);
}

#[test]
fn alerts_page_is_up_to_date() {
    let path = "docs/operations/alerts.md";
    let rules = read("deploy/observability/alerts.yaml");
    let page = replace_section(&read(path), "alerts", |_| alerts::render(&rules));
    check_or_update(path, &page);
}
