//! The build tools: how each is installed, and a project for it.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::{
    Trial,
    harness::{conda, installed, pypi, tools::require},
    workloads::{
        bazel::{self, Version},
        buildstream::{BuildStream, Release},
    },
};

/// A command whose output differs on every run.
pub(super) const RANDOM: &str = "cat /proc/sys/kernel/random/uuid";

const GIT_COMMIT: &str = "git init -q -b main && git add . && \
                          git -c user.name=weir -c user.email=weir@example commit -q -m all";

/// Installs a compiler that reports another version.
const NEWER_COMPILER: &str = r#"printf '%s\n' '#!/bin/sh' '[ "$1" != --version ] || echo newer' \
    'exec /usr/bin/cc "$@"' > ~/bin/cc; chmod +x ~/bin/cc"#;

/// The file, in the trial's directory, with the signing key of all machines. The set-up of a tool
/// that signs its results creates it.
pub(super) const SIGNING_KEY: &str = "signing.key";

/// The input for which the task of a tool with [`Renewal::DuringTask`] is slow.
pub(super) const SLOW_INPUT: &str = "renewed";

/// The point of a build at which a test renews its token.
#[derive(Clone, Copy)]
pub(super) enum Renewal {
    /// Between two calls of the tool in one script. The script waits `reuse_seconds` before the
    /// second call, which is how long the tool's server caches a token.
    BetweenCalls { reuse_seconds: u32 },
    /// During the tool's only call, once it has printed this text. The task for [`SLOW_INPUT`] runs
    /// longer than the tool caches a token.
    DuringTask(&'static str),
}

/// An installed build tool with a project of one task. Paths are relative to the workspace.
pub struct Tool {
    /// The tool's name for `weir client-config`.
    pub(super) name: &'static str,
    /// Directories for the `PATH`.
    pub(super) path: Vec<PathBuf>,
    pub(super) variables: Vec<(&'static str, String)>,
    pub(super) files: Vec<(&'static str, String)>,
    pub(super) input: &'static str,
    pub(super) output: &'static str,
    /// Shell commands that prepare a new machine.
    pub(super) setup: String,
    /// Shell commands that run the commands given in the configuration's comments.
    pub(super) printed_commands: &'static str,
    pub(super) build: &'static str,
    /// Shell commands that upload the results, for tools whose build does not complete the upload.
    pub(super) upload: &'static str,
    /// Shell commands that remove the local results, but not what the tool remembers of the cache.
    pub(super) clean: &'static str,
    /// Shell commands that follow a machine's last build.
    pub(super) stop: &'static str,
    /// Shell commands that fail if one of the user's own settings in `files` no longer applies.
    pub(super) check_own_settings: &'static str,
    pub(super) renewal: Renewal,
    /// Options of `weir client-config` for a developer, if the defaults are not suitable.
    pub(super) developer_options: &'static [&'static str],
    /// Further options of `weir client-config` for CI.
    pub(super) ci_options: &'static [&'static str],
    /// Shell commands, each of which changes a part of the compiler. The list is empty for tools
    /// that do not track compilers. Their projects declare the file `toolchain` as an input.
    pub(super) compiler_changes: &'static [&'static str],
    /// `true` if the configuration cannot appear twice in the tool's file.
    pub(super) has_unique_sections: bool,
    pub(super) supports_tls: bool,
    pub(super) supports_certificates: bool,
    pub(super) has_read_only_setting: bool,
    /// `true` if the tool cannot verify a certificate for an IP address.
    pub(super) needs_host_name: bool,
}

