//! Configurations of the tools that use the action cache over gRPC. They enable retries and
//! building without the cache: most tools have neither by default.

use std::{fmt::Write, net::IpAddr};

use weir_core::types::printable::shell_word;

use super::{
    client::{Auth, CA, CERTIFICATE, Client, IDENTITY_PEM, KEY, TOKEN, quoted, yaml_path},
    recc_wrapper::SCRIPT,
    shell::trust_ca,
};

/// Final lines of the `.bazelrc` for Bazel 8.6 and later.
pub(super) const BAZEL_FALLBACK: &str = "\
# Build without the cache while it is down. This also hides TLS and address errors: if there are
# no hits and no message, build once with --noincompatible_remote_local_fallback_for_remote_cache.
# Bazel before 8.6 rejects this option: use `weir client-config bazel7`.
build --incompatible_remote_local_fallback_for_remote_cache
";

/// Final lines of the `.bazelrc` for Bazel before 8.6.
pub(super) const BAZEL_7_FALLBACK: &str = "\
# Otherwise outputs stay in the cache, and builds fail with exit code 39 while it is down.
build --remote_download_all
";

/// The part of recc's configuration that decides which machines share results.
const RECC_KEY: &str = r#"# The cache key has the system headers, the variables that change the output, and the compiler.
export RECC_DEPS_GLOBAL_PATHS=1
export RECC_ENV_TO_READ="${RECC_ENV_TO_READ:-CPATH,C_INCLUDE_PATH,CPLUS_INCLUDE_PATH,OBJC_INCLUDE_PATH,\
OBJCPLUS_INCLUDE_PATH,LIBRARY_PATH,COMPILER_PATH,GCC_EXEC_PREFIX,GCC_COMPARE_DEBUG,SOURCE_DATE_EPOCH,\
DEPENDENCIES_OUTPUT,SUNPRO_DEPENDENCIES}"
# This wrapper adds the compiler to it. A recc that is called by its full path gets no hits.
export RECC_SKIP_CACHE=1
weir_recc="${XDG_CACHE_HOME:-$HOME/.cache}/weir-recc"; mkdir -p "$weir_recc"
weir_new=$(mktemp "$weir_recc/XXXXXX"); cat > "$weir_new" << 'END'
"#;

/// Ends the wrapper's text, and puts it in place while other shells may be using the old one.
const RECC_INSTALLATION: &str = r#"END
chmod 755 "$weir_new"; mv -f "$weir_new" "$weir_recc/recc"
case $PATH in "$weir_recc":*) ;; *) export PATH="$weir_recc:$PATH" ;; esac
"#;

/// Returns the part of `.bazelrc` that is the same for all Bazel versions. It does not set `--jobs`,
/// which would speed up cache hits, but also limits local actions and overrides the user's value.
pub(super) fn bazel(client: &Client) -> String {
    let option = |name, value: &str| format!("build --{name}={}\n", shell_word(value));
    let mut out = option("remote_cache", &client.grpc_url());
    if !client.instance.is_empty() {
        out += &option("remote_instance_name", &client.instance);
    }
    if client.private_ca {
        out += &option("tls_certificate", &client.file(CA));
    }
    match client.auth {
        Auth::None => {}
        // Bazel reports a helper that is not on the PATH. It ignores a missing absolute path.
        Auth::Token => _ = writeln!(out, "common --credential_helper={}=weir", client.host()),
        Auth::Certificate => {
            out += &option("tls_client_certificate", &client.file(CERTIFICATE));
            out += &option("tls_client_key", &client.file(KEY));
        }
    }
    out += &option("remote_upload_local_results", &client.pushes().to_string());
    out + "# Seconds for a whole file, however large.\n\
           build --remote_timeout=600\n\
           # Detect a node that has lost power or its network within 25 seconds.\n\
           build --grpc_keepalive_time=10s\n\
           build --grpc_keepalive_timeout=15s\n\
           build --remote_local_fallback\n"
}

pub(super) fn buck2(client: &Client) -> String {
    // Buck2 rejects the scheme grpcs. The key `tls` selects TLS.
    let url = format!("grpc://{}", client.address());
    let mut out = format!(
        "[buck2]\n\
         digest_algorithms = SHA256\n\
         restarter = true\n\
         default_allow_cache_upload = {}\n\n\
         [buck2_re_client]\n\
         engine_address = {url}\n\
         action_cache_address = {url}\n\
         cas_address = {url}\n\
         tls = {}\n",
        client.pushes(),
        client.has_tls()
    );
    let file = |name| client.file_with_home(name, "$HOME");
    if !client.instance.is_empty() {
        let _ = writeln!(out, "instance_name = {}", client.instance);
    }
    if client.private_ca {
        let _ = writeln!(out, "tls_ca_certs = {}", file(CA));
    }
    match client.auth {
        Auth::None => {}
        Auth::Token => out += "http_headers = authorization: Bearer $WEIR_TOKEN\n",
        Auth::Certificate => _ = writeln!(out, "tls_client_cert = {}", file(IDENTITY_PEM)),
    }
    let uploads = if client.pushes() { "True" } else { "False" };
    let _ = write!(
        out,
        "\n# The project's execution platform must enable the cache in its CommandExecutorConfig:\n\
         #   local_enabled = True, remote_enabled = False,\n\
         #   remote_cache_enabled = True, allow_cache_uploads = {uploads}\n"
    );
    if client.pushes() {
        out += "# The C++ rules of the prelude also need their attribute allow_cache_upload.\n";
    }
    out
}

