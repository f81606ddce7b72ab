//! `weir check-config`, with files and variables as people write them.

use std::fs;

use anyhow::ensure;
use weir_chaos_tests::Trial;

use super::{TIMEOUT, weir};

/// A configuration without warnings. Lines that a test appends become part of its `[tls]` table.
const CLEAN: &str = "node.data = 'data'\nadvertise.client = 'cache.example:8980'\n\
                     [tls]\nnames = ['cache.example']\n";

#[test]
fn check_config_reports_settings_that_would_stop_the_node_or_lock_clients_out() {
    Trial::run("check-config-findings", TIMEOUT, |trial| {
        let write = |name: &str, text: &str| fs::write(trial.dir().join(name), text);
        write("weir.toml", CLEAN)?;
        let clean = weir(trial, "check-config --strict")?;
        ensure!(clean.code == Some(0) && clean.err.is_empty(), "{clean:?}");

        weir(trial, "certs server other.example")?.ensure_exit(0, "other.example")?;
        write("broken.toml", "[[rule]]\nwho = 'nobody'\nkeep = '6M'\n")?;
        for (line, code, text) in [
            ("--set tls.client_ca=missing.pem", 1, "missing.pem"),
            ("--set listen.admin=127.0.0.1:8980", 1, "another port"),
            ("--setting lease=6M", 1, "months (mo)"),
            ("--access broken.toml", 1, "broken.toml"),
            ("--retention broken.toml", 1, "broken.toml"),
            ("--set tls.names=[]", 0, "can pull but not push"),
            ("--set tls.names=cache:8980", 1, "without scheme or port"),
            ("--set node.data=weir.toml", 0, "is not a directory"),
            ("--set node.data=certs", 0, "is not empty"),
            ("--set listen.peer=192.0.2.1:8981", 0, "cannot listen"),
            ("--set log.filter=loud", 1, "warn, info"),
            ("--set log.filter=h2=debug", 0, "hides all"),
            (
                "--set tls.certificate=certs/other.example.pem",
                0,
                "not valid for that name",
            ),
        ] {
            weir(trial, &format!("check-config {line}"))?.ensure_exit(code, text)?;
            let strict = weir(trial, &format!("check-config {line} --strict --json"))?;
            strict.ensure_exit(1, text)?;
            let list = if code == 0 { "warnings" } else { "errors" };
            ensure!(strict.json()?[list][0].is_string(), "{strict:?}");
        }
        let misspelt = weir(trial, "WEIR_STORE_CAPACITY=5GiB check-config")?;
        misspelt.ensure_exit(0, "did you mean WEIR_STORE__CAPACITY")?;

        write("weir.toml", &format!("{CLEAN}\"\\u001b[2J\" = 1\n"))?;
        let escaped = weir(trial, "check-config")?;
        escaped.ensure_exit(1, "unknown field")?;
        ensure!(!escaped.err.contains('\x1b'), "{escaped:?}");
        Ok(())
    });
}

#[test]
fn alternative_spellings_encodings_and_the_printed_config_parse_to_the_same_config() {
    Trial::run("check-config-forms", TIMEOUT, |trial| {
        let printed = |bytes: &[u8]| {
            fs::write(trial.dir().join("weir.toml"), bytes)?;
            let output = weir(trial, "HOME=/nonexistent check-config")?;
            output.ensure_exit(0, "[store]").map(|()| output.out)
        };
        let clean = "node.data = '/nonexistent/weir'\nlisten.client = '0.0.0.0:9000'\n\
                     listen.admin = '127.0.0.1:9002'\nstore.capacity = 1649267441664\n\
                     raft.election_max_ms = 1500\napi.stall_seconds = 120\nlog.filter = 'warn'\n";
        let typed = "\u{feff}node.data = '~/weir'\r\nlisten.client = ':9000'\r\n\
                     listen.admin = 'localhost:9002'\r\nstore.capacity = '1.5 TiB'\r\n\
                     raft.election_max_ms = '1.5s'\r\napi.stall_seconds = '2 minutes'\r\n\
                     log.filter = 'warn'";
        let little: Vec<_> = typed.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<_> = typed.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let expected = printed(clean.as_bytes())?;
        for form in [typed.as_bytes(), &little, &big, expected.as_bytes()] {
            let read = printed(form)?;
            ensure!(read == expected, "{read}");
        }
        // Without its byte order mark, UTF-16 is rejected.
        fs::write(trial.dir().join("weir.toml"), &little[2..])?;
        let unmarked = weir(trial, "check-config")?;
        unmarked.ensure_exit(1, "weir.toml")?;
        unmarked.ensure_exit(1, "line 1 has a zero byte")?;
        Ok(())
    });
}
