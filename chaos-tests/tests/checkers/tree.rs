//! Protects: the comparison of two directory trees finds every difference.

use std::{fs, os::unix::fs::PermissionsExt, os::unix::fs::symlink, path::Path};

use weir_chaos_tests::checkers::tree::{Tree, read, same};

fn sample() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("a/b")).unwrap();
    fs::write(dir.path().join("a/b/file"), "text").unwrap();
    symlink("file", dir.path().join("a/b/link")).unwrap();
    dir
}

fn check(change: impl Fn(&Path), differs: bool) {
    let one = sample();
    let two = sample();
    change(two.path());
    let got = same(&read(one.path()).unwrap(), &read(two.path()).unwrap());
    assert_eq!(got.is_err(), differs);
}

#[test]
fn differences_are_found() {
    check(|_| (), false);
    check(|dir| fs::write(dir.join("a/b/file"), "tex7").unwrap(), true);
    check(|dir| fs::write(dir.join("more"), "").unwrap(), true);
    check(|dir| fs::create_dir(dir.join("more")).unwrap(), true);
    check(|dir| fs::remove_file(dir.join("a/b/link")).unwrap(), true);
    check(
        |dir| {
            let mode = fs::Permissions::from_mode(0o755);
            fs::set_permissions(dir.join("a/b/file"), mode).unwrap();
        },
        true,
    );
}

#[test]
fn comparing_two_empty_trees_fails() {
    assert!(same(&Tree::new(), &Tree::new()).is_err());
}
