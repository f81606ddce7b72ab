//! Protects: only blob and ref files are imported, and each is recognized in its format.

use super::*;

#[test]
fn files_of_each_server_are_known_by_their_paths() {
    let dir = tempfile::tempdir().unwrap();
    let digest = Digest::of(b"a blob");
    let hash = digest.hash_hex();
    let (two, rest) = hash.split_at(2);
    let blobs = [
        (format!("casd/cas/objects/{two}/{rest}"), false),
        (format!("bazel/cas.v2/{two}/{hash}-6-x7Y"), true),
        (format!("bazel/cas.v2/{two}/{hash}-6-x7Y.v1"), false),
        (format!("bazel/cas.v2/{two}/{hash}-556677.v1"), false),
        (format!("old/cas/{two}/{hash}"), false),
    ];
    for directory in ["cas/objects/ac", "cas.v2/ac", "ac/ac"] {
        assert_eq!(
            is_skipped(Path::new(directory)),
            directory == "ac/ac",
            "{directory}"
        );
    }
    let others = [
        format!("bazel/ac.v2/{two}/{hash}-x7Y"),
        format!("casd/cas/tmp/{hash}"),
        format!("casd/actioncache/objects/{two}/{rest}"),
        format!("casd/sources/tar/{hash}"),
        "casd/artifacts/refs/project/app/tmpq3x".into(),
        "bst/sources/git/repo/HEAD".into(),
        "bst/sources/git/repo/refs/heads/main".into(),
        "casd/cas/objects/README".into(),
        format!("casd/cas/objects/{two}/{rest}.part"),
    ];
    let heads = "bst/cas/refs/heads/project/app/0a1b";
    let files = blobs.iter().map(|(path, _)| &**path);
    let files = files
        .chain(others.iter().map(|path| &**path))
        .chain([heads]);
    for path in files {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, b"a blob").unwrap();
    }
    let mut found: Vec<_> = Walk::below(dir.path()).map(Result::unwrap).collect();
    for (path, is_compressed) in blobs {
        let expected = ImportItem::Blob(BlobFile {
            path: dir.path().join(path),
            digest,
            is_compressed,
        });
        let at = found.iter().position(|found| *found == expected);
        found.swap_remove(at.unwrap_or_else(|| panic!("{expected:?} is not in {found:?}")));
    }
    let expected = ImportItem::Ref(RefFile {
        path: dir.path().join(heads),
        name: "project/app/0a1b".into(),
        format: RefFormat::BuildStream1,
        objects: BlobDirectory::of_cache(&dir.path().join("bst")),
    });
    assert_eq!(found, [expected]);
}

#[test]
fn projects_and_elements_may_have_any_name() {
    let dir = tempfile::tempdir().unwrap();
    for name in SKIPPED_DIRECTORIES {
        let element = dir.path().join("cas/refs/heads").join(name).join(name);
        fs::create_dir_all(&element).unwrap();
        fs::write(element.join("0a1b"), b"a digest").unwrap();
    }
    assert_eq!(Walk::below(dir.path()).count(), SKIPPED_DIRECTORIES.len());
}
