//! Layering rules, checked by reading the sources: the order in which crates and
//! the folders of `cluster/src` build on each other, and the names that only some
//! files may use. The documents have to name the same folders, and files that exist.
//!
//! A text scan and no compiler: it can be fooled by whoever wants to; it is for
//! whoever forgot. `disallowed-methods` in a `clippy.toml` cannot replace it: those
//! lists hold for a whole crate, these rules for single files and folders.

use std::{fs, path::Path};

/// Crates from the bottom up. Each may depend only on those above it in this list.
const CRATES: &[&str] = &["proto", "cluster", "node/store", "node", "chaos-tests"];

/// Folders and files of `cluster/src` from the bottom up, in the same way.
const FOLDERS: &[&str] = &[
    "types",
    "entropy",
    "task",
    "blocking",
    "dial",
    "http2",
    "disk",
    "journal",
    "blob",
    "ring",
    "state",
    "action_records",
    "placement",
    "membership",
    "peer",
    "replication",
    "chunking",
    "action_cache",
    "raft",
    "repair",
    "retention",
    "testing",
    "fuzzing",
    "simulation",
    "lib",
];

/// The page that lists the folders and the decisions.
const ARCHITECTURE: &str = "docs/architecture.md";

/// Code that decides: synchronous and pure.
const POLICY: &[&str] = &[
    "cluster/src/types/",
    "cluster/src/state/",
    "cluster/src/membership/",
    "cluster/src/ring.rs",
    "cluster/src/action_cache/quorum.rs",
    "cluster/src/placement/degraded.rs",
    "cluster/src/placement/failure_impact.rs",
    "cluster/src/placement/mod.rs",
    "cluster/src/placement/preview.rs",
    "cluster/src/placement/quorum_size.rs",
    "cluster/src/placement/shares.rs",
    "cluster/src/placement/view.rs",
    "cluster/src/replication/candidates.rs",
    "cluster/src/replication/fan_out.rs",
    "cluster/src/replication/quorum.rs",
    "cluster/src/replication/read_order.rs",
    "cluster/src/replication/quorum_error.rs",
    "cluster/src/repair/plan.rs",
    "cluster/src/repair/budget.rs",
    "cluster/src/repair/peer_summaries.rs",
    "cluster/src/repair/surplus.rs",
    "cluster/src/retention/document.rs",
    "cluster/src/retention/rules.rs",
    "cluster/src/retention/survey.rs",
];

const EVERYWHERE: &[&str] = &[
    "proto/src/",
    "cluster/src/",
    "node/src/",
    "node/store/src/",
    "chaos-tests/src/",
];

/// Names that some files may not use.
struct Rule {
    why: &'static str,
    /// Beginnings of the paths it is for, and of those it is not for.
    files: &'static [&'static str],
    except: &'static [&'static str],
    /// Words or paths (`std::fs`). A path is also found where `use` groups it.
    names: &'static [&'static str],
    /// `true` if tests are bound by it too.
    tests_too: bool,
}

