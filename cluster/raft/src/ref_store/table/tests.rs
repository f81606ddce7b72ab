//! Tests that sorted tables behave like a `BTreeMap`, and that they detect damage.

use std::{collections::BTreeMap, path::Path};

use proptest::{collection, prelude::*};
use weir_core::{disk::Disk, testing::SimDisk};

use super::*;

type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

fn write(entries: &Entries) -> Arc<dyn DiskFile> {
    let file = SimDisk::new().create(Path::new("table")).unwrap();
    let mut writer = TableWriter::new(Arc::clone(&file));
    for (key, value) in entries {
        writer.push(key, value).unwrap();
    }
    writer.finish(b"head").unwrap();
    file
}

fn read(file: &Arc<dyn DiskFile>, start_key: &[u8]) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let table = Table::open(Arc::clone(file))?;
    assert_eq!(table.head()?, b"head");
    let mut cursor = table.seek(start_key)?;
    let mut entries = Vec::new();
    while let Some((key, value)) = cursor.next()? {
        entries.push((key.to_vec(), value.to_vec()));
    }
    Ok(entries)
}

/// Generates keys with common prefixes. Some are longer than a block, which makes the tree deep.
fn keys() -> impl Strategy<Value = Vec<u8>> {
    let tail = prop_oneof![Just(0), Just(5_000)];
    (collection::vec(0..3u8, 1..6), tail).prop_map(|(key, tail)| [key, vec![9; tail]].concat())
}

#[test]
fn every_changed_byte_and_every_cut_is_an_error() {
    let file = write(&(1..=50).map(|key| (vec![key], vec![key; 90])).collect());
    assert_eq!(Table::open(Arc::clone(&file)).unwrap().levels, 2);
    let whole = read_exact_at(&*file, file.len().unwrap() as usize, 0).unwrap();
    for (at, byte) in (0..).zip(&whole) {
        file.write_at(&[byte ^ 1], at).unwrap();
        assert!(read(&file, &[]).is_err(), "changed at {at}");
        file.write_at(&[*byte], at).unwrap();
    }
    for len in (0..whole.len() as u64).rev() {
        file.set_len(len).unwrap();
        assert!(read(&file, &[]).is_err(), "cut at {len}");
    }
}

#[test]
fn keys_out_of_order_are_refused() {
    let mut writer = TableWriter::new(SimDisk::new().create(Path::new("table")).unwrap());
    writer.push(b"b", b"").unwrap();
    assert!(writer.push(b"b", b"").is_err() && writer.push(b"a", b"").is_err());
}

mod slow {
    use super::*;

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn a_table_reads_like_the_map_that_it_was_written_from(
            entries in collection::btree_map(keys(), collection::vec(any::<u8>(), 0..9), 0..120),
            start_key in keys(),
        ) {
            let file = write(&entries);
            for start_key in [Vec::new(), start_key] {
                let expected = Vec::from_iter(entries.clone().split_off(&start_key));
                prop_assert_eq!(read(&file, &start_key).unwrap(), expected);
            }
        }
    }
}
