//! The tools that build operating systems: recc, Nix, Yocto, and BuildStream with an executor.

use std::{env, path::PathBuf};

use anyhow::Result;

use super::tool::{RANDOM, Renewal, SIGNING_KEY, Tool, directory_of};
use crate::{
    Trial,
    harness::{
        conda, installed,
        tools::{Missing, require},
    },
    workloads::buildstream::{BuildStream, Release},
};

/// Credentials that the user has for another server.
const OWN_NETRC: &str = "machine other.example login me password mine\n";

/// Builds the project. If the configuration has a command for an executor, runs it during the
/// build.
const BUILD_ON_EXECUTOR: &str = r#"command=$(sed -n 's/^# \$ //p' ~/.config/buildstream.conf)
    if [ -n "$command" ]; then
        sh -c "exec $command" >> ~/executor.log 2>&1 &
        trap 'kill -9 $!' EXIT
        until ss -Htln sport 50051 | grep -q .; do kill -0 $! || { cat ~/executor.log; exit 1; }; sleep 0.1; done
    fi
    rm -rf out; bst build app.bst; bst artifact checkout --deps none --directory out app.bst"#;

/// Copies gcc and recc with their libraries into the sandbox, whose assembler adds a random symbol.
const STAGE_COMPILER: &str = r#"
    mkdir -p base/tmp base/usr/include base/usr/bin
    for it in env cat chmod grep mkdir mktemp mv stat tr sha256sum sleep; do ln -sf busybox base/bin/$it; done
    recc=$(realpath "$(command -v recc)"); programs="/usr/bin/gcc /usr/bin/as $(gcc -print-prog-name=cc1)"
    libraries=$({ ldd $programs; sed 's/--library-path/--list &/' "$recc" | sh; } | grep -o '/[^ ]* (' | tr -d '(' | sort -u)
    cp -L --parents $programs $libraries "${recc%/bin/recc}/root/usr/bin/recc" base
    cp "$recc" base/bin; mv base/usr/bin/as base/usr/bin/real-as
    printf '%s\n' '#!/bin/sh' 'exec real-as --defsym id_$(tr - _ < /proc/sys/kernel/random/uuid)=1 "$@"' > base/usr/bin/as
    chmod +x base/usr/bin/as
    [ -e ../../recc.conf ] || sed -n 's/^#   //p' ~/.config/buildstream.conf > ../../recc.conf
    cat ../../recc.conf >> project.conf"#;

impl Tool {
    pub fn recc(trial: &Trial) -> Result<Tool> {
        Ok(Tool {
            // The compiler has the same path, whichever it is.
            build: "ln -sf \"$(command -v cc)\" ~/gcc; recc ~/gcc -isystem ~/include -c input.c -o id.o",
            supports_certificates: true,
            ..Tool::compiler_cache(
                "recc",
                installed::from_debian_sid(trial, "buildbox", "recc")?,
            )?
        })
    }

    /// Returns Nix with its own store, and a project whose output refers to another store path.
    pub fn nix(trial: &Trial) -> Result<Tool> {
        let programs = installed::from_debian_sid(trial, "nix-bin", "nix")?;
        let busybox = require("busybox", "busybox-static")?;
        let home = trial.dir().join("machines/home").display().to_string();
        // Nix would turn off substitution and retries on a machine without a network.
        let config = format!(
            "experimental-features = nix-command\nstore = {home}/root\nsubstituters =\n\
             substitute = true\nbuild-users-group =\nbuilders =\nsandbox-paths = /bin/sh={}\n\
             build-hook = {}/nix __build-remote\nnetrc-file = {home}/own-netrc\n",
            busybox.display(),
            programs.display()
        );
        let project = format!(
            "let make = name: script: derivation {{\n  inherit name; system = builtins.currentSystem;\n  \
               builder = \"/bin/sh\"; args = [ \"-c\" \"{{ {RANDOM}; ${{script}}; }} > $out\" ];\n}};\n\
             in make \"app\" \"cat ${{./input}}; echo ${{make \"compiler\" \"cat ${{./toolchain}}\"}}\"\n"
        );
        Ok(Tool {
            variables: vec![("AWS_EC2_METADATA_DISABLED", "true".into())],
            files: vec![
                ("~/.config/nix/nix.conf", config),
                ("~/own-netrc", OWN_NETRC.into()),
                ("default.nix", project),
            ],
            output: "id",
            setup: format!(
                "key=../../../{SIGNING_KEY}
                [ -e $key ] || nix key generate-secret --key-name weir-1 > $key
                cp $key ~/.config/weir/nix.key
                nix key convert-secret-to-public < $key > ~/.config/weir/nix.pub"
            ),
            build: "nix build --file .; cat ~/root\"$(readlink result)\" > id",
            upload: "! command -v weir_push || weir_push \"$(readlink result)\"",
            clean: "rm -f result; nix store gc",
            check_own_settings: "grep -F other.example \"$(nix config show netrc-file)\"",
            compiler_changes: &["echo newer > toolchain"],
            ..Tool::new("nix", [programs])
        })
    }