impl Tool {
    pub fn buildstream(trial: &Trial) -> Result<Tool> {
        let bst = BuildStream::install(trial, Release::Two)?.bst;
        let import = |path| format!("kind: import\nsources:\n- kind: local\n  path: {path}\n");
        let app = format!(
            "kind: manual\nbuild-depends: [base.bst]\nsources:\n- kind: local\n  path: input\n\
             variables:\n  strip-binaries: ''\n\
             config:\n  install-commands:\n  - if busybox grep -q {SLOW_INPUT} input; then busybox sleep 75; fi\n  \
             - busybox {RANDOM} > '%{{install-root}}/id'\n"
        );
        Ok(Tool {
            files: vec![
                ("project.conf", "name: app\nmin-version: 2.0\n".into()),
                ("base.bst", import("base")),
                ("app.bst", app),
            ],
            setup: "mkdir -p base/bin; cp \"$(command -v busybox)\" base/bin; \
                    ln -s busybox base/bin/sh"
                .into(),
            build: "rm -rf out; bst build app.bst; \
                    bst artifact checkout --deps none --directory out app.bst",
            clean: "rm -rf ~/.cache/buildstream",
            renewal: Renewal::DuringTask("Running commands"),
            has_unique_sections: true,
            supports_certificates: true,
            compiler_changes: &["echo >> base/bin/busybox"],
            ..Tool::new("bst", [directory_of(bst)?])
        })
    }

    /// Returns Bazel, with a project whose output depends on an intermediate file and on the file
    /// `suffix`.
    pub fn bazel(trial: &Trial, version: Version) -> Result<Tool> {
        let build = format!(
            "genrule(name = 'a', srcs = ['input', 'toolchain'], outs = ['random'], cmd = '{RANDOM} > $@')\n\
             genrule(name = 'b', srcs = ['random', 'suffix'], outs = ['id'], cmd = 'cat $(SRCS) > $@')\n"
        );
        let name = match version {
            Version::Seven => "bazel7",
            Version::Eight | Version::Nine => "bazel",
        };
        Ok(Tool {
            files: vec![
                ("MODULE.bazel", String::new()),
                ("BUILD", build),
                ("suffix", String::new()),
            ],
            output: "bazel-bin/id",
            build: "bazel build //:b",
            clean: "bazel clean",
            stop: "bazel shutdown",
            renewal: Renewal::BetweenCalls { reuse_seconds: 11 },
            supports_certificates: true,
            ..Tool::new(name, [bazel::install(trial, version)?])
        })
    }

    pub fn moon(trial: &Trial) -> Result<Tool> {
        let task = format!(
            "tasks:\n  make:\n    script: 'mkdir -p out && {RANDOM} > out/id'\n    \
             inputs: ['input', 'toolchain']\n    outputs: ['out']\n"
        );
        require("git", "git")?;
        Ok(Tool {
            variables: vec![("MOON_TELEMETRY", "false".into())],
            files: vec![
                (".moon/workspace.yml", "projects: ['app']\n".into()),
                (".gitignore", ".moon/cache\nout\n".into()),
                ("app/moon.yml", task),
            ],
            input: "app/input",
            output: "app/out/id",
            setup: GIT_COMMIT.into(),
            build: "moon run app:make",
            clean: "rm -rf .moon/cache app/out",
            // The default changes workspace.yml, which CI would have to share.
            developer_options: &["--read-only"],
            supports_certificates: true,
            ..Tool::new("moon", [installed::moon(trial)?, node()?])
        })
    }

    /// Returns Pants 2.17.1, the last release on PyPI. It has no options for a client certificate.
    pub fn pants(trial: &Trial) -> Result<Tool> {
        let prefix = conda::environment(trial, "pants-2.17.1", &["python=3.9", "pip"], |conda| {
            conda.add_from_pypi(&["pantsbuild.pants==2.17.1"])
        })?;
        let config = "[GLOBAL]\nbackend_packages = ['pants.backend.shell']\npantsd = false\n\
                      watch_filesystem = false\n[anonymous-telemetry]\nenabled = false\n";
        // Pants runs the command while it queries the cache, and uses whichever result comes first.
        let build = format!(
            "files(name = 'in', sources = ['input', 'toolchain'])\n\
             shell_command(name = 'make', execution_dependencies = [':in'], tools = ['cat', 'sleep'],\n    \
             command = 'sleep 10; {RANDOM} > id', output_files = ['id'])\n"
        );
        Ok(Tool {
            variables: vec![("NO_SCIE_WARNING", "1".into())],
            files: vec![
                ("BUILDROOT", String::new()),
                ("pants.toml", config.into()),
                ("BUILD", build),
            ],
            output: "dist/codegen/id",
            build: "pants export-codegen //:make",
            clean: "rm -rf dist ~/.cache/pants/lmdb_store",
            has_unique_sections: true,
            needs_host_name: true,
            ..Tool::new("pants", [prefix.join("bin")])
        })
    }