const RULES: &[Rule] = &[
    Rule {
        why: "policy neither waits nor does I/O, and takes time and randomness as parameters",
        files: POLICY,
        except: &[],
        names: &[
            // Waiting.
            "tokio",
            "async",
            "await",
            "async_trait",
            "futures",
            // Time and threads.
            "Instant",
            "SystemTime",
            "std::thread",
            // Randomness without a seed.
            "rand::rng",
            "rand::random",
            "thread_rng",
            "ThreadRng",
            "OsRng",
            "from_os_rng",
            // I/O.
            "std::fs",
            "std::net",
            "std::process",
            "std::env",
            "rustix",
        ],
        tests_too: false,
    },
    Rule {
        why: "random numbers come from entropy.rs and threads from blocking.rs, or a \
              simulation's seed decides nothing",
        files: &["cluster/src/"],
        except: &[
            "cluster/src/entropy.rs",
            "cluster/src/blocking.rs",
            "cluster/src/task.rs",
        ],
        names: &[
            "rand::rng",
            "rand::random",
            "spawn_blocking",
            "std::time::Instant",
            "SystemTime",
        ],
        tests_too: false,
    },
    Rule {
        why: "openraft is pinned to an alpha, and sled holds only what can be rebuilt: \
              a bump of either may change one folder only",
        files: EVERYWHERE,
        except: &["cluster/src/raft/"],
        names: &["openraft", "sled"],
        tests_too: true,
    },
    Rule {
        why: "every call tries all addresses of a name, through dial.rs",
        files: &["cluster/src/", "node/src/"],
        except: &["cluster/src/dial.rs"],
        names: &["lookup_host", "TcpStream::connect"],
        tests_too: false,
    },
    Rule {
        why: "the ring's points are pinned in one place",
        files: EVERYWHERE,
        except: &["cluster/src/ring.rs"],
        names: &["hashring", "HashRing", "get_with_replicas"],
        tests_too: true,
    },
    Rule {
        why: "gRPC is spoken at the edges: peers, Raft's network, services, commands",
        files: &["cluster/src/", "node/src/", "node/store/src/"],
        except: &[
            "cluster/src/http2/",
            "cluster/src/peer/",
            "cluster/src/raft/transport/",
            // Stand in for the wire, in tests alone.
            "cluster/src/simulation/",
            "cluster/src/fuzzing.rs",
            "node/src/fuzzing.rs",
            "node/src/cli/",
            "node/src/grpc/",
            "node/src/listen/",
            "node/src/admin",
            "node/src/joining/",
            "node/src/upstream/",
            // Writes the whole stack out, routes included.
            "node/src/assemble",
        ],
        names: &["tonic"],
        tests_too: false,
    },
    Rule {
        why: "no blob byte goes through Raft",
        files: &["cluster/src/raft/", "cluster/src/state/"],
        except: &[],
        names: &["BlobStore", "BlobStream", "Verified", "Upload", "put_bytes"],
        tests_too: true,
    },
    Rule {
        why: "components import their configuration, so config imports none of them",
        files: &["node/src/config/"],
        except: &[],
        names: &[
            "crate::access",
            "crate::admin",
            "crate::assemble",
            "crate::background",
            "crate::cli",
            "crate::data_dir",
            "crate::grpc",
            "crate::http",
            "crate::joining",
            "crate::listen",
            "crate::readiness",
            "crate::removals",
            "crate::serve",
            "crate::service",
            "crate::status",
            "crate::telemetry",
            "crate::tls",
        ],
        tests_too: true,
    },
    Rule {
        why: "listen stands below service: who calls is known before what is done",
        files: &["node/src/listen/"],
        except: &[],
        names: &[
            "crate::service",
            "crate::grpc",
            "crate::http",
            "crate::admin",
        ],
        tests_too: true,
    },
    Rule {
        why: "service stands below the protocols: each of them asks for the same, and has \
              its own codes for errors",
        files: &["node/src/service/"],
        except: &[],
        names: &["crate::grpc", "crate::admin", "tonic", "http", "axum"],
        tests_too: true,
    },
    Rule {
        why: "gRPC and HTTP stand side by side: what both need belongs into service or listen",
        files: &["node/src/http/"],
        except: &[],
        names: &["crate::grpc", "crate::admin"],
        tests_too: true,
    },
    Rule {
        why: "HTTP and gRPC stand side by side: what both need belongs into service or listen",
        files: &["node/src/grpc/"],
        except: &[],
        names: &["crate::http"],
        tests_too: true,
    },
    Rule {
        why: "what a client names never becomes a path: only the store opens files, and it \
              names them by their hash",
        files: &[
            "node/src/grpc/",
            "node/src/http/",
            "node/src/listen/",
            "node/src/service/",
        ],
        except: &[],
        names: &["std::fs", "std::path", "tokio::fs", "Disk"],
        tests_too: false,
    },
    Rule {
        why: "a service never chooses a node",
        files: &["node/src/grpc/", "node/src/http/", "node/src/service/"],
        except: &[],
        names: &[
            "weir_cluster::placement",
            "weir_cluster::ring",
            "weir_cluster::peer",
            "weir_cluster::replication",
            "Placement",
        ],
        tests_too: false,
    },
    Rule {
        why: "retention reaches blobs only through ClusterBlobs, or it would bypass the layers \
              above Replicated",
        files: &["cluster/src/retention/"],
        except: &[],
        names: &["crate::placement", "crate::replication", "Inventory"],
        tests_too: false,
    },
    Rule {
        why: "retention contacts peers only for their clocks",
        files: &["cluster/src/retention/"],
        except: &[
            "cluster/src/retention/majority_clock.rs",
            "cluster/src/retention/mod.rs",
        ],
        names: &["crate::peer"],
        tests_too: false,
    },
    Rule {
        why: "admin commands reach blobs through the node's one ClusterBlobs",
        files: &["node/src/admin/"],
        except: &[],
        names: &["Replicated", "Inventory"],
        tests_too: false,
    },
    Rule {
        why: "a peer answers from its own store and never asks a third node",
        files: &["cluster/src/peer/"],
        except: &[],
        names: &["crate::replication", "Replicated"],
        tests_too: false,
    },
    Rule {
        why: "stores do not look at the cluster",
        files: &["node/store/src/"],
        except: &[],
        names: &[
            "weir_cluster::placement",
            "weir_cluster::replication",
            "weir_cluster::raft",
            "weir_cluster::state",
            "Peers",
        ],
        tests_too: false,
    },
];

