//! Tests the printed configuration for combinations of options and clusters.
//! `clusters::printed_config` and `long::clients` paste the output into the real tools.

mod shell;

use std::process::Command;

use clap::{Parser, ValueEnum};
use weir_core::types::printable::shell_word;
use weir_web::client_config::tools::Output;

use super::*;

const TLS: &str = "https://cache.example:8980";
const PLAIN: &str = "http://cache.example:8980";
const LOCAL: &str = "http://127.0.0.1:8980";

const OPEN: Option<Permission> = Some(Permission::Admin);
const PUBLIC: Option<Permission> = Some(Permission::Pull);
const PRIVATE: Option<Permission> = None;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    command: ClientConfig,
}

/// Builds the configuration for `args`, which are separated by commas so that they can contain
/// spaces.
fn output(
    args: &str,
    url: &str,
    anonymous: Option<Permission>,
) -> anyhow::Result<(Client, Output)> {
    let args = ["client-config"].into_iter().chain(args.split(','));
    let command = Cli::try_parse_from(args)?.command;
    let tool = command.tool().context("not a build tool")?;
    let client = command.client(
        tool,
        Cluster {
            url: url.into(),
            issued: Some(IssuedNames::All),
            anonymous,
        },
    )?;
    let output = tool.output(&client);
    Ok((client, output))
}

/// Returns the printed lines without comments, for a cluster with TLS where anyone may pull.
fn settings(args: &str) -> String {
    let (_, output) = output(args, TLS, PUBLIC).unwrap();
    let is_comment = |line: &str| line.trim().starts_with('#') || line.starts_with("//");
    let lines = output.config.lines().filter(|line| !is_comment(line));
    lines.map(|line| format!("{line}\n")).collect()
}

#[test]
fn the_default_pushes_only_where_a_push_without_credentials_succeeds() {
    use Role::{Push, ReadOnly};
    for (args, url, anonymous, role, auth) in [
        ("bst", TLS, OPEN, Push, Auth::None),
        ("bst", LOCAL, OPEN, Push, Auth::None),
        ("bst", PLAIN, OPEN, ReadOnly, Auth::None),
        ("bst", TLS, PUBLIC, ReadOnly, Auth::None),
        ("bst", TLS, Some(Permission::Store), ReadOnly, Auth::None),
        ("bst", TLS, PRIVATE, ReadOnly, Auth::Token),
        ("bst", PLAIN, PRIVATE, ReadOnly, Auth::None),
        ("--read-only", TLS, OPEN, ReadOnly, Auth::None),
        ("--push", PLAIN, OPEN, Push, Auth::None),
        ("--push", TLS, PUBLIC, Push, Auth::Token),
        ("--push,--auth,none", TLS, PUBLIC, Push, Auth::None),
        (
            "--push,--auth,certificate",
            TLS,
            PUBLIC,
            Push,
            Auth::Certificate,
        ),
        (
            "ccache,--push,--auth,token",
            PLAIN,
            PUBLIC,
            Push,
            Auth::Token,
        ),
    ] {
        let (client, _) = output(args, url, anonymous).unwrap();
        let case = format!("{args} {url} {anonymous:?}");
        assert_eq!((client.role, client.auth), (role, auth), "{case}");
    }
}

#[test]
fn a_token_crosses_the_network_without_tls_only_on_request() {
    let error = output("ccache,--push", PLAIN, PUBLIC).err().unwrap();
    assert!(error.to_string().contains("--auth token"), "{error}");
}

#[test]
fn only_a_writer_enables_uploads() {
    for (tool, uploads) in [
        ("bst", "push: true"),
        ("bazel", "--remote_upload_local_results=true"),
        ("bazel7", "--remote_upload_local_results=true"),
        ("buck2", "default_allow_cache_upload = true"),
        ("recc", "export RECC_CACHE_UPLOAD_LOCAL_BUILD=1"),
        ("pants", "remote_cache_write = true"),
        ("ccache,--url,http://localhost:1", "/kv/ccache|bearer-token"),
        ("moon", "LOCAL_READ_ONLY=false"),
        ("sccache", "RW_MODE=READ_WRITE"),
        ("gradle", "isPush = true"),
        ("turbo", "remote:rw"),
    ] {
        let [reader, writer] = ["--read-only,--auth,token", "--push"]
            .map(|role| settings(&format!("{tool},{role}")).contains(uploads));
        assert!(!reader && writer, "{tool}: {reader} {writer}");
    }
}

#[test]
fn a_proxy_with_a_public_certificate_needs_no_ca_file() {
    assert!(settings("bst,--read-only").contains("server-cert"));
    assert!(!settings("bst,--read-only,--public-ca").contains("server-cert"));
}

