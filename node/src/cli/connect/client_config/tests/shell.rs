//! Runs the printed shell commands for a user who has credentials and CAs for other servers.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    process::Command,
};

use tempfile::TempDir;

use super::{PRIVATE, TLS, output};

const OWN_NETRC: &str =
    "machine other.example\n  login me password mine\ndefault login guest password none\n";

/// Reports the last value of each setting, as Nix does, and shows the credentials of an upload.
const NIX: &str = r#"case $* in
*show-config) for it in netrc-file ssl-cert-file; do echo "$NIX_CONFIG" | grep "^$it = " | tail -n 1; done ;;

*copy*) head -n 1 ~/.config/weir/netrc ;;
esac"#;

/// A home directory with a space in its name, and with stand-ins for the build tools.
struct Home(TempDir);

impl Home {
    fn new() -> Self {
        let home = Self(TempDir::with_prefix("a home").unwrap());
        home.write(".config/weir/ca.pem", "weir's CA\n");
        home.write(".config/weir/nix.pub", "weir-1:a+b/cdefghijklmnopqrs=");
        home.write("own.pem", "own CA");
        home.write("own-netrc", OWN_NETRC);
        home.write("bin/nix", &format!("#!/bin/sh\n{NIX}"));
        home.write(
            "bin/sccache",
            "#!/bin/sh\necho $1 $SCCACHE_SERVER_UDS >> ~/sccache.log",
        );
        home
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn run(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        let script = format!("export PATH=\"$HOME/bin:/usr/bin:/bin\"\n{script}");
        shell.args(["-euc", &script]).current_dir(&self.0);
        let done = shell
            .env_clear()
            .env("HOME", self.0.path())
            .env("TMPDIR", self.0.path())
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success(), "{script}\n{errors}");
        String::from_utf8(done.stdout).unwrap()
    }
}

fn config(tool: &str) -> String {
    output(&format!("{tool},--push"), TLS, PRIVATE)
        .unwrap()
        .1
        .config
}

fn yocto_set_up() -> String {
    let config = config("yocto");
    let commands = config.lines().filter_map(|line| line.strip_prefix("#   "));
    let commands: Vec<_> = commands
        .filter(|command| !command.contains("rclone"))
        .collect();
    commands.join("\n") + "\n"
}

fn netrc_with(token: &str) -> String {
    format!("machine cache.example login weir password {token}\n{OWN_NETRC}")
}

#[test]
fn a_second_run_changes_nothing_and_the_users_cas_stay_trusted() {
    let own = "export WEIR_TOKEN=secret SSL_CERT_FILE=~/own.pem GRPC_DEFAULT_SSL_ROOTS_FILE_PATH=~/own.pem \
               NIX_CONFIG=\"ssl-cert-file = $HOME/own.pem\"\n";
    let nix_cas = "$(nix show-config | grep ^ssl | cut -d ' ' -f 3-)";
    for (commands, cas) in [
        (config("recc"), "$GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"),
        (config("sccache"), "$SSL_CERT_FILE"),
        (config("turbo"), "$SSL_CERT_FILE"),
        (config("nx"), "$SSL_CERT_FILE"),
        (config("nix"), nix_cas),
        (yocto_set_up(), "$HOME/.config/weir/ca-bundle.pem"),
    ] {
        let state = |runs| {
            format!(
                "{own}{{\n{}}} > /dev/null; env | sed 's/tmp[.][[:alnum:]]*//'; grep -r '' .config | sort",
                commands.repeat(runs)
            )
        };
        let home = Home::new();
        assert_eq!(home.run(&state(1)), home.run(&state(2)), "{commands}");
        let trusted = home.run(&format!("{own}{{\n{commands}}} > /dev/null; cat \"{cas}\""));
        assert_eq!(trusted, "own CA\nweir's CA\n", "{commands}");
    }
}

#[test]
fn yocto_replaces_only_its_own_entry_of_the_netrc() {
    let home = Home::new();
    let set_up = yocto_set_up();
    let netrc_after = |before: &str| {
        home.run(&format!(
            "{before}\n{{\n{set_up}}} > /dev/null; cat own-netrc"
        ))
    };
    // Appending left several entries, and the file is often a link into a repository of dotfiles.
    home.write(
        "own-netrc",
        &(netrc_with("a") + "machine cache.example login weir password b\n"),
    );
    symlink("own-netrc", home.0.path().join(".netrc")).unwrap();
    assert_eq!(netrc_after(""), OWN_NETRC, "there is no token");
    assert_eq!(
        netrc_after("echo saved > .config/weir/token"),
        netrc_with("saved")
    );
    assert_eq!(netrc_after("WEIR_TOKEN=given"), netrc_with("given"));
    assert_eq!(home.run("stat -c %a own-netrc"), "600\n");
}