#[test]
fn sources_keep_to_the_layers() {
    let violations: Vec<_> = sources().iter().flat_map(violations).collect();
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn crates_depend_only_on_those_below() {
    for name in CRATES {
        let manifest = fs::read_to_string(root().join(name).join("Cargo.toml")).unwrap();
        let upward = upward_dependencies(name, &manifest);
        assert!(upward.is_empty(), "{name} may not depend on {upward:?}");
    }
}

#[test]
fn policy_files_are_where_the_rules_look_for_them() {
    let sources = sources();
    let exists = |file: &&&str| sources.iter().any(|source| source.path.starts_with(**file));
    // A rule for a file that moved would check nothing.
    let gone: Vec<_> = POLICY.iter().filter(|file| !exists(file)).collect();
    assert!(gone.is_empty(), "no such files: {gone:?}");
}

#[test]
fn the_architecture_lists_the_folders_in_their_order() {
    let page = read(ARCHITECTURE);
    let (_, list) = page.split_once("from the bottom up:").unwrap();
    let (list, _) = list.split_once('.').unwrap();
    let listed: Vec<_> = list.split('`').skip(1).step_by(2).collect();
    let mut folders = FOLDERS.to_vec();
    folders.retain(|folder| !["testing", "fuzzing", "lib"].contains(folder));
    assert_eq!(listed, folders);
}

#[test]
fn the_architecture_lists_every_decision() {
    let page = read(ARCHITECTURE);
    let (_, list) = page.split_once("## Decisions").unwrap();
    for path in files_in("docs/adr") {
        let (number, _) = path["docs/adr/".len()..].split_once('-').unwrap();
        assert!(has_name(list, number), "{ARCHITECTURE} lacks {path}");
    }
}

#[test]
fn source_files_that_documents_name_exist() {
    let files: Vec<_> = CRATES.iter().copied().flat_map(files_in).collect();
    // A page may leave out the first folders of a path.
    let exists = |name: &str| files.iter().any(|file| Path::new(file).ends_with(name));
    // NAME stands for a file that the reader adds.
    let is_source = |text: &&str| text.ends_with(".rs") && !text.contains("NAME");
    let mut pages = files_in("docs");
    // Decisions are never rewritten.
    pages.retain(|page| page.ends_with(".md") && !page.starts_with("docs/adr/"));
    for page in pages {
        for name in read(&page).split('`').filter(is_source).flat_map(expanded) {
            assert!(exists(&name), "{page} names {name}, which is not there");
        }
    }
}

/// Files and a piece of code that breaks a rule there, one a line.
const PLANTED: &str = r#"
cluster/src/ring.rs use tokio::sync::watch;
cluster/src/ring.rs use std::{\n    collections::BTreeMap,\n    fs::{self, File},\n};
cluster/src/ring.rs pub async fn wait() {}
cluster/src/ring.rs let url = "http://host"; std::fs::read(url)
cluster/src/ring.rs fn now() -> u64 { std::time::Instant::now(); 0 }
cluster/src/ring.rs use std::time::{Duration, Instant};
cluster/src/ring.rs let mut rng = rand::rng();
cluster/src/state/apply.rs use std::time::SystemTime;
cluster/src/replication/put.rs use openraft::Raft;
cluster/src/repair/worker.rs tokio::task::spawn_blocking(move || hash())
cluster/src/raft/membership/reconciler.rs use std::time::{Duration, Instant};
node/store/src/volume.rs let db = sled::open(path)?;
cluster/src/placement/mod.rs use hashring::HashRing;
cluster/src/replication/put.rs Err(tonic::Status::internal(""))
cluster/src/raft/state_machine/mod.rs use crate::{Error, blob::{BlobStore, Put}};
node/src/grpc/cas.rs use weir_cluster::{Digest, placement::view::View};
node/src/service/refs.rs fn find() -> Result<Ref, tonic::Status> {}
node/src/grpc/asset.rs let cached = std::fs::read(uri)?;
node/src/service/refs.rs use crate::{config::ApiConfig, grpc::status::from_error};
node/src/listen/caller.rs use crate::service::refs::RefFinder;
node/src/config/mod.rs use crate::{store::StoreConfig, tls::TlsConfig};
node/src/http/blobs.rs use crate::{grpc::status::from_error, listen::caller::Caller};
node/src/grpc/cas.rs use crate::http::HttpCache;
node/store/src/lib.rs use weir_cluster::state::Settings;
cluster/src/peer/server.rs use crate::replication::Replicated;
cluster/src/placement/view.rs use crate::{Epoch, peer::{Report, Usage}};
cluster/src/membership/mod.rs let link = crate::peer::link::Link::new();
cluster/src/retention/pass.rs use crate::{Error, placement::view::View};
cluster/src/retention/pass.rs use crate::{Error, peer::Peers};
node/src/admin/pins.rs use weir_cluster::replication::Replicated;
cluster/src/a_new_folder/mod.rs fn f() {}
"#;

/// The same, where no rule is broken.
const CLEAN: &str = r#"
cluster/src/ring.rs // tokio would be the tempting choice\nfn f() {}
cluster/src/ring.rs use std::time::Duration;
cluster/src/ring.rs let filter = "tokio=warn \" // async";
cluster/src/ring.rs fn asynchronous() {}\nlet tokio_like = 1;
cluster/src/ring.rs fn f() {}\n#[cfg(test)]\nmod tests {\n    use crate::peer::Report;\n    use tokio::time;\n}
cluster/src/replication/put.rs use tokio::sync::watch;
cluster/src/raft/log/mod.rs use openraft::Raft;
cluster/src/peer/client.rs use tonic::Status;
cluster/src/peer/mod.rs //! See [`crate::repair`].\nuse crate::peer::Report;
cluster/src/repair/mod.rs use crate::{Epoch, peer::{Report, Usage}};
node/src/grpc/cas.rs use weir_cluster::{Digest, blob::{BlobStore, Put}};
node/src/grpc/cas.rs use crate::{listen::caller::Caller, service::blobs::Blobs};
node/src/service/refs.rs use crate::listen::caller::Caller;
"#;

#[test]
fn a_planted_violation_is_caught() {
    for (lines, is_caught) in [(PLANTED, true), (CLEAN, false)] {
        for line in lines.trim().lines() {
            let (path, text) = line.split_once(' ').unwrap();
            let found = violations(&Source::new(path, &text.replace("\\n", "\n")));
            assert_eq!(!found.is_empty(), is_caught, "{line}: {found:?}");
        }
    }
    let manifest = "[dependencies]\nweir-proto.workspace = true\n\n[dev-dependencies]\nweir-node = { path = \"../node\" }\n";
    assert_eq!(upward_dependencies("cluster", manifest), ["weir-node"]);
}

/// A source file: its path from the root of the repository, and its code.
struct Source {
    path: String,
    /// Without comments and quoted text.
    code: String,
}

impl Source {
    fn new(path: &str, text: &str) -> Self {
        let lines: Vec<_> = text.lines().map(code_of_line).collect();
        Self {
            path: path.into(),
            code: lines.join("\n"),
        }
    }

    /// The code, followed by every path that `use` brings in. Nothing of it if the
    /// file holds tests only, and no test module, unless tests are wanted too.
    fn code_and_paths(&self, tests_too: bool) -> String {
        let tests = "#[cfg(test)]\nmod tests {";
        let is_test = self.path.contains("tests/") || self.path.ends_with("tests.rs");
        let code = match self.code.split_once(tests) {
            _ if tests_too => self.code.as_str(),
            _ if is_test => "",
            // They stand last in a file.
            Some((production, _)) => production,
            None => &self.code,
        };
        let uses = code
            .split("use ")
            .skip(1)
            .filter_map(|rest| rest.split_once(';'));
        let paths: String = uses.map(|(tree, _)| paths_of(tree)).collect();
        format!("{code}\n{paths}")
    }
}

/// A line without its comment and what it quotes. Knows no block comments, and no
/// quotes over several lines.
fn code_of_line(line: &str) -> String {
    let line = line.replace(r"\\", "").replace(r#"\""#, "");
    let code: String = line.split('"').step_by(2).collect();
    code.split("//").next().unwrap_or_default().to_owned()
}

/// The paths of a `use` tree, one a line: `a::{b, c::d}` is `a::b` and `a::c::d`.
fn paths_of(tree: &str) -> String {
    let mut paths = String::new();
    let mut path = String::new();
    let mut prefixes = vec![String::new()];
    for character in tree.chars().filter(|character| *character != '\n') {
        match character {
            '{' => prefixes.push(path.clone()),
            ',' | '}' => {
                paths += &format!("{path}\n");
                if character == '}' {
                    prefixes.pop();
                }
                path = prefixes.last().cloned().unwrap_or_default();
            }
            ' ' if path.is_empty() || path.ends_with([':', ' ']) => {}
            _ => path.push(character),
        }
    }
    format!("{paths}{path}\n")
}

fn violations(source: &Source) -> Vec<String> {
    [wrong_names(source), upward_arrows(source)].concat()
}

/// Names that a file uses although a rule forbids it.
fn wrong_names(source: &Source) -> Vec<String> {
    let path = &source.path;
    let is_in = |list: &[&str]| list.iter().any(|beginning| path.starts_with(beginning));
    let mut found = Vec::new();
    for rule in RULES
        .iter()
        .filter(|rule| is_in(rule.files) && !is_in(rule.except))
    {
        let code = source.code_and_paths(rule.tests_too);
        let used = rule.names.iter().filter(|name| has_name(&code, name));
        found.extend(used.map(|name| format!("{path} names {name}: {}", rule.why)));
    }
    found
}

/// `true` if a name stands in a text by itself, not as a part of another word.
fn has_name(text: &str, name: &str) -> bool {
    text.match_indices(name).any(|(start, _)| {
        let before = text[..start].chars().next_back();
        let after = text[start + name.len()..].chars().next();
        !before.is_some_and(is_in_word) && !after.is_some_and(is_in_word)
    })
}

fn is_in_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Folders of `cluster/src` that a file there uses although they stand above its own.
fn upward_arrows(source: &Source) -> Vec<String> {
    let path = &source.path;
    let Some(within) = path.strip_prefix("cluster/src/") else {
        return Vec::new();
    };
    let level = |name: &str| FOLDERS.iter().position(|folder| *folder == name);
    let folder = within.split(['/', '.']).next().unwrap_or_default();
    let Some(own) = level(folder) else {
        return vec![format!("{path}: {folder} has no level in FOLDERS")];
    };
    let code = source.code_and_paths(false);
    let used = code.split("crate::").skip(1);
    let used = used.filter_map(|rest| rest.split(|c: char| !is_in_word(c)).next());
    used.filter(|name| level(name).is_some_and(|theirs| theirs > own))
        .map(|name| format!("{path} uses {name}, which stands above {folder}"))
        .collect()
}

/// Our own crates that a manifest names and that do not stand below it.
fn upward_dependencies(name: &str, manifest: &str) -> Vec<String> {
    let below = CRATES.iter().take_while(|below| **below != name);
    let below: Vec<_> = below
        .map(|below| format!("weir-{}", below.trim_start_matches("node/")))
        .collect();
    let names = manifest
        .lines()
        .filter_map(|line| line.split(['.', ' ', '=']).next());
    let ours = names.filter(|name| name.starts_with("weir-"));
    ours.filter(|name| !below.iter().any(|below| below == name))
        .map(str::to_owned)
        .collect()
}

/// The paths that a text stands for: `a/{b, c}.rs` is `a/b.rs` and `a/c.rs`.
fn expanded(text: &str) -> Vec<String> {
    let Some((before, rest)) = text.split_once('{') else {
        return vec![text.to_owned()];
    };
    let (names, after) = rest.split_once('}').unwrap();
    let paths = names
        .split(',')
        .map(|name| format!("{before}{}{after}", name.trim()));
    paths.collect()
}

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn sources() -> Vec<Source> {
    let sources: Vec<_> = CRATES
        .iter()
        .flat_map(|name| files_in(&format!("{name}/src")))
        .filter(|path| path.ends_with(".rs"))
        .map(|path| Source::new(&path, &read(&path)))
        .collect();
    assert!(sources.len() > 20, "the sources were not found");
    sources
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// Paths of all files below a folder, from the root of the repository. Skips what cargo builds.
fn files_in(folder: &str) -> Vec<String> {
    let mut files = Vec::new();
    for entry in fs::read_dir(root().join(folder)).unwrap() {
        let entry = entry.unwrap();
        let path = format!("{folder}/{}", entry.file_name().to_string_lossy());
        if !entry.file_type().unwrap().is_dir() {
            files.push(path);
        } else if !entry.path().join("CACHEDIR.TAG").exists() {
            files.extend(files_in(&path));
        }
    }
    files
}
