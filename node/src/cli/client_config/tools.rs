//! Configurations of build tools, with retries and with builds that go on without the cache:
//! most tools have neither by default.

use std::{env, fmt::Write};

use clap::ValueEnum;

use super::{CONNECTION, OWN_CA, Server, Servers};

/// A build tool that can use the cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub(crate) enum Tool {
    #[default]
    #[value(name = "bst", alias = "buildstream")]
    BuildStream,
    Bazel,
    Buck2,
    Recc,
    Pants,
    Moon,
    Ccache,
    Sccache,
    Gradle,
}

impl Tool {
    /// The configuration of the tool for one server.
    pub(super) fn config(self, server: &Server, instance: &str) -> String {
        let config = match self {
            Self::BuildStream => buildstream(server, instance),
            Self::Bazel => bazel(server, instance),
            Self::Buck2 => buck2(server, instance),
            Self::Recc => recc(server, instance),
            Self::Pants => pants(server, instance),
            Self::Moon => moon(server, instance),
            Self::Ccache => ccache(server, &server.space_url(instance, "ccache")),
            Self::Sccache => sccache(server, &server.space_url(instance, "sccache")),
            Self::Gradle => gradle(server, &server.space_url(instance, "gradle")),
        };
        self.ca_hint(server) + &config
    }

    /// A comment that says where the file with the CA comes from; empty if none is needed.
    pub(super) fn ca_hint(self, server: &Server) -> String {
        const SAVE: &str =
            "On each machine that builds, save what `weir client-config --print-ca` prints as";
        let Some(whole_path) = server.ca() else {
            return String::new();
        };
        match self {
            Self::BuildStream | Self::Recc | Self::Sccache => format!("# {SAVE}\n# {OWN_CA}\n"),
            Self::Bazel | Self::Buck2 | Self::Pants | Self::Moon => {
                format!("# {SAVE}\n# {whole_path}, or elsewhere: then change that path below.\n")
            }
            Self::Gradle => format!(
                "// {SAVE}\n\
                 // {OWN_CA}, and have Java trust it:\n\
                 //   keytool -importcert -cacerts -alias weir -file {OWN_CA}\n"
            ),
            Self::Ccache => String::new(),
        }
    }
}

impl Server {
    fn host(&self) -> &str {
        let host = self
            .url
            .split_once("://")
            .map_or(&*self.url, |(_, host)| host);
        host.split(['/', ':']).next().unwrap_or_default()
    }

    /// The address with the scheme that most tools want for gRPC.
    fn grpc_url(&self) -> String {
        self.url.replacen("http", "grpc", 1)
    }

    /// The address of a space of the key-value cache.
    fn space_url(&self, space: &str, default: &str) -> String {
        let space = if space.is_empty() { default } else { space };
        format!("{}/kv/{space}", self.url)
    }

    /// Path of the CA that a client needs beside those of its machine, below this user's home.
    fn ca(&self) -> Option<String> {
        let home = env::home_dir().unwrap_or_default();
        self.ca_below(&home.display().to_string())
    }

    fn ca_below(&self, home: &str) -> Option<String> {
        self.has_own_ca.then(|| OWN_CA.replacen('~', home, 1))
    }
}

fn buildstream(server: &Server, instance: &str) -> String {
    let mut service = format!("    url: {}\n", server.url);
    if !instance.is_empty() {
        let _ = writeln!(service, "    instance-name: {instance:?}");
    }
    service += &server.auth();
    service += CONNECTION;
    let mut out = Servers::Whole(server.clone()).to_buildstream(instance);
    out += "# The action cache, for recc and others in elements with a `remote-apis-socket`, from\n\
            # BuildStream 2.6 on. Then nothing is built while this server is down.\n";
    let section = format!(
        "remote-execution:\n  storage-service:\n{service}  action-cache-service:\n{service}    \
         push: true\n"
    );
    let is_setting = |line: &&str| !line.trim_start().starts_with('#');
    for line in section.lines().filter(is_setting) {
        let _ = writeln!(out, "# {line}");
    }
    out
}

