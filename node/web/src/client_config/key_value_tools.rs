//! Configurations of the tools that use the key-value cache over HTTP.

use std::fmt::Write;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use weir_core::types::printable::shell_word;

use super::{
    client::{Auth, CA, Client, IDENTITY_PKCS12, quoted},
    shell::{self, BUNDLE},
};

/// Characters that are percent-encoded in the name of a space. The others have no special meaning
/// in any of the configuration formats.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Shell commands that start sccache. Its start timeout can be set only in a file.
const SCCACHE_START: &str = r#"# A server keeps the token with which it was started, so each job has its own. It stops after an
# hour without work, or when this shell runs these lines again.
[ -z "${weir_sccache:-}" ] || SCCACHE_SERVER_UDS=$weir_sccache sccache --stop-server > /dev/null 2>&1 || true
weir_sccache=$(mktemp -d)/sccache
export SCCACHE_SERVER_UDS="$weir_sccache"
# sccache does not start without its cache, and then every compilation fails. This starts it with
# time to pass over a silent node, and falls back to a local cache if all are down:
weir_conf=$(mktemp)
echo 'server_startup_timeout_ms = 90000' > "$weir_conf"
grep -sv server_startup_timeout_ms "${SCCACHE_CONF:-${XDG_CONFIG_HOME:-$HOME/.config}/sccache/config}" >> "$weir_conf" || true
SCCACHE_CONF=$weir_conf SCCACHE_IDLE_TIMEOUT=3600 sccache --zero-stats > /dev/null || unset SCCACHE_WEBDAV_ENDPOINT
rm -f "$weir_conf"
"#;

/// Returns the URL of a space of the key-value cache.
pub(super) fn space_url(client: &Client, space: &str) -> String {
    format!("{}/kv/{}", client.url, utf8_percent_encode(space, ENCODED))
}

pub(super) fn ccache(client: &Client, space: &str) -> String {
    let mut out = String::from(
        "# If the file already has one of these two settings, add the value to that line instead.\n\
         # Share results between machines whose messages have different languages.\n\
         sloppiness = locale\n\
         # ccache 4.14 rejects this in the ccache.conf of a project.\n",
    );
    if client.has_tls() {
        out += "# Disabled: this address uses TLS, and ccache does not. The next line fails every\n\
                # compilation, unless ccache (4.13 or later) has the helper ccache-storage-https.\n\
                # `weir proxy` adds TLS: run it, and print this again with --proxy.\n\
                # ";
    }
    let _ = write!(out, "remote_storage = {space}");
    if !client.pushes() {
        out += "|read-only";
    }
    if client.auth == Auth::Token {
        out += "|bearer-token=${WEIR_TOKEN}";
    }
    out + "\n"
}

pub(super) fn sccache(client: &Client, space: &str) -> String {
    let mode = if client.pushes() {
        "READ_WRITE"
    } else {
        "READ_ONLY"
    };
    let mut out = format!(
        "export SCCACHE_WEBDAV_ENDPOINT={}\n\
         export SCCACHE_WEBDAV_RW_MODE={mode}\n\
         export SCCACHE_IGNORE_SERVER_IO_ERROR=1\n",
        shell_word(space)
    );
    if client.auth == Auth::Token {
        out += "export SCCACHE_WEBDAV_TOKEN=\"$WEIR_TOKEN\"\n";
    }
    out + &trust_ca(client) + SCCACHE_START
}

pub(super) fn gradle(client: &Client, space: &str) -> String {
    let mut out = String::from("// Enable it with --build-cache, or org.gradle.caching=true.\n");
    if client.private_ca {
        let _ = writeln!(
            out,
            "// Make Java trust the CA, in place of an earlier one:\n\
             //   keytool -delete -cacerts -storepass changeit -alias weir > /dev/null || true\n\
             //   keytool -importcert -cacerts -storepass changeit -noprompt -alias weir -file {}",
            client.shell_file(CA)
        );
    }
    if client.auth == Auth::Certificate {
        let path = quoted(&client.file(IDENTITY_PKCS12)).replace('$', r"\$");
        let path = match path.strip_prefix("\"~/") {
            Some(below) => format!("System.getenv(\"HOME\") + \"/{below}"),
            None => path,
        };
        let _ = write!(
            out,
            "// Convert the client certificate, once:\n\
             //   openssl pkcs12 -export -in client.crt -inkey client.key -passout pass:changeit -out {}\n\
             // Java has one key store. If you already use another, import the certificate there.\n\
             if (System.getProperty(\"javax.net.ssl.keyStore\") == null) {{\n    \
                 System.setProperty(\"javax.net.ssl.keyStore\", {path})\n    \
                 System.setProperty(\"javax.net.ssl.keyStorePassword\", \"changeit\")\n\
             }}\n",
            client.shell_file(IDENTITY_PKCS12)
        );
    }
    let mut lines = vec![
        format!("url = uri(\"{space}/\")"),
        format!("isPush = {}", client.pushes()),
    ];
    if !client.has_tls() {
        lines.push("isAllowInsecureProtocol = true".into());
    }
    if client.auth == Auth::Token {
        let token = "password = System.getenv(\"WEIR_TOKEN\")";
        lines.push(format!("credentials {{ username = \"weir\"; {token} }}"));
    }
    out += "// Without this unofficial property, one lost node ends all caching for the build. With it,\n\
            // each task waits for a timeout while all nodes are silent.\n\
            System.setProperty(\"org.gradle.unsafe.build-cache.remote-continue-on-error\", \"true\")\n";
    out += "buildCache {\n    remote<HttpBuildCache> {\n";
    for line in lines {
        let _ = writeln!(out, "        {line}");
    }
    out + "    }\n}\n"
}

pub(super) fn turbo(client: &Client, space: &str) -> String {
    // Turborepo requires a token. Nodes treat the token `anonymous` as no credentials.
    let token = match client.auth {
        Auth::Token => "\"$WEIR_TOKEN\"",
        Auth::None | Auth::Certificate => "anonymous",
    };
    let remote = if client.pushes() { "rw" } else { "r" };
    format!(
        "export TURBO_API={}\n\
         # Each team has its own artifacts.\n\
         export TURBO_TEAM=weir\n\
         export TURBO_TOKEN={token}\n\
         export TURBO_CACHE=local:rw,remote:{remote}\n{}",
        shell_word(space),
        trust_ca(client)
    )
}

pub(super) fn nx(client: &Client, space: &str) -> String {
    const PREFIX: &str = "export NX_SELF_HOSTED_REMOTE_CACHE";
    let mut out = String::new();
    if !client.pushes() {
        out += "# Nx has no read-only setting. It tries to upload, and ignores a rejection by the\n\
                # access rules.\n";
    }
    let _ = writeln!(out, "{PREFIX}_SERVER={}", shell_word(space));
    if client.auth == Auth::Token {
        let _ = writeln!(out, "{PREFIX}_ACCESS_TOKEN=\"$WEIR_TOKEN\"");
    }
    out + &trust_ca(client)
}

fn trust_ca(client: &Client) -> String {
    shell::trust_ca(client, "SSL_CERT_FILE", BUNDLE)
}
