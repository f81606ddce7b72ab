//! Code that several commands use. It imports no command.

pub(super) mod access_rules;
pub(super) mod admin_client;
pub(super) mod archive_args;
pub(super) mod backups;
pub(super) mod blob_directory;
pub(super) mod bucket_args;
pub(super) mod ca_option;
pub(super) mod changes;
pub(super) mod client_tokens;
pub(super) mod confirmation;
pub(super) mod connection;
pub(super) mod errors;
pub(super) mod history;
pub(super) mod identity;
pub(super) mod pace;
pub(super) mod plans;
pub(super) mod ref_rows;
pub(super) mod removal;
pub(super) mod results;
pub(super) mod rules_file;
pub(super) mod runner;
pub(super) mod settings;
pub(super) mod terminal;
pub(super) mod times;
pub(super) mod upstream_args;
pub(super) mod variables;
