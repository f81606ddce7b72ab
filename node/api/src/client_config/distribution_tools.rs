//! Configurations of Nix and Yocto, which read from the key-value cache during a build, and upload
//! with a separate command.

use std::fmt::Write;

use super::client::{Auth, CA, Client, shell_word};

pub(super) const NIX_SECRET_KEY: &str = "nix.key";
pub(super) const NIX_PUBLIC_KEY: &str = "nix.pub";

/// A file with the server's CA and the public ones, since these tools also download from elsewhere.
const BUNDLE: &str = "ca-bundle.pem";

pub(super) fn nix(client: &Client, space: &str) -> String {
    let [secret, public] = [NIX_SECRET_KEY, NIX_PUBLIC_KEY].map(|it| client.shell_file(it));
    let absolute = |name| format!("$(realpath {})", client.shell_file(name));
    let mut out = String::new();
    if client.pushes() {
        let _ = writeln!(
            out,
            "# Create the keys once: nix-store --generate-binary-cache-key weir-1 {secret} {public}"
        );
    }
    let mut settings = format!(
        "extra-substituters = {space}\n\
         extra-trusted-public-keys = $(cat {public})\n\
         fallback = true\n\
         connect-timeout = 15\n\
         stalled-download-timeout = 30\n\
         http2 = false\n\
         # Keep this below the lease of the cache, so that an evicted path is uploaded again.\n\
         narinfo-cache-positive-ttl = 600\n"
    );
    if client.private_ca {
        let _ = writeln!(out, "{}", make_bundle(client));
        let _ = writeln!(settings, "ssl-cert-file = {}", absolute(BUNDLE));
    }
    if client.auth == Auth::Token {
        let _ = writeln!(
            out,
            "(umask 077; {} > {})",
            print_netrc(client),
            client.shell_file("netrc")
        );
        let _ = writeln!(settings, "netrc-file = {}", absolute("netrc"));
    }
    let _ = writeln!(
        out,
        "# With a Nix daemon, also append the value of this variable to /etc/nix/nix.conf.\n\
         export NIX_CONFIG=\"${{NIX_CONFIG:-}}\n{settings}\""
    );
    if client.pushes() {
        let _ = write!(
            out,
            "# After a build, run `weir_push ./result`.\n\
             weir_push() {{\n  \
               nix --extra-experimental-features nix-command copy \"$@\" \\\n    \
                 --to \"{space}?compression=zstd&secret-key={}\" ||\n    \
                 echo 'The upload to Weir is incomplete.' >&2\n\
             }}\n",
            absolute(NIX_SECRET_KEY)
        );
    }
    out
}

pub(super) fn yocto(client: &Client, space: &str) -> String {
    let mut once = String::new();
    let mut settings = format!(
        "SSTATE_MIRRORS:prepend = \"file://.* {space}/PATH;downloadfilename=PATH \"\n\
         # Leave these two out if all machines share a hash equivalence server, which Weir is not.\n\
         BB_SIGNATURE_HANDLER = \"OEBasicHash\"\n\
         BB_HASHSERVE = \"\"\n\
         FETCHCMD_wget = \"wget --tries=2 --timeout=100 --connect-timeout=10\"\n"
    );
    let mut upload = format!(
        "rclone copy sstate-cache :webdav: --webdav-url {} --config '' --no-traverse --size-only \
         --contimeout 10s --retries 1 --low-level-retries 3",
        shell_word(space)
    );
    if client.private_ca {
        let _ = writeln!(once, "#   {}", make_bundle(client));
        let _ = writeln!(
            settings,
            "SSL_CERT_FILE = \"{}\"\n\
             FETCHCMD_wget += \"--ca-certificate='${{SSL_CERT_FILE}}'\"",
            client.file_with_home(BUNDLE, "${HOME}")
        );
        let _ = write!(upload, " --ca-cert {}", client.shell_file(CA));
    }
    if client.auth == Auth::Token {
        let _ = writeln!(once, "#   (umask 077; {} >> ~/.netrc)", print_netrc(client));
        upload.insert_str(0, "RCLONE_WEBDAV_BEARER_TOKEN=\"$WEIR_TOKEN\" ");
    }
    if !once.is_empty() {
        once.insert_str(0, "# Run this once:\n");
    }
    if client.pushes() {
        let _ = writeln!(
            settings,
            "# BitBake does not upload. After a build, run this in the build directory:\n\
             #   {upload} || echo 'The upload to Weir is incomplete.' >&2"
        );
    }
    once + &settings
}

/// Returns a command that writes [`BUNDLE`]. Distributions have the public CAs in either file.
fn make_bundle(client: &Client) -> String {
    let [ca, bundle] = [CA, BUNDLE].map(|it| client.shell_file(it));
    format!(
        "cat /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-bundle.crt {ca} > {bundle} 2> /dev/null || true"
    )
}

fn print_netrc(client: &Client) -> String {
    let host = client.host().trim_matches(['[', ']']);
    format!("echo \"machine {host} login weir password $WEIR_TOKEN\"")
}