pub(super) fn recc(client: &Client) -> String {
    let mut out = format!(
        "# Then compile with `recc gcc`.\n\
         export RECC_SERVER={}\n\
         export RECC_INSTANCE={}\n\
         export RECC_CACHE_ONLY=1\n\
         {RECC_KEY}{SCRIPT}{RECC_INSTALLATION}\
         # A compiler can fail for a local reason, such as a lack of memory.\n\
         export RECC_CACHE_UPLOAD_FAILED_BUILD=0\n\
         # Every file pays for these timeouts again, so give up soon and compile locally.\n\
         export RECC_RETRY_LIMIT=1 RECC_RETRY_DELAY=100 RECC_FALLBACK_TO_LOCAL=1\n\
         export RECC_KEEPALIVE_TIME=10 RECC_REQUEST_TIMEOUT=5 RECC_MIN_THROUGHPUT=100K\n",
        shell_word(&client.url),
        shell_word(&client.instance)
    );
    out += if client.pushes() {
        "export RECC_CACHE_UPLOAD_LOCAL_BUILD=1\n"
    } else {
        "unset RECC_CACHE_UPLOAD_LOCAL_BUILD\n"
    };
    if client.private_ca {
        // Older versions of recc have only gRPC's variable, which other programs read too.
        let _ = writeln!(out, "export RECC_SERVER_CERT={}", client.shell_file(CA));
        out += &trust_ca(
            client,
            "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
            "grpc-ca-bundle.pem",
        );
    }
    let mut files = Vec::new();
    match client.auth {
        Auth::None => {}
        Auth::Token => files.push(("ACCESS_TOKEN_PATH", TOKEN)),
        Auth::Certificate => files.extend([("CLIENT_CERT", CERTIFICATE), ("CLIENT_KEY", KEY)]),
    }
    for (name, file) in files {
        let _ = writeln!(out, "export RECC_{name}={}", client.shell_file(file));
    }
    out
}

pub(super) fn pants(client: &Client) -> String {
    let mut out = String::new();
    let host = client.host().trim_matches(['[', ']']);
    if client.has_tls() && host.parse::<IpAddr>().is_ok() {
        out += "# Pants 2.17 rejects an IP address with TLS: print this again with --url https://NAME:PORT.\n";
    }
    let _ = write!(
        out,
        "[GLOBAL]\n\
         remote_cache_read = true\n\
         remote_cache_write = {}\n\
         remote_store_address = {}\n",
        client.pushes(),
        quoted(&client.grpc_url())
    );
    let path = |key, name| {
        let path = client.file_with_home(name, "%(homedir)s");
        format!("{key} = {}\n", quoted(&path))
    };
    if !client.instance.is_empty() {
        let _ = writeln!(out, "remote_instance_name = {}", quoted(&client.instance));
    }
    if client.private_ca {
        out += &path("remote_ca_certs_path", CA);
    }
    match client.auth {
        Auth::None => {}
        // Pants 2.17 has no remote_oauth_bearer_token.
        Auth::Token => {
            out += "remote_store_headers = { authorization = \"Bearer %(env.WEIR_TOKEN)s\" }\n";
        }
        Auth::Certificate => {
            out += "# Pants 2.17 does not have these two options.\n";
            out += &path("remote_client_certs_path", CERTIFICATE);
            out += &path("remote_client_key_path", KEY);
        }
    }
    if client.pushes() {
        out += "# Seconds to wait for the last uploads. The default is 3.\n\
                session_end_tasks_timeout = 60\n";
    }
    out
}

/// Returns the section of moon's `workspace.yml`, which all machines share.
pub(super) fn moon(client: &Client) -> String {
    let mut out = format!(
        "# moon hashes this file, so it must be the same on all machines. For the settings of one\n\
         # machine, print this again with --push or --read-only.\n\
         remote:\n  host: {}\n  cache:\n    verifyIntegrity: true\n",
        quoted(&client.grpc_url())
    );
    if !client.instance.is_empty() {
        let _ = writeln!(out, "    instanceName: {}", quoted(&client.instance));
    }
    if !client.pushes() {
        out += "    localReadOnly: true\n";
    }
    if client.private_ca {
        let _ = writeln!(out, "  tls:\n    cert: {}", yaml_path(&client.file(CA)));
    }
    if client.auth == Auth::Token {
        out += "  auth:\n    token: WEIR_TOKEN\n";
    }
    out
}

/// Returns moon's environment variables, which override `workspace.yml` and are not part of a
/// task's hash.
pub(super) fn moon_environment(client: &Client) -> String {
    let export = |name, value: &str| format!("export MOON_REMOTE_{name}={value}\n");
    let mut out = export("HOST", &shell_word(&client.grpc_url()));
    out += &export("CACHE_VERIFY_INTEGRITY", "true");
    if !client.instance.is_empty() {
        out += &export("CACHE_INSTANCE_NAME", &shell_word(&client.instance));
    }
    if !client.pushes() {
        out += "# moon ignores this where the variable CI is set.\n";
    }
    out += &export("CACHE_LOCAL_READ_ONLY", &(!client.pushes()).to_string());
    if client.auth == Auth::Certificate {
        out += &export("MTLS_CA_CERT", &client.shell_file(CA));
        out += &export("MTLS_CLIENT_CERT", &client.shell_file(CERTIFICATE));
        out += &export("MTLS_CLIENT_KEY", &client.shell_file(KEY));
    } else if client.private_ca {
        out += &export("TLS_CERT", &client.shell_file(CA));
    }
    if client.auth == Auth::Token {
        out += "# The name of the variable, not its value.\n";
        out += &export("AUTH_TOKEN", "WEIR_TOKEN");
    }
    out
}
