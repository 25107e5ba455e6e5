//! Tests the index against a plain map, and its reader against hostile pages.

use super::manifest::{Manifest, Pack, TopPlace};
use super::page::{Content, Totals, encode_record, inspect_page, key_in};
use super::sort::{Sorter, put_pair};
use super::store::pack_name;
use super::writer::TreeWriter;
use super::*;
use bytes::Bytes;
use efc_backend::Backend as _;
use efc_backend::connect::connect_counted;
use efc_common::Result;
use efc_common::node::{Attr, FileKind, Node, Time};
use efc_common::source::{SecretRef, SourceSpec};
use proptest::prelude::*;
use std::collections::BTreeMap;

fn source(url: &str) -> SourceSpec {
    SourceSpec::parse(url, BTreeMap::new(), SecretRef::Env).expect("source")
}

fn run<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime").block_on(work)
}

/// A key, a record and what the parent pages say about it.
type RawEntry = (Vec<u8>, Vec<u8>, Totals);

fn raw(key: Vec<u8>, attr: Attr) -> RawEntry {
    let totals = Totals::of_entry(&key, attr.kind, attr.size);
    let node = Node { locator: Bytes::new(), version: attr.size.to_string().into(), attr };
    let record = encode_record(&source("file:///data"), &key, &node, Content::default());
    (key, record, totals)
}

/// Returns a top directory with files of these names and sizes. Long names make the tree deep.
fn flat(files: &BTreeMap<u16, u64>) -> Vec<RawEntry> {
    let file = |(name, size): (&u16, &u64)| {
        raw(key_in(b"", long_name(*name).as_bytes()), Attr::object(*size, Time::default()))
    };
    [raw(Vec::new(), Attr::prefix(Time::default()))].into_iter().chain(files.iter().map(file)).collect()
}

fn long_name(number: u16) -> String {
    format!("{number:01000}")
}

/// Stores `entries` as they are, with right hashes.
async fn index_of(dir: &tempfile::TempDir, entries: Vec<RawEntry>) -> Result<Index> {
    let place = source(&format!("file://{}", dir.path().display()));
    let store = IndexStore::new(&place, &connect_counted(&place, None).await?, None, None).await?;
    let mut writer = TreeWriter::new(Default::default())?;
    let mut manifest = Manifest::default();
    entries.into_iter().try_for_each(|(key, record, totals)| writer.add(key.into(), record.into(), totals))?;
    let (hash, top) = writer.finish()?;
    for (id, bytes) in writer.full {
        manifest.packs.insert(id, Pack::of(&store.write(&pack_name(id), bytes.into()).await?));
    }
    manifest.digest = efc_common::id::hex(&hash);
    manifest.top = TopPlace(top.pack, top.offset, top.length);
    Index::open(store, source("file:///data"), manifest, 64 << 20).await
}

fn files(count: std::ops::Range<usize>) -> impl Strategy<Value = BTreeMap<u16, u64>> {
    prop::collection::btree_map(0..3000u16, prop_oneof![Just(0), 0..20_000u64], count)
}

async fn check_positions(files: &BTreeMap<u16, u64>) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let index = index_of(&dir, flat(files)).await?;
    let mut block = 1;
    assert_eq!(index.children(b"", b"").await?, 1..files.len() as u64 + 1);
    let all = index.entries(1..u64::MAX).await?;
    assert_eq!(all.len(), files.len());
    for ((rank, (name, size)), entry) in (1..).zip(files).zip(all) {
        let path = format!("/{}", long_name(*name));
        assert_eq!((entry.path(), entry.before.entries, entry.before.blocks), (path.clone().into_bytes(), rank, block));
        assert_eq!(index.get(path.as_bytes()).await?.map(|found| found.node.attr.size), Some(*size));
        assert!(index.get(format!("{path}x").as_bytes()).await?.is_none());
        block += size.div_ceil(BLOCK_BYTES);
        assert!(*size == 0 || index.entry_at(block - 1).await?.before.entries == rank);
    }
    Ok(())
}

async fn check_diff(old: &BTreeMap<u16, u64>, new: &BTreeMap<u16, u64>) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut found = Vec::new();
    let a = index_of(&dir, flat(old)).await?;
    let b = index_of(&dir, flat(new)).await?;
    diff(&a, &b, |difference, entry| {
        found.push((entry.name(), difference));
        Ok(())
    })
    .await?;
    let expected = (0..3000).filter_map(|name| {
        let difference = match (old.get(&name), new.get(&name)) {
            (a, b) if a == b => return None,
            (None, _) => Difference::Added,
            (_, None) => Difference::Removed,
            _ => Difference::Changed,
        };
        Some((Bytes::from(long_name(name)), difference))
    });
    assert!(found == Vec::from_iter(expected));
    assert_eq!(a.manifest().digest == b.manifest().digest, old == new);
    Ok(())
}