    /// Returns Yocto. No registry has OpenEmbedded-Core, so `WEIR_TEST_PEERS` must name a directory
    /// that contains it and BitBake.
    pub fn yocto(trial: &Trial) -> Result<Tool> {
        let advice = "Yocto is missing: put bitbake and openembedded-core into WEIR_TEST_PEERS";
        let dir = env::var_os("WEIR_TEST_PEERS").map(PathBuf::from);
        let dir = dir
            .filter(|path| path.join("bitbake").is_dir())
            .ok_or_else(|| Missing(advice.into()))?;
        let rclone = conda::environment(trial, "rclone", &["rclone"], |_| Ok(()))?;
        let layers = format!(
            "BBPATH = '${{TOPDIR}}'\nBBLAYERS = '{}/openembedded-core/meta'\n",
            dir.display()
        );
        let config = "MACHINE = 'qemux86-64'\nBBFILES = '${TOPDIR}/*.bb'\nBBFILE_PATTERN_IGNORE_EMPTY_core = '1'\n\
                      INHERIT:remove = 'uninative create-spdx'\nASSUME_PROVIDED += 'quilt-native patch-replacement-native binutils-cross-x86_64 virtual/fakeroot-native'\n\
                      HOSTTOOLS:remove = 'chrpath diffstat cpio rpcgen gawk'\nFETCHCMD_wget = 'wget --tries=2 --user-agent=own'\n";
        let recipe = format!(
            "LICENSE = 'MIT'\nINHIBIT_DEFAULT_DEPS = True\ninherit deploy nopackages\n\
             do_deploy() {{\n  {RANDOM} > ${{DEPLOYDIR}}/id\n}}\naddtask deploy\n\
             do_deploy[sstate-outputdirs] = '${{TOPDIR}}/out'\n\
             do_deploy[file-checksums] = '${{TOPDIR}}/input:True ${{TOPDIR}}/toolchain:True'\n"
        );
        Ok(Tool {
            files: vec![
                ("conf/bblayers.conf", layers),
                ("conf/local.conf", config.into()),
                // This disables the sanity checks, which reject root and use the internet.
                ("conf/sanity.conf", String::new()),
                ("app.bb", recipe),
                ("~/.netrc", OWN_NETRC.into()),
            ],
            printed_commands: "sed -n '/rclone/!s/^#   //p' conf/local.conf | sh -e",
            build: "bitbake -c deploy app",
            upload: "sed -n '/rclone/s/^#   //p' conf/local.conf | sh -e",
            clean: "rm -rf out sstate-cache tmp/stamps tmp/sstate-control tmp/work",
            // BitBake's server outlives its client, and would create the workspace again.
            stop: "while [ -e bitbake.lock ]; do sleep 0.1; done",
            check_own_settings: "grep -F other.example ~/.netrc; bitbake-getvar --value FETCHCMD_wget | grep agent=own",
            ..Tool::new("yocto", [dir.join("bitbake/bin"), rclone.join("bin")])
        })
    }

    /// Returns BuildStream, with the full set-up on the machines that push.
    pub fn buildstream_with_executor(trial: &Trial) -> Result<Tool> {
        let mut tool = Tool::buildstream(trial)?;
        tool.path.push(directory_of(
            BuildStream::install(trial, Release::Two)?.casd()?,
        )?);
        tool.ci_options = &["--executor", "http://localhost:50051"];
        tool.build = BUILD_ON_EXECUTOR;
        tool.renewal = Renewal::DuringTask("Waiting for the remote build");
        Ok(tool)
    }

    /// Returns the full set-up, with an element in which recc always compiles the same source.
    pub(super) fn buildstream_with_recc(trial: &Trial) -> Result<Tool> {
        let mut tool = Tool::buildstream_with_executor(trial)?;
        tool.path
            .push(installed::from_debian_sid(trial, "buildbox", "recc")?);
        tool.setup += STAGE_COMPILER;
        let commands = "  - sleep 5; echo 'int a;' > a.c; %{with-recc} recc gcc -c a.c -o a.o\n  \
                        - cat a.o > '%{install-root}/id'\n";
        tool.files.push(("app.bst", commands.into()));
        Ok(tool)
    }
}