    pub fn gradle(trial: &Trial) -> Result<Tool> {
        let packages = ["gradle=9.3.1", "openjdk=25"];
        let prefix = conda::environment(trial, "gradle-9.3.1", &packages, |_| Ok(()))?;
        require("openssl", "openssl")?;
        let build = format!(
            "tasks.register('make', Exec) {{\n  inputs.files('input', 'toolchain')\n  outputs.file('out/id')\n  \
             outputs.cacheIf {{ true }}\n  commandLine('sh', '-c', '{RANDOM} > out/id')\n}}\n"
        );
        // Each machine uses its own trust store instead of the shared JDK's.
        let setup = "printf '%s\\n' systemProp.javax.net.ssl.trustStore=\"$HOME/cacerts\" \
                     systemProp.javax.net.ssl.trustStorePassword=changeit > gradle.properties";
        Ok(Tool {
            variables: vec![
                ("JAVA_HOME", prefix.join("lib/jvm").display().to_string()),
                ("JAVA_TOOL_OPTIONS", "-XX:TieredStopAtLevel=1".into()),
                // All machines share this directory, because filling it takes almost a minute.
                (
                    "GRADLE_USER_HOME",
                    trial.dir().join("machines/gradle").display().to_string(),
                ),
            ],
            files: vec![("build.gradle", build)],
            setup: setup.into(),
            printed_commands: "sed -n 's|^//   ||p' settings.gradle.kts | \
                               sed 's|-cacerts|-keystore ~/cacerts|' | sh -e",
            clean: "rm -rf out",
            build: "rm -rf \"$GRADLE_USER_HOME\"/caches/build-cache-*; \
                    gradle --no-daemon --console=plain -Dorg.gradle.welcome=never --build-cache make",
            supports_certificates: true,
            ..Tool::new("gradle", [prefix.join("bin")])
        })
    }

    pub fn ccache() -> Result<Tool> {
        let ccache = directory_of(require("ccache", "ccache")?)?;
        Ok(Tool {
            build: "ccache cc -isystem ~/include -c input.c -o id.o",
            clean: "ccache --clear",
            supports_tls: false,
            ..Tool::compiler_cache("ccache", ccache)?
        })
    }

    pub fn sccache(trial: &Trial) -> Result<Tool> {
        Ok(Tool {
            build: "sccache cc -isystem ~/include -c input.c -o id.o",
            // Stopping the server waits for its uploads.
            upload: "sccache --stop-server > /dev/null",
            stop: "sccache --stop-server",
            ..Tool::compiler_cache("sccache", pypi::sccache(trial)?)?
        })
    }

    /// Returns Turborepo, configured to sign its artifacts.
    pub fn turborepo(trial: &Trial) -> Result<Tool> {
        let programs = installed::from_npm(trial, "turbo-2.11.19", &["turbo@2.11.19"])?;
        let mut tool = Tool::npm_workspace("turbo", programs)?;
        let config =
            r#"{"tasks": {"build": {"outputs": ["out/**"]}}, "remoteCache": {"signature": true}}"#;
        tool.files.push(("turbo.json", config.into()));
        tool.variables.extend([
            ("TURBO_TELEMETRY_DISABLED", "1".into()),
            ("TURBO_NO_UPDATE_NOTIFIER", "1".into()),
        ]);
        tool.setup +=
            &format!("\nkey=../../../{SIGNING_KEY}; [ -e $key ] || {RANDOM} > $key; cp $key ~/key");
        tool.build = "TURBO_REMOTE_CACHE_SIGNATURE_KEY=$(cat ~/key) turbo run build";
        Ok(tool)
    }