/// Lists the top directory, and reads the last block's entry.
async fn read_all(entries: Vec<RawEntry>) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let count = entries.len();
    let origin = efc_backend::connect(&source("file:///data"), None).await?;
    let backend = SnapshotBackend::new(index_of(&dir, entries).await?, origin);
    let top = backend.root().await?.locator;
    let mut from = None;
    let mut seen = Vec::new();
    loop {
        let page = backend.list(&top, from).await?;
        seen.extend(page.entries.into_iter().map(|entry| entry.name));
        assert!(seen.len() <= count && seen.is_sorted_by(|a, b| a < b), "a listing repeats itself");
        from = page.next;
        if from.is_none() {
            return backend.index().entry_at(backend.index().totals().blocks.saturating_sub(1)).await.map(drop);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn every_entry_is_found_by_name_rank_and_block(files in files(0..1500)) {
        run(check_positions(&files))?;
    }

    #[test]
    fn a_diff_names_exactly_the_differences(old in files(0..1500), changes in files(0..6), cut in 0..3000u16) {
        let mut new = old.clone();
        new.retain(|name, _| !(cut..cut + cut % 700).contains(name));
        new.extend(changes);
        run(check_diff(&old, &new))?;
    }

    #[test]
    fn the_sorter_merges_many_runs(mut keys in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..900), 0..900)) {
        let mut sorter = Sorter::new(100_000)?;
        for key in &keys {
            let mut pair = Vec::new();
            put_pair(&mut pair, key, b"value");
            sorter.extend(&pair)?;
        }
        sorter.finish()?;
        keys.sort();
        prop_assert!(std::iter::from_fn(|| sorter.next().expect("read")).map(|(key, _)| key).eq(keys));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn a_hostile_index_is_an_error_or_harmless(files in files(400..700), at: usize, other: usize, how: u8, byte: u8) {
        let mut entries = flat(&files);
        let at = at % entries.len();
        let other = other % entries.len();
        let damage = |bytes: &mut Vec<u8>| bytes.insert(other % (bytes.len() + 1), byte);
        match how % 6 {
            0 => entries.swap(at, other),
            1 => entries.rotate_left(at),
            2 => damage(&mut entries[at].0),
            3 => damage(&mut entries[at].1),
            4 => entries[at].2.blocks = u64::MAX - u64::from(byte),
            _ => entries[at].2.entries = byte.into(),
        }
        prop_assert!(run(read_all(entries)).err().is_none_or(|e| e.is(Kind::Corrupt)));
    }
}

#[test]
fn an_index_cannot_name_a_file_outside_its_source() {
    let key = key_in(b"", b"name");
    for locator in ["/etc/shadow", "/data/../etc/shadow"] {
        let node = Node { locator: locator.into(), version: Bytes::new(), attr: Attr::object(1, Time::default()) };
        let record = encode_record(&source("file:///data"), &key, &node, Content::default());
        let entries = [flat(&BTreeMap::new()), vec![(key.clone(), record, Totals::of_entry(&key, FileKind::File, 1))]];
        assert!(run(read_all(entries.concat())).is_err_and(|e| e.to_string().contains("outside the source")));
    }
}

fn sample_files() -> BTreeMap<u16, u64> {
    (0..600).map(|name| (name, u64::from(name) * 7)).collect()
}

/// Returns the manifest and the only pack that version 1.0 wrote for [`sample_files`].
fn sample_index() -> (Vec<u8>, Vec<u8>) {
    let dir = tempfile::tempdir().expect("tempdir");
    let mut manifest = run(index_of(&dir, flat(&sample_files()))).expect("index").manifest().clone();
    manifest.format = 1;
    manifest.name = "v1".into();
    manifest.source = "file:///data".into();
    let pack = dir.path().join(".efc-index").join(pack_name(manifest.top.0));
    let json = efc_samples::sample("index.snapshot", || manifest.encode().expect("encode").into());
    (json, efc_samples::sample("index.pack", || std::fs::read(pack).expect("read")))
}

#[test]
fn the_index_of_version_1_0_is_read_and_keeps_its_digest() -> Result<()> {
    let (json, pack) = sample_index();
    let dir = tempfile::tempdir()?;
    let mut manifest = Manifest::decode(&json)?;
    run(async {
        let now = index_of(&dir, flat(&sample_files())).await?;
        assert_eq!(now.manifest().digest, manifest.digest);
        let place = source(&format!("file://{}", dir.path().display()));
        let store = IndexStore::new(&place, &connect_counted(&place, None).await?, None, None).await?;
        // The manifest names the pack's file and version, which were different then.
        manifest.packs.insert(manifest.top.0, Pack::of(&store.write(&pack_name(manifest.top.0), pack.into()).await?));
        let then = Index::open(store, source("file:///data"), manifest, 64 << 20).await?;
        let found = then.entries(1..u64::MAX).await?.into_iter().map(|entry| (entry.name(), entry.node.attr.size));
        assert!(found.eq(sample_files().into_iter().map(|(name, size)| (long_name(name).into(), size))));
        Ok(())
    })
}

#[test]
fn fuzz_index() {
    use efc_proto::index::{PageContent, StoredPage};
    use prost::Message as _;
    let entries =
        [raw(Vec::new(), Attr::prefix(Time::default())), raw(key_in(b"", b"f"), Attr::object(1, Time::default()))];
    let (keys, values) = entries.into_iter().map(|(key, record, _)| (Bytes::from(key), Bytes::from(record))).unzip();
    let leaf =
        StoredPage { content: PageContent { height: 0, keys, values }.encode_to_vec().into(), places: Vec::new() };
    let sources = ["file:///data", "s3://bucket", "s3://bucket/prefix", "nfs://host/export"].map(source);
    assert_eq!(inspect_page(&sources[0], &leaf.encode_to_vec()).expect("a page"), 2);
    efc_samples::fuzz(&[leaf.encode_to_vec(), sample_index().0], |bytes| {
        for source in &sources {
            assert!(inspect_page(source, bytes).err().is_none_or(|e| e.is(Kind::Corrupt)));
        }
        _ = Manifest::decode(bytes).map(|manifest| (manifest.index_bytes(), manifest.pack_nodes()));
    });
}