#[test]
fn nix_keeps_the_users_credentials_and_uploads_with_the_current_token() {
    let home = Home::new();
    let printed = home.run(&format!(
        "export NIX_CONFIG=\"netrc-file = $HOME/own-netrc\"; echo old > .config/weir/token\n{}\
         echo new > .config/weir/token; weir_push result > uploaded-with\n\
         cat uploaded-with .config/weir/netrc own-netrc",
        config("nix")
    ));
    let entry = "machine cache.example login weir password new\n";
    assert_eq!(printed, format!("{entry}{}{OWN_NETRC}", netrc_with("new")));
}

#[test]
fn nix_has_a_directory_for_each_key_and_never_overwrites_one() {
    let home = Home::new();
    let config = config("nix");
    let url = || {
        home.run(&format!(
            "{config}echo \"$NIX_CONFIG\" | grep ^extra-substituters"
        ))
    };
    let first = url();
    assert!(first.ends_with("/kv/nix/abcdefghijklmnop\n"), "{first}");
    home.write(".config/weir/nix.pub", "weir-1:another\n");
    assert!(url().ends_with("/kv/nix/another\n"));

    home.write("bin/nix-store", "#!/bin/sh\necho key >> \"$3\"");
    let create = config
        .lines()
        .find_map(|line| line.strip_prefix("# Create the keys once: "));
    let twice = format!("{}\n", create.unwrap()).repeat(2);
    assert_eq!(home.run(&(twice + "cat .config/weir/nix.key")), "key\n");
}

#[test]
fn each_job_has_its_own_sccache_server_and_replaces_only_that_one() {
    let home = Home::new();
    let job = format!("WEIR_TOKEN=own\n{}", config("sccache"));
    home.run(&job);
    let log = home.run(&format!("{job}{job}cat sccache.log"));
    let calls = Vec::from_iter(log.lines().filter_map(|line| line.split_once(' ')));
    let [(_, other), (_, first), stop, (_, second)] = calls[..] else {
        panic!("{log}");
    };
    assert_eq!(stop, ("--stop-server", first));
    assert!(other != first && first != second, "{log}");
}

#[test]
fn a_jobs_own_token_for_nix_is_in_no_shared_file() {
    let script = format!(
        "WEIR_TOKEN=own\n{}cat \"$(nix show-config | grep ^netrc | cut -d ' ' -f 3-)\"; ls .config/weir",
        config("nix")
    );
    let printed = Home::new().run(&script);
    assert!(
        printed.contains("password own") && !printed.contains("netrc"),
        "{printed}"
    );
}

#[test]
fn the_key_of_recc_has_the_compiler_that_it_invokes() {
    let home = Home::new();
    let gcc = "#!/bin/sh\ncase $1 in -v) echo gcc version 1 >&2 ;; *=cc1) echo ~/cc1 ;; esac";
    for name in ["gcc", "cc", "g++", "c++"] {
        home.write(&format!("bin/{name}"), gcc);
    }
    home.write("cc1", "original");
    home.write("bin/clang", "#!/bin/sh\necho clang version 2 >&2");
    home.write(
        "bin/recc",
        "#!/bin/sh\necho $RECC_REMOTE_PLATFORM_compiler $RECC_SKIP_CACHE",
    );
    let key = |command: &str| home.run(&format!("{}\n{command} -c a.c", config("recc")));
    let original = key("recc gcc");
    assert_eq!(original.trim().len(), 64, "{original}");
    for same in [
        "recc cc",
        "CC=clang recc gcc",
        "cp -r bin copy; recc copy/gcc",
    ] {
        assert_eq!(key(same), original, "{same}");
    }
    assert_eq!(
        key("bin/recc gcc").trim(),
        "1",
        "the cache is skipped without the wrapper"
    );
    for other in ["recc clang", "echo patched! > cc1; recc gcc"] {
        assert_ne!(key(other), original, "{other}");
    }
}