fn bazel(server: &Server, instance: &str) -> String {
    let mut out = format!(
        "# .bazelrc\n\
         build --remote_cache={}\n",
        server.grpc_url()
    );
    if !instance.is_empty() {
        let _ = writeln!(out, "build --remote_instance_name={instance}");
    }
    if let Some(ca) = server.ca() {
        let _ = writeln!(out, "build --tls_certificate={ca}");
    }
    let _ = write!(
        out,
        "# Seconds for a whole file, however large.\n\
         build --remote_timeout=600\n\
         build --remote_local_fallback\n\
         # Actions that wait for the cache take no core. Bazel runs no more than it has cores for.\n\
         build --jobs=20\n\
         # The same for a cache that is down. Bazel before 8.6 does not know this line: remove it.\n\
         build --incompatible_remote_local_fallback_for_remote_cache\n\
         # Machines that only read:\n\
         # build --noremote_upload_local_results\n\
         # With a token in WEIR_TOKEN:\n\
         # common --credential_helper={}=/usr/bin/weir\n",
        server.host()
    );
    out
}

fn buck2(server: &Server, instance: &str) -> String {
    let url = server.grpc_url();
    let mut out = format!(
        "# .buckconfig\n\
         [buck2]\n\
         digest_algorithms = SHA256\n\n\
         [buck2_re_client]\n\
         engine_address = {url}\n\
         action_cache_address = {url}\n\
         cas_address = {url}\n\
         tls = {}\n",
        server.has_tls()
    );
    if !instance.is_empty() {
        let _ = writeln!(out, "instance_name = {instance}");
    }
    if let Some(ca) = server.ca() {
        let _ = writeln!(out, "tls_ca_certs = {ca}");
    }
    out += "# With a token in WEIR_TOKEN:\n\
            # http_headers = authorization: Bearer $WEIR_TOKEN\n\n\
            # The execution platform of the project decides who asks the cache. In its\n\
            # CommandExecutorConfig:\n\
            #   local_enabled = True, remote_enabled = False,\n\
            #   remote_cache_enabled = True, allow_cache_uploads = True\n";
    out
}

fn recc(server: &Server, instance: &str) -> String {
    let mut out = format!(
        "# In the environment of the build; then compile with `recc gcc`\n\
         export RECC_SERVER={}\n\
         export RECC_INSTANCE={instance}\n\
         export RECC_CACHE_ONLY=1\n\
         export RECC_CACHE_UPLOAD_LOCAL_BUILD=1\n\
         export RECC_RETRY_LIMIT=5\n",
        server.url
    );
    if let Some(ca) = server.ca_below("$HOME") {
        let _ = writeln!(out, "export GRPC_DEFAULT_SSL_ROOTS_FILE_PATH={ca}");
    }
    out += "# With a token in a file:\n\
            # export RECC_ACCESS_TOKEN_PATH=$HOME/.config/weir/token\n";
    out
}

fn pants(server: &Server, instance: &str) -> String {
    let mut out = format!(
        "# pants.toml\n\
         [GLOBAL]\n\
         remote_cache_read = true\n\
         remote_cache_write = true\n\
         remote_store_address = \"{}\"\n\
         # Seconds for the last uploads, which are given up after three by default.\n\
         session_end_tasks_timeout = 60\n",
        server.grpc_url()
    );
    if !instance.is_empty() {
        let _ = writeln!(out, "remote_instance_name = {instance:?}");
    }
    if let Some(ca) = server.ca() {
        let _ = writeln!(out, "remote_ca_certs_path = {ca:?}");
    }
    out += "# With a token in WEIR_TOKEN:\n\
            #   export PANTS_REMOTE_OAUTH_BEARER_TOKEN=$WEIR_TOKEN\n";
    out
}

fn moon(server: &Server, instance: &str) -> String {
    let mut out = format!(
        "# .moon/workspace.yml\n\
         remote:\n\
         \x20 host: '{}'\n\
         \x20 cache:\n",
        server.grpc_url()
    );
    if !instance.is_empty() {
        let _ = writeln!(out, "    instanceName: '{instance}'");
    }
    out += "    verifyIntegrity: true\n";
    if let Some(ca) = server.ca() {
        let _ = write!(out, "  tls:\n    cert: '{ca}'\n");
    }
    out += "# With a token in WEIR_TOKEN:\n\
            #  auth:\n\
            #    token: 'WEIR_TOKEN'\n";
    out
}

