//! `weir check-config`, with files and variables as people write them.

use std::fs;

use anyhow::ensure;
use weir_chaos_tests::Trial;

use super::{LIMIT, weir};

/// A configuration without warnings. Lines that a test appends become part of its `[tls]` table.
const CLEAN: &str = "node.data = 'data'\nadvertise.client = 'cache.example:8980'\n\
                     [tls]\nnames = ['cache.example']\n";

#[test]
fn what_would_stop_the_node_or_lock_clients_out_is_reported() {
    Trial::run("check-config-findings", LIMIT, |trial| {
        let write = |name: &str, text: &str| fs::write(trial.dir().join(name), text);
        write("weir.toml", CLEAN)?;
        let clean = weir(trial, "check-config --strict")?;
        ensure!(clean.code == Some(0) && clean.err.is_empty(), "{clean:?}");

        weir(trial, "certs server other.example")?.ends(0, "other.example")?;
        write("broken.toml", "[[rule]]\nwho = 'nobody'\nkeep = '6M'\n")?;
        for (line, code, text) in [
            ("--set tls.client_ca=missing.pem", 1, "missing.pem"),
            ("--set listen.admin=127.0.0.1:8980", 1, "another port"),
            ("--setting lease=6M", 1, "months (mo)"),
            ("--access broken.toml", 1, "broken.toml"),
            ("--retention broken.toml", 1, "broken.toml"),
            ("--set tls.names=[]", 0, "can pull but not push"),
            ("--set tls.names=cache:8980", 0, "is read as"),
            ("--set node.data=weir.toml", 0, "is not a directory"),
            ("--set node.data=certs", 0, "is not empty"),
            ("--set listen.peer=192.0.2.1:8981", 0, "cannot listen"),
            ("--set log.filter=loud", 0, "hides all"),
            (
                "--set tls.certificate=certs/other.example.pem",
                0,
                "not valid for that name",
            ),
        ] {
            weir(trial, &format!("check-config {line}"))?.ends(code, text)?;
            let strict = weir(trial, &format!("check-config {line} --strict --json"))?;
            strict.ends(1, text)?;
            let list = if code == 0 { "warnings" } else { "errors" };
            ensure!(strict.json()?[list][0].is_string(), "{strict:?}");
        }
        let misspelt = weir(trial, "WEIR_STORE_CAPACITY=5GiB check-config")?;
        misspelt.ends(0, "did you mean WEIR_STORE__CAPACITY")?;

        write("weir.toml", &format!("{CLEAN}\"\\u001b[2J\" = 1\n"))?;
        let escaped = weir(trial, "check-config")?;
        escaped.ends(1, "unknown field")?;
        ensure!(!escaped.err.contains('\x1b'), "{escaped:?}");
        Ok(())
    });
}

#[test]
fn a_file_as_people_write_it_reads_like_a_clean_one_and_what_is_printed_reads_back() {
    Trial::run("check-config-forms", LIMIT, |trial| {
        let printed = |bytes: &[u8]| {
            fs::write(trial.dir().join("weir.toml"), bytes)?;
            let ran = weir(trial, "HOME=/nonexistent check-config")?;
            ran.ends(0, "[store]").map(|()| ran.out)
        };
        let clean = "node.data = '/nonexistent/weir'\nlisten.client = '0.0.0.0:9000'\n\
                     listen.admin = '127.0.0.1:9002'\nstore.capacity = 1649267441664\n\
                     raft.election_max_ms = 1500\napi.stall_seconds = 120\nlog.filter = 'warn'\n";
        let typed = "\u{feff}node.data = '~/weir'\r\nlisten.client = ':9000'\r\n\
                     listen.admin = 'localhost:9002'\r\nstore.capacity = '1.5 TiB'\r\n\
                     raft.election_max_ms = '1.5s'\r\napi.stall_seconds = '2 minutes'\r\n\
                     log.filter = 'Warning'";
        let utf16: Vec<_> = typed.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let expected = printed(clean.as_bytes())?;
        for form in [typed.as_bytes(), &utf16, expected.as_bytes()] {
            let read = printed(form)?;
            ensure!(read == expected, "{read}");
        }
        Ok(())
    });
}