    pub fn nx(trial: &Trial) -> Result<Tool> {
        let programs = installed::from_npm(trial, "nx-24.2.1", &["nx@24.2.1"])?;
        let mut tool = Tool::npm_workspace("nx", programs)?;
        let config = r#"{"analytics": false, "targetDefaults": {"build": {"cache": true, "outputs": ["{projectRoot}/out"]}}}"#;
        tool.files.push(("nx.json", config.into()));
        tool.variables.extend([
            ("NX_DAEMON", "false".into()),
            ("NX_NO_CLOUD", "true".into()),
            ("NX_TUI", "false".into()),
        ]);
        tool.build = "nx run app:build";
        tool.has_read_only_setting = false;
        Ok(tool)
    }

    pub(super) fn new(name: &'static str, path: impl Into<Vec<PathBuf>>) -> Tool {
        Tool {
            name,
            path: path.into(),
            variables: Vec::new(),
            files: Vec::new(),
            input: "input",
            output: "out/id",
            setup: String::new(),
            printed_commands: "",
            build: "",
            upload: "",
            clean: "",
            stop: "",
            check_own_settings: "",
            renewal: Renewal::BetweenCalls { reuse_seconds: 0 },
            developer_options: &[],
            ci_options: &[],
            compiler_changes: &[],
            has_unique_sections: false,
            supports_tls: true,
            supports_certificates: false,
            has_read_only_setting: true,
            needs_host_name: false,
        }
    }

    /// Returns the shell commands that build the project from this input.
    pub(super) fn build_from(&self, input: &str) -> String {
        let file = self.input;
        let build = self.build;
        format!("printf '#include <system.h>\\nint {input};\\n' > {file}\n{build}\n")
    }

    pub(super) fn build_and_upload(&self, input: &str) -> String {
        self.build_from(input) + self.upload
    }

    /// Returns the common settings of compiler caches. Compilers are deterministic, so a wrapper
    /// around the assembler adds a random symbol.
    pub(super) fn compiler_cache(name: &'static str, programs: PathBuf) -> Result<Tool> {
        require("cc", "gcc libc6-dev")?;
        let assembler = format!(
            "#!/bin/sh\nexec '{}' --defsym \"id_$({RANDOM} | tr - _)=1\" \"$@\"\n",
            require("as", "binutils")?.display()
        );
        Ok(Tool {
            files: vec![
                ("~/bin/as", assembler),
                ("input.c", String::new()),
                ("~/include/system.h", "int old;\n".into()),
            ],

            compiler_changes: &["echo 'int new;' > ~/include/system.h", NEWER_COMPILER],
            input: "input.c",
            output: "id.o",
            setup: "chmod +x ~/bin/as".into(),
            ..Tool::new(name, [programs])
        })
    }

    fn npm_workspace(name: &'static str, programs: PathBuf) -> Result<Tool> {
        require("git", "git")?;
        let modules = directory_of(programs.clone())?;
        let root = r#"{"name": "root", "packageManager": "npm@10.0.0", "workspaces": ["app"]}"#;
        let lock = r#"{"name": "root", "lockfileVersion": 3, "packages": {"": {"workspaces": ["app"]},
            "app": {}, "node_modules/app": {"resolved": "app", "link": true}}}"#;
        let app = format!(
            r#"{{"name": "app", "scripts": {{"build": "mkdir -p out && {RANDOM} > out/id"}}}}"#
        );
        Ok(Tool {
            variables: vec![
                ("DO_NOT_TRACK", "1".into()),
                ("npm_config_update_notifier", "false".into()),
            ],
            files: vec![
                ("package.json", root.into()),
                ("package-lock.json", lock.into()),
                ("app/package.json", app),
                (".gitignore", "out\n.turbo\n.nx\nnode_modules\n".into()),
            ],
            input: "app/input",
            output: "app/out/id",
            setup: format!("{GIT_COMMIT}; ln -s '{}' node_modules", modules.display()),
            clean: "rm -rf .turbo .nx ~/.nx app/out",
            ..Tool::new(name, [programs, node()?])
        })
    }
}

fn node() -> Result<PathBuf> {
    directory_of(require("node", "nodejs")?)
}

pub(super) fn directory_of(path: PathBuf) -> Result<PathBuf> {
    Ok(path.parent().context("the path has no parent")?.to_owned())
}