fn ccache(server: &Server, space: &str) -> String {
    let off = match server.has_tls() {
        true => {
            "# This node speaks TLS, and ccache does not. The next line fails every compilation,\n\
             # unless ccache (4.13 or newer) has the helper ccache-storage-https.\n\
             # "
        }
        false => "",
    };
    format!(
        "# ~/.config/ccache/ccache.conf; not that of a project, where ccache 4.14 refuses this\n\
         {off}remote_storage = {space}\n\
         # A token is the password: ci:TOKEN@ goes before the host.\n"
    )
}

fn sccache(server: &Server, space: &str) -> String {
    let mut out = format!(
        "# In the environment of the build\n\
         export SCCACHE_WEBDAV_ENDPOINT={space}\n\
         export SCCACHE_IGNORE_SERVER_IO_ERROR=1\n"
    );
    if let Some(ca) = server.ca_below("$HOME") {
        let _ = writeln!(out, "export SSL_CERT_FILE={ca}");
    }
    out += "# With a token in WEIR_TOKEN:\n\
            # export SCCACHE_WEBDAV_TOKEN=$WEIR_TOKEN\n\
            # sccache does not start without its cache, and no compilation works then. This starts\n\
            # it, with a cache on this machine alone if the server is down:\n\
            sccache --zero-stats > /dev/null || unset SCCACHE_WEBDAV_ENDPOINT\n";
    out
}

fn gradle(server: &Server, space: &str) -> String {
    let plain = match server.has_tls() {
        true => "",
        false => "        isAllowInsecureProtocol = true\n",
    };
    format!(
        "// settings.gradle.kts; switched on by --build-cache\n\
         buildCache {{\n\
         \x20   remote<HttpBuildCache> {{\n\
         \x20       url = uri(\"{space}/\")\n\
         {plain}\
         \x20       // A refused upload ends caching for the whole build.\n\
         \x20       isPush = System.getenv(\"CI\") != null\n\
         \x20       // With a token in WEIR_TOKEN:\n\
         \x20       // credentials {{ username = \"ci\"; password = System.getenv(\"WEIR_TOKEN\") }}\n\
         \x20   }}\n\
         }}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tool_is_told_the_address_the_instance_and_the_ca() {
        let server = Server {
            has_own_ca: true,
            ..Server::plain("https://cache.example:8980".into())
        };
        for tool in Tool::value_variants() {
            let text = tool.config(&server, "main");
            for part in ["://cache.example:8980", "main"] {
                assert!(text.contains(part), "{tool:?} without {part}:\n{text}");
            }
            // It takes none.
            let has_ca = *tool != Tool::Ccache;
            for part in ["weir/ca.pem", "--print-ca"] {
                assert_eq!(text.contains(part), has_ca, "{text}");
            }
            let is_for_shells = matches!(tool, Tool::Recc | Tool::Sccache);
            let is_portable = text.contains("=$HOME/.config/weir/ca.pem");
            assert_eq!(is_portable, is_for_shells, "{text}");
            let open = tool.config(&Server::plain("http://a:1".into()), "");
            assert!(
                open.contains("://a:1") && !open.contains("ca.pem"),
                "{open}"
            );
        }
        assert_eq!(server.grpc_url(), "grpcs://cache.example:8980");
        assert_eq!(server.host(), "cache.example");
    }

    #[test]
    fn ccache_gets_no_address_that_would_fail_its_compilations() {
        for (url, line) in [
            ("http://a:1", "\nremote_storage = http://a:1/kv/ccache\n"),
            (
                "https://a:1",
                "\n# remote_storage = https://a:1/kv/ccache\n",
            ),
        ] {
            let text = Tool::Ccache.config(&Server::plain(url.into()), "");
            assert!(text.contains(line), "{text}");
        }
    }
}
