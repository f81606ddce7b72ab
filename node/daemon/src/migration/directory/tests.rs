//! Migrations of a directory that 7b22a1f wrote. `clusters::formats` serves the results.

use std::{collections::BTreeMap, path::PathBuf};

use tempfile::TempDir;
use weir_core::{Slot, blob::Inventory};
use weir_store::LocalStore;

use super::*;
use crate::data_dir::DataDir;

const ARCHIVE: &str = "../../chaos-tests/data-directories/format-1/7b22a1f-single.tar.gz";

type Files = BTreeMap<PathBuf, Option<Vec<u8>>>;

fn config(dir: &TempDir) -> Config {
    let mut config = Config::default();
    config.node.data = dir.path().to_owned();
    config.store.segment_bytes = 1 << 20;
    config
}

fn old_directory() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let file = fs::File::open(Path::new(env!("CARGO_MANIFEST_DIR")).join(ARCHIVE)).unwrap();
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(file));
    archive.unpack(dir.path()).unwrap();
    // The reserve is megabytes of zeros, which these tests do not need.
    fs::remove_file(dir.path().join("raft/reserve")).unwrap();
    dir
}

/// Returns all directories below `root`, and all files with their contents.
fn files(root: &Path) -> Files {
    let mut files = Files::new();
    let mut left = vec![root.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(root).unwrap().to_owned();
            files.insert(name, fs::read(&path).ok());
            left.extend(path.is_dir().then_some(path));
        }
    }
    files
}

fn directory_of(files: &Files) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, content) in files {
        match content {
            Some(bytes) => fs::write(dir.path().join(name), bytes).unwrap(),
            None => fs::create_dir(dir.path().join(name)).unwrap(),
        }
    }
    dir
}

fn assert_preserved(before: &Files, now: &Files) {
    for (name, content) in before {
        assert!(now.get(name) == Some(content), "{} changed", name.display());
    }
}

/// Changes the first file below a directory.
fn damage(dir: &Path, change: impl Fn(&mut Vec<u8>)) {
    let mut files = files(dir).into_iter();
    let (name, mut bytes) = files
        .find_map(|(name, bytes)| Some((name, bytes?)))
        .unwrap();
    change(&mut bytes);
    fs::write(dir.join(name), bytes).unwrap();
}

async fn migrated_blobs(dir: &TempDir) -> Vec<weir_core::blob::Held> {
    let config = config(dir);
    migrate(&config).await.unwrap();
    let disk = Arc::new(RealDisk::new(dir.path().join(BLOBS)));
    let store = LocalStore::open(config.store, disk).unwrap();
    store.list(&Slot::all().collect::<Vec<_>>()).await.unwrap()
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn staging_changes_no_old_file_and_the_switch_resumes_after_each_step() {
        let dir = old_directory();
        let old = files(dir.path());
        stage(&config(&dir)).await.unwrap();
        let staged = files(dir.path());
        assert_preserved(&old, &staged);

        let steps = switch::steps();
        steps.iter().for_each(|step| step.run(dir.path()).unwrap());
        let expected = files(dir.path());
        for done in 1..steps.len() {
            let dir = directory_of(&staged);
            steps[..done]
                .iter()
                .for_each(|step| step.run(dir.path()).unwrap());
            let is_whole = done == steps.len() - 1;
            assert_eq!(DataDir::open(dir.path()).is_ok(), is_whole, "{done} steps");
            assert!(DataDir::holds_node(dir.path()).unwrap());
            migrate(&config(&dir)).await.unwrap();
            assert!(files(dir.path()) == expected, "{done} steps");
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn damage_costs_only_the_blobs_that_it_touches() {
        let all = migrated_blobs(&old_directory()).await.len();
        let dir = old_directory();
        // Corrupt the first byte of the first blob, and truncate a large blob.
        damage(&dir.path().join("blobs/segments"), |bytes| {
            bytes[16 + 64] ^= 1
        });
        damage(&dir.path().join("blobs/files"), |bytes| {
            bytes.truncate(1_000)
        });
        fs::write(dir.path().join("blobs/index.checkpoint"), "damaged").unwrap();
        assert_eq!(migrated_blobs(&dir).await.len(), all - 2);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn blobs_keep_their_time_of_last_use() {
        const DAY: u32 = 86_400;
        let dir = old_directory();
        // As if the node had run for another day before it wrote its checkpoint.
        let file = dir.path().join("blobs/index.checkpoint");
        let mut bytes = fs::read(&file).unwrap();
        let time = u32::from_le_bytes(bytes[16..20].try_into().unwrap()) + DAY;
        bytes[16..20].copy_from_slice(&time.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..32]);
        bytes[32..36].copy_from_slice(&crc.to_le_bytes());
        fs::write(file, bytes).unwrap();
        let blobs = migrated_blobs(&dir).await;
        let idle = |name: &str| {
            let content: Vec<u8> = name.bytes().cycle().take(100).collect();
            let digest = weir_core::Digest::of(&content);
            blobs
                .iter()
                .find(|held| held.digest == digest)
                .unwrap()
                .idle_seconds
        };
        assert!(idle("urn:formats:stopped:1") >= DAY);
        assert!(idle("urn:formats:killed:1") < DAY);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_directory_that_cannot_be_migrated_whole_stays_as_it_is() {
        type Prepare = fn(&Path);
        let cases: [(&str, Prepare); 4] = [
            ("checksum of the snapshot", |data| {
                damage(&data.join("raft/snapshots"), |bytes| {
                    let last_ref = bytes.len() - 20;
                    bytes[last_ref] ^= 1;
                });
            }),
            ("journal is missing", |data| {
                fs::remove_dir_all(data.join("raft/log")).unwrap()
            }),
            ("not a CA with its key", |data| {
                fs::write(data.join(CA_FILE), "?").unwrap()
            }),
            ("a link or a mount point", |data| {
                fs::rename(data.join(STATE), data.join("elsewhere")).unwrap();
                std::os::unix::fs::symlink("elsewhere", data.join(STATE)).unwrap();
            }),
        ];
        for (expected_error, prepare) in cases {
            let dir = old_directory();
            prepare(dir.path());
            let before = files(dir.path());
            let error = format!("{:#}", migrate(&config(&dir)).await.unwrap_err());
            assert!(error.contains(expected_error), "{error}");
            assert_preserved(&before, &files(dir.path()));
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_host_label_that_served_as_an_address_has_to_be_advertised() {
        let mut config = Config::default();
        check_peer_address(&config).unwrap();
        config.node.host = "10.0.0.7".into();
        let error = check_peer_address(&config).unwrap_err().to_string();
        assert!(
            error.contains("advertise.peer = \"10.0.0.7:8981\""),
            "{error}"
        );
        config.advertise.peer = Some("10.0.0.7:8981".into());
        check_peer_address(&config).unwrap();
    }
}
