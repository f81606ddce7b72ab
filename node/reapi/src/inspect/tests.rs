//! Tests that listings and downloads match what clients pushed, and that no tree, log or metadata
//! can escape a directory, control a terminal or exhaust a node.

use std::{io::Read, sync::Arc};

use futures::TryStreamExt;
use prost::Message;
use weir_core::Keyspace;
use weir_proto::reapi::{
    ActionResult, Directory, DirectoryNode, FileNode, OutputDirectory, OutputFile, OutputSymlink,
    Tree,
};

use super::{comparison::Comparison, file_changes::FileChanges, log::Excerpt, testing::Memory, *};
use crate::digest::to_wire;

/// Returns the files and symlinks in the tar archive of `root`, in the notation of
/// [`Memory::tree`].
async fn unpacked(source: Arc<dyn Source>, root: Digest) -> Result<Vec<(String, String)>, Error> {
    let pieces: Vec<_> = tar::stream(source, root).try_collect().await?;
    let bytes = pieces.concat();
    let mut files = Vec::new();
    for entry in ::tar::Archive::new(&bytes[..]).entries().unwrap() {
        let mut entry = entry.unwrap();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let link = entry.link_name_bytes().map(|to| format!("->{}", text(&to)));
        let mut content = link.unwrap_or_default();
        entry.read_to_string(&mut content).unwrap();
        if entry.header().entry_type().is_file() {
            let is_executable = entry.header().mode().unwrap() == 0o755;
            assert_eq!(is_executable, content.starts_with("#!"));
        }
        if !entry.header().entry_type().is_dir() {
            files.push((text(&entry.path_bytes()), content));
        }
    }
    Ok(files)
}

fn owned(files: &[(&str, &str)]) -> Vec<(String, String)> {
    let files = files
        .iter()
        .map(|file| (file.0.to_owned(), file.1.to_owned()));
    files.collect()
}

#[tokio::test]
async fn a_tar_has_every_file_and_link_as_it_was_pushed() {
    let large = "x".repeat(700_001);
    let long = format!("{}/é", "d".repeat(200));
    let far = format!("->{}", "../".repeat(60));
    let medium = "m".repeat(200_000);
    let many: Vec<_> = (0..1_100)
        .map(|number| format!("many/{number:04}"))
        .collect();
    let mut files = vec![
        ("bin/<b>\n", "#!/bin/sh"),
        ("bin/large", &*large),
        ("bin/link", "->/usr/./lib/"),
        (&*long, &*far),
        ("empty", ""),
    ];
    let content = |number| if number < 20 { &*medium } else { "small" };
    files.extend(
        many.iter()
            .enumerate()
            .map(|pair| (&**pair.1, content(pair.0))),
    );
    let mut memory = Memory::default();
    let root = memory.tree(&files);
    let totals = totals::count(&memory, &[root]).await.unwrap()[&root];
    assert_eq!((totals.files, totals.entries), (1_103, 1_108));
    assert_eq!(totals.bytes, 9 + 700_001 + 20 * 200_000 + 1_080 * 5);
    assert!(unpacked(Arc::new(memory), root).await.unwrap() == owned(&files));
}