#[test]
fn each_tool_gets_the_settings_that_it_needs() {
    for (args, expected) in [
        ("bst,--push", "access-token-reload-interval: 1"),
        (
            "bst,--auth,certificate",
            "client-key: ~/.config/weir/client.key\n",
        ),
        ("bst,--credentials-dir,/a b/", "cert: \"/a b/ca.pem\"\n"),
        ("bazel", "--grpc_keepalive_time=10s\n"),
        ("bst", "keepalive-time: 10\n"),
        ("bst,--storage,http://cas:1", "keepalive-time: 60\n"),
        ("bazel", "--incompatible_remote_local_fallback"),
        ("bazel7", "--remote_download_all\n"),
        ("bazel,--push", "--credential_helper=cache.example=weir\n"),
        ("bazel,--instance,a b", "--remote_instance_name='a b'\n"),
        ("bazel,--url,grpcs://u:secret@lb/", "=grpcs://lb:443\n"),
        (
            "buck2",
            "cas_address = grpc://cache.example:8980\ntls = true",
        ),
        ("buck2", "tls_ca_certs = $HOME/.config/weir/ca.pem\n"),
        ("pants", "\"%(homedir)s/.config/weir/ca.pem\"\n"),
        ("moon", "localReadOnly: true\n"),
        ("moon,--instance,it's", "instanceName: \"it's\"\n"),
        ("recc,--instance,a b", "RECC_INSTANCE='a b'\n"),
        ("gradle,--instance,$a \"b", "/kv/%24a%20%22b/\")\n"),
        ("turbo", "TURBO_TOKEN=anonymous\n"),
        ("nx", "_SERVER=https://cache.example:8980/kv/nx\n"),
    ] {
        let text = settings(args);
        assert!(text.contains(expected), "{args}: no {expected}:\n{text}");
    }
    assert!(!settings("bazel7").contains("--incompatible"));
    assert!(
        !settings("ccache").contains("remote_storage"),
        "https would fail each compilation"
    );
}

#[test]
fn no_configuration_limits_parallelism_or_replaces_uploads() {
    for bazel in ["bazel", "bazel7"] {
        assert!(!settings(bazel).contains("--jobs"), "{bazel}");
    }
    for (args, expected) in [
        (
            "bst,--executor,http://localhost:1",
            "--jobs \"$((4 * $(nproc)))\"",
        ),
        ("yocto,--push", "--ignore-existing --ignore-size"),
    ] {
        let config = output(args, TLS, PUBLIC).unwrap().1.config;
        assert!(config.contains(expected), "{config}");
    }
}

#[test]
fn every_file_and_variable_that_a_configuration_needs_is_used_in_it() {
    for tool in Tool::value_variants() {
        let name = tool.to_possible_value().unwrap().get_name().to_owned();
        for auth in ["none", "token", "certificate"] {
            let args = format!("{name},--auth,{auth},--credentials-dir,/secrets");
            let Ok((_, output)) = output(&args, TLS, PUBLIC) else {
                assert_eq!(auth, "certificate", "{args}");
                continue;
            };
            let (header, body) = output.config.split_once("weir doctor").unwrap();
            let (doctor, body) = body.split_once('\n').unwrap();
            for file in output
                .needs
                .iter()
                .filter(|need| need.name.starts_with("/secrets"))
            {
                assert!(
                    doctor.contains(&file.name)
                        || file.name.ends_with(".p12")
                        || file.name.contains("/nix."),
                    "{args}: {doctor}"
                );
            }
            for word in body.split([' ', '"', '\'', '=', ')', '\n']) {
                let is_listed = output.needs.iter().any(|need| need.name == word)
                    || header.contains(&format!("the file {word}\n"));
                let is_written = word.contains("ca-bundle.pem") || word.ends_with("/netrc");
                assert!(
                    is_listed || is_written || !word.contains("/secrets"),
                    "{args}: {word}"
                );
            }
            for need in &output.needs {
                let is_for_helper = name.starts_with("bazel") && need.name == "WEIR_TOKEN";
                let is_used = body.contains(&need.name) || is_for_helper;
                assert!(is_used, "{args}: {}", need.name);
            }
        }
    }
}

#[test]
fn settings_that_cannot_work_are_rejected_with_the_cause() {
    for (args, url, cause) in [
        ("--push,--read-only", TLS, "cannot be used with"),
        ("nx,--auth,certificate", TLS, "use --auth token"),
        ("bazel,--auth,certificate", PLAIN, "needs TLS"),
        ("bst,--auth,token", PLAIN, "only over TLS"),
        ("bazel,--push", "https://[::1]:1", "host name"),
        ("bazel,--storage,http://a:1", TLS, "for BuildStream"),
        ("gradle,--instance,a/b", TLS, "slash"),
        ("bazel,--instance,a\nb", TLS, "control character"),
        ("bazel,--instance,a/blobs", TLS, "reserved"),
        ("bazel,--credentials-dir,a\nb", TLS, "control character"),
        ("--url,lb:1", TLS, "https://lb:1 or http://lb:1"),
        ("--url,ftp://lb", TLS, "scheme"),
        ("--url,https://a$b", TLS, "not a host name"),
    ] {
        let error = output(args, url, PUBLIC).map(drop).unwrap_err();
        let error = format!("{error:#}");
        assert!(error.contains(cause), "{args}: {error}");
    }
}

#[test]
fn another_server_gets_no_credentials() {
    let own = format!("url: {TLS}");
    for (option, own_type, other_type) in [
        ("--storage", "index", "storage"),
        ("--index", "storage", "index"),
    ] {
        let args = format!("--push,--instance,main,{option},https://other:1");
        let text = settings(&args);
        let entries: Vec<_> = text.split("  - ").skip(1).collect();
        assert_eq!(entries.len(), 5, "{text}");
        for entry in entries {
            let is_own = entry.starts_with(&own);
            let kind = if is_own { own_type } else { other_type };
            assert!(entry.contains(&format!("type: {kind}\n")), "{entry}");
            assert_eq!(entry.contains("access-token"), is_own, "{entry}");
        }
        let (_, output) = output(&args, TLS, PUBLIC).unwrap();
        assert!(output.config.contains("refs.index_only+=main"));
    }
}

#[test]
fn a_shell_reads_quoted_words_unchanged() {
    for word in [
        "a b", "it's", "$HOME", "`id`", "a\"b", "#", "~", "größe", "*",
    ] {
        let script = format!("printf %s {}", shell_word(word));
        let printed = Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(printed.stdout, word.as_bytes(), "{script}");
    }
}
