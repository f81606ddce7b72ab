//! Addresses and credential options, with real commands.

use std::{
    fs,
    io::Read,
    net::{TcpListener, TcpStream},
    thread,
};

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        support::{in_a_testbed, one_node},
        wait::eventually,
    },
};

use super::{COMMAND_TIMEOUT, TIMEOUT, secured_node, weir};

const TLS_HANDSHAKE: u8 = 0x16;

#[test]
fn a_command_configured_for_tls_never_sends_plain_text() {
    Trial::run("no-plain-text", TIMEOUT, |trial| {
        weir(trial, "certs client ci")?.ensure_exit(0, "ci.crt")?;
        for line in [
            "status --node grpcs://HOST --token secret",
            "status --node HOST --ca certs/ca.pem --token secret",
            "WEIR_CA=certs/ca.pem WEIR_TOKEN=secret status --node HOST",
            "ref list --node HOST --cert certs/ci.crt --key certs/ci.key",
            "whoami grpcs://HOST --token secret",
            "whoami GRPCS://ci:secret@HOST",
            "import . grpcs://HOST --token secret",
            "doctor HOST --ca certs/ca.pem --token secret",
        ] {
            // The listener closes each connection after its first byte, as a port without TLS does.
            let listener = TcpListener::bind("127.0.0.1:0")?;
            let address = listener.local_addr()?;
            let first_bytes = thread::spawn(move || {
                let first =
                    |stream: TcpStream| std::io::BufReader::new(stream).bytes().next()?.ok();
                let bytes = listener.incoming().flatten().filter_map(first);
                bytes.take_while(|byte| *byte != 0).collect::<Vec<_>>()
            });
            let output = weir(trial, &line.replace("HOST", &address.to_string()))?;
            std::io::Write::write_all(&mut TcpStream::connect(address)?, &[0])?;
            let first_bytes = first_bytes.join().expect("the listener thread panicked");
            ensure!(first_bytes == [TLS_HANDSHAKE], "{line}: {first_bytes:?}");
            output.ensure_exit(1, "does not speak TLS")?;
            ensure!(!format!("{output:?}").contains("secret"), "{output:?}");
        }
        weir(trial, "status --node htps://127.0.0.1:1")?.ensure_exit(1, "\"htps\" is unknown")
    });
}

#[test]
fn every_command_takes_the_same_credentials_in_every_form() {
    Trial::run("credentials", TIMEOUT, |trial| {
        let fleet = secured_node(trial, &[])?;
        let host = |url: &str| url.rsplit('/').next().unwrap_or_default().to_owned();
        let client = host(&fleet.node(0).client);
        let admin = host(&fleet.node(0).admin);
        let token = fs::read_to_string(trial.dir().join("ci.token"))?;
        let token = token.trim();
        let copied = format!("\u{feff}Bearer {token}\r\n");
        for (file, text) in [("copied", &*copied), ("empty", ""), ("wrong", "wrong")] {
            fs::write(trial.dir().join(file), text)?;
        }
        let with_token = format!("--token {token}");
        let with_variable = format!("WEIR_TOKEN={token}");
        for (variables, options, identity) in [
            ("", "", "anonymous"),
            ("WEIR_TOKEN= WEIR_TOKEN_FILE= WEIR_CERT=", "", "anonymous"),
            ("WEIR_TOKEN_FILE=empty", "", "anonymous"),
            ("", &*with_token, "token:ci"),
            (&*with_variable, "", "token:ci"),
            ("", "--token-file copied", "token:ci"),
            ("WEIR_TOKEN_FILE=ci.token", "", "token:ci"),
            ("WEIR_TOKEN=wrong", "--token-file ci.token", "token:ci"),
            ("WEIR_TOKEN_FILE=wrong", &*with_token, "token:ci"),
            ("", "--cert ci.crt --key ci.key", "certificate:ci"),
            ("WEIR_CERT=ci.crt WEIR_KEY=ci.key", "", "certificate:ci"),
        ] {
            let run = |command: String| {
                let line = format!("{variables} {command} --ca ca.pem {options}");
                weir(trial, &line)
            };
            run(format!("whoami {client}"))?.ensure_exit(0, &format!("{identity} may"))?;
            run(format!("settings --node grpcs://{admin}"))?.ensure_exit(0, "replicas")?;
        }
        for (command, cause) in [
            ("whoami CLIENT --token-file wrong", "rejects the token"),
            ("whoami CLIENT --token-file empty", "the token is empty"),
            ("whoami CLIENT --key ci.key", "needs --cert"),
            ("whoami ADMIN", "not the client address"),
            ("status --node http://CLIENT", "use https://"),
        ] {
            let command = command.replace("CLIENT", &client).replace("ADMIN", &admin);
            weir(trial, &format!("{command} --ca ca.pem"))?.ensure_exit(1, cause)?;
        }
        Ok(())
    });
}

#[test]
fn a_token_goes_to_a_remote_node_without_tls_only_on_request() {
    let mut options = one_node(false);
    options.nodes = 2;
    in_a_testbed("plain-token", TIMEOUT, options, |fleet: &mut Fleet| {
        let remote = fleet.node(1).admin.replace("http://", "");
        let token = fleet.create_token(0, "operator", &["--may", "admin"])?;
        let words =
            |address: &str| ["settings", "--node", address, "--token", &token].map(String::from);
        fleet.weir_rejected(0, &words(&remote), "does not speak TLS", COMMAND_TIMEOUT)?;
        let printed = eventually("the token on the other node", COMMAND_TIMEOUT, || {
            fleet.weir(0, &words(&format!("http://{remote}")), COMMAND_TIMEOUT)
        })?;
        ensure!(printed.contains("without encryption"), "{printed}");
        ensure!(printed.contains("replicas"), "{printed}");
        Ok(())
    });
}