#[tokio::test]
async fn names_that_could_leave_the_root_are_rejected() {
    let mut memory = Memory::default();
    let file = |name: &str| FileNode {
        name: name.into(),
        digest: Some(to_wire(Digest::EMPTY)),
        ..FileNode::default()
    };
    let mut roots = Vec::new();
    for name in ["..", ".", "", "../x", "/etc/passwd", "a\0b"] {
        let directory = Directory {
            files: vec![file(name)],
            ..Directory::default()
        };
        roots.push((memory.put(directory.encode_to_vec()), "invalid name"));
    }
    roots.push((memory.tree(&[("a", "->/etc"), ("a/passwd", "x")]), "twice"));
    let deep = vec!["d".repeat(255); 17].join("/");
    roots.push((memory.tree(&[(&deep, "x")]), "over the limit"));
    let memory = Arc::new(memory);
    for (root, expected) in roots {
        let error = unpacked(memory.clone(), root).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_tree_that_repeats_itself_is_counted_but_not_archived() {
    let mut memory = Memory::default();
    let mut root = memory.tree(&[("file", "x")]);
    for _ in 0..3_000 {
        let child = |name: &str| DirectoryNode {
            name: name.into(),
            digest: Some(to_wire(root)),
        };
        let directory = Directory {
            directories: vec![child("a"), child("b")],
            ..Directory::default()
        };
        root = memory.put(directory.encode_to_vec());
    }
    let totals = totals::count(&memory, &[root]).await.unwrap()[&root];
    assert_eq!(totals.files, u64::MAX);
    assert!(tar::check(totals).is_err());
}

#[tokio::test]
async fn file_changes_come_in_order_and_can_be_resumed_anywhere() {
    let mut memory = Memory::default();
    let old = [
        ("a/x", "1"),
        ("a/y", "1"),
        ("a-b", "1"),
        ("c/d", "1"),
        ("same/e", "1"),
    ];
    let new = [
        ("a/x", "22"),
        ("a/z", "->x"),
        ("a-b", "2"),
        ("c", "#!"),
        ("same/e", "1"),
    ];
    let [old, new] = [old, new].map(|files| Some(memory.tree(&files)));
    let same = memory.tree(&[("e", "1")]);
    memory.blobs.remove(&same);
    let expected = [
        "changed a/x 1 B → 2 B",
        "removed a/y 1 B",
        "added a/z link to x",
        "changed a-b 1 B",
        "changed c directory → 2 B, executable",
    ];
    for (skipped, after) in ["", "a/x", "a/y", "a/z", "a-b", "c"]
        .into_iter()
        .enumerate()
    {
        let changes = FileChanges::new(old, new, after).take(&memory, 10).await;
        let lines = changes.unwrap().into_iter();
        let lines =
            lines.map(|change| format!("{} {} {}", change.kind(), change.path, change.summary()));
        assert_eq!(Vec::from_iter(lines), expected[skipped..], "after {after}");
    }
}

#[tokio::test]
async fn trees_that_repeat_themselves_and_differ_in_no_file_are_compared_at_once() {
    let mut memory = Memory::default();
    let with_properties = Directory {
        node_properties: Some(Default::default()),
        ..Directory::default()
    };
    let [old, new] = [Directory::default(), with_properties].map(|mut directory| {
        for _ in 0..60 {
            let digest = Some(to_wire(memory.put(directory.encode_to_vec())));
            let child = |name: &str| DirectoryNode {
                name: name.into(),
                digest: digest.clone(),
            };
            directory.directories = vec![child("a"), child("b")];
        }
        Some(memory.put(directory.encode_to_vec()))
    });
    let changes = FileChanges::new(old, new, "").take(&memory, 10).await;
    assert_eq!(changes.unwrap(), []);
}

#[tokio::test]
async fn a_rebuild_is_traced_to_the_dependency_where_it_began() {
    let mut memory = Memory::default();
    for (key, flags) in [("1", "-O2"), ("2", "-O3")] {
        memory.artifact(
            ("gcc", key),
            &[("base", "0")],
            &format!("flags: {flags}"),
            &[],
        );
        memory.artifact(("lib", key), &[("gcc", key)], "", &[]);
        memory.artifact(("data", key), &[], "", &[("file", key)]);
        let dependencies = [("lib", key), ("data", key), ("gone", key), (key, "9")];
        memory.artifact(("app", key), &dependencies, "", &[]);
    }
    let old = "os/app/1";
    let new = "os/app/2";
    let first = Artifact::find(&memory, old).await.unwrap();
    let second = Artifact::find(&memory, new).await.unwrap();
    let comparison = Comparison::of(&memory, (old, &first), (new, &second));
    let comparison = comparison.await.unwrap();
    let causes: Vec<_> = comparison.first_causes().collect();
    let paths: Vec<_> = causes
        .iter()
        .map(|changed| changed.path.join(" "))
        .collect();
    assert_eq!(paths, ["data.bst", "gone.bst", "lib.bst gcc.bst"]);
    assert!(causes[0].files_differ && causes[0].is_unexplained());
    assert!(causes[1].verdict().unwrap().contains("os/gone/1 is not in"));
    let flags = &causes[2].differences[0];
    assert_eq!((flags.kind, &*flags.name), ("variable", "flags"));
    assert_eq!(
        [&flags.old, &flags.new].map(|text| text.as_deref()),
        [Some("-O2"), Some("-O3")]
    );
    let ranked = comparison
        .causes()
        .map(|cause| (cause.changed.element(), cause.rebuilds));
    let expected = [("gcc.bst", 3), ("data.bst", 2), ("app", 1), ("gone.bst", 2)];
    assert_eq!(Vec::from_iter(ranked), expected);
    assert_eq!(comparison.elements[0].differences.len(), 2);

    // The two keys of one artifact are no change.
    let weak = format!("{}/{}", old.rsplit_once('/').unwrap().0, first.weak_key);
    let same = Comparison::of(&memory, (&weak, &first), (old, &first)).await;
    let verdict = same.unwrap().elements[0].verdict().unwrap();
    assert!(weak != old && verdict.contains("same key"), "{verdict}");
}

#[tokio::test]
async fn an_artifact_of_buildstream_1_is_read_from_its_directory() {
    let mut memory = Memory::default();
    let root = memory.tree(&[
        ("files/bin/app", "#!"),
        ("logs/build.log", "failed"),
        ("meta/keys.yaml", "strong: aa\nweak: bb\n"),
        (
            "meta/build-result.yaml",
            "success: false\ndescription: Command failed\n",
        ),
        ("meta/dependencies.yaml", "base/gcc.bst: cc\n"),
        ("meta/workspaced.yaml", "workspaced: true\n"),
    ]);
    let artifact = Artifact::read(&memory, "os/app/aa", Target::Directory(root));
    let artifact = artifact.await.unwrap();
    assert!(!artifact.succeeded && artifact.error.0 == "Command failed");
    assert!(artifact.is_workspaced);
    assert_eq!(artifact.dependencies[0].artifact_name(), "os/base-gcc/cc");
    assert_eq!(artifact.log, Some(Digest::of(b"failed")));
    assert_eq!(artifact.files, Some(memory.tree(&[("bin/app", "#!")])));
    assert!(artifact.tree(Part::Buildtree).is_err());
}

#[tokio::test]
async fn the_outputs_of_an_action_form_one_tree() {
    let mut memory = Memory::default();
    let file = Some(to_wire(memory.put("content")));
    let mut inner = Memory::default();
    let root = inner.tree(&[("sub/file", "content")]);
    let directory = |blob| Directory::decode(inner.blobs[&blob].clone()).unwrap();
    let child = Memory::default().tree(&[("file", "content")]);
    let tree = Tree {
        root: Some(directory(root)),
        children: vec![directory(child)],
    };
    let tree_digest = Some(to_wire(memory.put(tree.encode_to_vec())));
    let memory = Arc::new(memory);
    let result = |path: &str| ActionResult {
        output_files: vec![OutputFile {
            path: path.into(),
            digest: file.clone(),
            ..OutputFile::default()
        }],
        output_directories: vec![OutputDirectory {
            path: "out/docs".into(),
            tree_digest: tree_digest.clone(),
            ..OutputDirectory::default()
        }],
        output_symlinks: vec![OutputSymlink {
            path: "link".into(),
            target: "/etc".into(),
            ..OutputSymlink::default()
        }],
        stderr_raw: "warning".into(),
        ..ActionResult::default()
    };
    let archive = async |path| {
        let mut outputs = Outputs::read(memory.clone(), Keyspace::SHARED, result(path)).await?;
        assert_eq!(outputs.streams, [None, Some(Digest::of(b"warning"))]);
        let root = outputs.root()?;
        unpacked(Arc::new(outputs), root).await
    };
    let expected = [
        ("link", "->/etc"),
        ("out/bin/app", "content"),
        ("out/docs/sub/file", "content"),
    ];
    assert_eq!(archive("out/bin/app").await.unwrap(), owned(&expected));
    for hostile in ["../up", "/root", "link/passwd", "out//x", "out/docs/x", ""] {
        assert!(archive(hostile).await.is_err(), "{hostile}");
    }
}

#[tokio::test]
async fn logs_lose_their_terminal_sequences_and_long_ones_their_start() {
    let log = b"\x1b[31mred\x1b[0m\r\n10%\r100%\n\x1b]0;open title\n\xff\xe2\x80\xaeend";
    assert_eq!(log::plain_text(log), "red\n100%\n\n\u{fffd}\\u202eend");
    let mut memory = Memory::default();
    let long = memory.put("a line\n".repeat(50_000) + "error");
    let Ok(Excerpt::End(end)) = log::excerpt(&memory, long).await else {
        panic!("expected the end");
    };
    assert!(end.starts_with("a line\n") && end.ends_with("\nerror") && end.len() <= 128 << 10);
}

#[test]
fn metadata_is_flattened_within_limits() {
    let values = yaml::flatten("a: {b: [x, {c: 'y'}], d: &n z}\ne: *n\nf: |\n  two\n  lines\n");
    let expected = [
        ("a.b.0", "x"),
        ("a.b.1.c", "y"),
        ("a.d", "z"),
        ("e", "(an alias)"),
        ("f", "two\nlines\n"),
    ];
    assert_eq!(Vec::from_iter(values.unwrap()), owned(&expected));
    let wide = format!("? {}\n: [{}]", "k".repeat(100_000), "x,".repeat(1_000));
    for hostile in ["[".repeat(100), wide, "a: [".into()] {
        assert!(yaml::flatten(&hostile).is_err());
    }
}
