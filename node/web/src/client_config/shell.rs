//! Shell code that adds Weir's CA and token to those that the user already has.
//!
//! It can be run twice, and by two jobs at once: each file is replaced by a rename. It needs only
//! coreutils and grep, because images for Nix have neither sed nor awk.

use weir_core::types::printable::shell_word;

use super::client::{CA, Client, TOKEN};

/// The file for `SSL_CERT_FILE`. Other settings have their own, as they may trust other CAs.
pub(super) const BUNDLE: &str = "ca-bundle.pem";

/// The files in which Debian, Fedora, SUSE and macOS have the public CAs.
const SYSTEM_CAS: &str = "/etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-bundle.crt \
                          /etc/ssl/ca-bundle.pem /etc/ssl/cert.pem";

/// Returns commands that point `variable` to a file with the CAs that it named before, and the
/// server's.
pub(super) fn trust_ca(client: &Client, variable: &str, bundle: &str) -> String {
    if !client.private_ca {
        return String::new();
    }
    format!(
        "# Trust the server's CA in addition to those that this shell trusts already.\n\
         {}export {variable}=\"$(weir_bundle \"${{{variable}:-}}\")\"\n",
        define_bundle(client, bundle)
    )
}

/// Defines `weir_bundle FILE`, which writes the CAs of that file, or else of the system, and the
/// server's CA to the credential file `name`, and prints its path. If the directory is read-only,
/// as a mounted secret is, it writes a temporary file instead.
pub(super) fn define_bundle(client: &Client, name: &str) -> String {
    let [ca, bundle] = [CA, name].map(|text| client.shell_file(text));
    format!(
        r#"weir_bundle() (
  cas=$(for it in "$1" {SYSTEM_CAS}; do
    cat "$it" 2> /dev/null && break; done; true)
  new=$(mktemp {bundle}.XXXXXX 2> /dev/null || mktemp); chmod 644 "$new"
  {{ printf '%s\n' "$cas"; case $cas in *"$(cat {ca})"*) ;; *) cat {ca} ;; esac; }} > "$new"
  mv -f "$new" {bundle} 2> /dev/null && realpath {bundle} || echo "$new"
)
"#
    )
}

/// Defines `weir_netrc FROM TO`, which writes the current token and all other entries of the netrc
/// file FROM to the file TO. The token comes first, because an entry `default` hides later ones.
/// TO may be a symbolic link, and stays as it is if it belongs to somebody else.
pub(super) fn define_netrc(client: &Client) -> String {
    let host = client.host().trim_matches(['[', ']']);
    let entry = shell_word(&format!("machine {host} login weir password"));
    format!(
        r#"weir_netrc() (
  touch "$2" && to=$(realpath "$2") && new=$(mktemp "$to.XXXXXX") && {{
    for token in ${{WEIR_TOKEN:-$(cat {})}}; do echo {entry} "$token"; done
    grep -asvF {entry} "$1" || true
  }} > "$new" && mv -f "$new" "$to"
)
"#,
        client.shell_file(TOKEN)
    )
}
