//! Configurations of Nix and Yocto, which read from the key-value cache during a build, and upload
//! with a separate command.

use std::fmt::Write;

use weir_core::types::printable::shell_word;

use super::{
    client::{Auth, CA, Client, TOKEN},
    shell::{BUNDLE, define_bundle, define_netrc},
};

pub(super) const NIX_SECRET_KEY: &str = "nix.key";
pub(super) const NIX_PUBLIC_KEY: &str = "nix.pub";

/// Defines `weir_setting NAME`, which prints the value that a setting of Nix has so far. Only the
/// deprecated name of the command works in all versions.
const NIX_SETTING: &str = r#"weir_setting() {
  nix --extra-experimental-features nix-command show-config 2> /dev/null | grep "^$1 = " | cut -d ' ' -f 3-
}
"#;

/// The variables of `local.conf` that do not depend on the client. Each one yields to the user's
/// value, or adds to it.
const YOCTO_DEFAULTS: &str = r#"# Weir is no hash equivalence server, and a local one would give each machine its own hashes.
BB_HASHSERVE ?= "${@'auto' if d.getVar('BB_HASHSERVE_UPSTREAM') else ''}"
BB_SIGNATURE_HANDLER ?= "${@'OEEquivHash' if d.getVar('BB_HASHSERVE') else 'OEBasicHash'}"
# Downloads of shared state pass over a silent node. Those of sources keep their timeouts.
FETCHCMD_wget ??= "wget --tries=2 --timeout=100"
FETCHCMD_wget:append = "${@' --connect-timeout=10' if (d.getVar('BB_CURRENTTASK') or '').endswith('_setscene') else ''}"
"#;

pub(super) fn nix(client: &Client, space: &str) -> String {
    let [secret, public, netrc] =
        [NIX_SECRET_KEY, NIX_PUBLIC_KEY, "netrc"].map(|text| client.shell_file(text));
    let mut out = String::new();
    if client.pushes() {
        // Nix trusts only one key of each name.
        let _ = writeln!(
            out,
            "# Create the keys once: [ -s {secret} ] || \
             nix-store --generate-binary-cache-key \"weir-$(date +%s)\" {secret} {public}"
        );
    }
    // Nix does not upload a path again to sign it with a new key, so each key has its own directory.
    let url = format!("{space}/$(cut -d : -f 2 {public} | tr -dc A-Za-z0-9 | cut -c -16)");
    let mut settings = format!(
        "extra-substituters = {url}\n\
         extra-trusted-public-keys = $(cat {public})\n\
         fallback = true\n\
         connect-timeout = 15\n\
         stalled-download-timeout = 30\n\
         http2 = false\n\
         # Keep this below the lease of the cache, so that an evicted path is uploaded again.\n\
         narinfo-cache-positive-ttl = 600\n\
         # Ask again for a path that was missing, because CI may have pushed it since.\n\
         narinfo-cache-negative-ttl = 0\n"
    );
    if client.private_ca || client.auth == Auth::Token {
        out += "# Nix reads one file of CAs and one of credentials, so add to copies of those that it has.\n";
        out += NIX_SETTING;
    }
    if client.private_ca {
        out += &define_bundle(client, "nix-ca-bundle.pem");
        settings += "ssl-cert-file = $(weir_bundle \"$(weir_setting ssl-cert-file)\")\n";
    }
    let mut renew_token = "";
    if client.auth == Auth::Token {
        out += &define_netrc(client);
        let _ = writeln!(
            out,
            "# A job's own token goes into a file that no other job reads.\n\
             : \"${{weir_tokens:=$([ -n \"${{WEIR_TOKEN:-}}\" ] && mktemp || realpath {netrc})}}\"\n\
             weir_netrc \"$(weir_setting netrc-file)\" \"$weir_tokens\""
        );
        settings += "netrc-file = $weir_tokens\n";
        renew_token = "weir_netrc \"$weir_tokens\" \"$weir_tokens\"\n  ";
    }
    let _ = writeln!(
        out,
        "# With a Nix daemon, also put the value of this variable into /etc/nix/nix.conf.\n\
         weir_settings=\"\n{settings}\"\n\
         case ${{NIX_CONFIG:-}} in\n  \
           *\"$weir_settings\"*) ;;\n  \
           *) export NIX_CONFIG=\"${{NIX_CONFIG:-}}$weir_settings\" ;;\n\
         esac"
    );
    if client.pushes() {
        let _ = write!(
            out,
            "# After a build, run `weir_push ./result`.\n\
             weir_push() {{\n  \
               {renew_token}nix --extra-experimental-features nix-command copy \"$@\" \\\n    \
                 --to \"{url}?compression=zstd&secret-key=$(realpath {secret})\" ||\n    \
                 echo 'The upload to Weir is incomplete.' >&2\n\
             }}\n"
        );
    }
    out
}

pub(super) fn yocto(client: &Client, space: &str) -> String {
    let mut commands = String::new();
    let mut settings = format!(
        "SSTATE_MIRRORS:prepend = \"file://.* {space}/PATH;downloadfilename=PATH \"\n{YOCTO_DEFAULTS}"
    );
    if client.private_ca {
        commands += &define_bundle(client, BUNDLE);
        commands += "weir_bundle \"${SSL_CERT_FILE:-}\"\n";
        let _ = writeln!(
            settings,
            "SSL_CERT_FILE = \"{}\"\n\
             FETCHCMD_wget:append = \" --ca-certificate='${{SSL_CERT_FILE}}'\"",
            client.file_with_home(BUNDLE, "${HOME}")
        );
    }
    if client.auth == Auth::Token {
        commands += &define_netrc(client);
        commands += "weir_netrc ~/.netrc ~/.netrc\n";
    }
    let mut out = String::new();
    if !commands.is_empty() {
        out += "# Run this now, and again after a change of credentials. It keeps those of other servers:\n";
        for line in commands.lines() {
            let _ = writeln!(out, "#   {line}");
        }
    }
    out += &settings;
    if client.pushes() {
        let _ = writeln!(
            out,
            "# BitBake does not upload. After a build, run this in the build directory, with your\n\
             # SSTATE_DIR if you have changed it:\n\
             #   {} || echo 'The upload to Weir is incomplete.' >&2",
            upload_sstate(client, space)
        );
    }
    out
}

/// Returns the command that uploads shared state. Two builds of one task give archives of different
/// sizes. If rclone compared them, it would replace an archive but not its signature, and would
/// delete an archive that another runner has uploaded at the same time.
fn upload_sstate(client: &Client, space: &str) -> String {
    let mut command = format!(
        "rclone copy sstate-cache :webdav: --webdav-url {} --config '' --no-traverse \
         --ignore-existing --ignore-size --contimeout 10s --retries 1 --low-level-retries 3",
        shell_word(space)
    );
    if client.private_ca {
        let _ = write!(command, " --ca-cert {}", client.shell_file(CA));
    }
    if client.auth == Auth::Token {
        // rclone runs the command if the variable is empty, and whenever a token is rejected. It
        // splits the command at spaces, and only recent versions know quotes.
        let file = client.shell_file(TOKEN);
        let cat = if client.dir.contains(' ') {
            format!("'cat \"'{file}'\"'")
        } else {
            format!("'cat '{file}")
        };
        command = format!(
            "RCLONE_WEBDAV_BEARER_TOKEN=\"${{WEIR_TOKEN:-}}\" {command} --webdav-bearer-token-command {cat}"
        );
    }
    command
}
