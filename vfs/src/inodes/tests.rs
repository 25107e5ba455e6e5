//! Tests the inode table, and provides nodes for the tests of other modules.

use super::*;
use efc_common::node::Time;
use proptest::prelude::*;

pub(crate) fn file(locator: &str, version: &str) -> Node {
    Node {
        locator: Bytes::copy_from_slice(locator.as_bytes()),
        version: Bytes::copy_from_slice(version.as_bytes()),
        attr: Attr::object(10, Time::default()),
    }
}

pub(crate) fn skip_ids(ns: &Namespace, count: u64) {
    ns.next_id.fetch_add(count, std::sync::atomic::Ordering::Relaxed);
}

pub(crate) fn stamp() -> Stamp {
    Stamp::now(Duration::from_secs(1))
}

pub(crate) fn dir(locator: &str) -> Node {
    Node {
        locator: Bytes::copy_from_slice(locator.as_bytes()),
        version: Bytes::new(),
        attr: Attr::prefix(Time::default()),
    }
}

#[test]
fn a_name_counts_with_its_length_until_it_is_forgotten() {
    let ns = Namespace::new(dir(""), InodeMode::Versions(Identity::Key));
    let empty = ns.bytes();
    let [short, long] = [10, 250].map(|length| {
        let name = "n".repeat(length);
        let id = ns.intern(&ns.root(), &name.clone().into(), &file(&name, "1"), stamp()).0.id;
        let bytes = ns.bytes();
        ns.in_use(id);
        ns.forget(id, 1);
        bytes
    });
    assert!(long >= short + 240, "{long} and {short} bytes");
    assert_eq!(ns.bytes(), empty);
}

#[test]
fn a_promised_number_is_used_once_and_goes_with_its_directory() {
    let ns = Namespace::new(dir(""), InodeMode::Follow(Identity::Key));
    let d = ns.intern(&ns.root(), &Bytes::from_static(b"d"), &dir("d/"), stamp()).0;
    let f = ns.promise_number(&d, b"f");
    let g = ns.promise_number(&d, b"g");
    let id = ns.intern(&d, &Bytes::from_static(b"f"), &file("d/f", "1"), stamp()).0.id;
    assert!(f == Some(id) && f != g);
    ns.forget(id, 1);
    assert_ne!(ns.promise_number(&d, b"f"), f);
    assert_eq!(ns.promise_count(), 2);
    ns.forget(d.id, 1);
    assert_eq!(ns.promise_count(), 0);
}

#[test]
fn the_same_version_keeps_its_node_and_a_new_one_gets_another() {
    let ns = Namespace::new(dir(""), InodeMode::Versions(Identity::Key));
    let root = ns.root();
    let name = Bytes::from_static(b"f");
    let a = ns.intern(&root, &name, &file("f", "1"), stamp()).0;
    assert_eq!(ns.intern(&root, &name, &file("f", "1"), stamp()).0.id, a.id);
    let b = ns.intern(&root, &name, &file("f", "2"), stamp()).0;
    assert_ne!(a.id, b.id);
    // The old inode lives until the kernel forgets it. Its removal must not affect the new
    // inode's name.
    assert!(ns.get(a.id).is_some());
    ns.forget(a.id, 2);
    assert!(ns.get(a.id).is_none());
    assert_eq!(ns.intern(&root, &name, &file("f", "2"), stamp()).0.id, b.id);
}

#[test]
fn a_stale_node_is_replaced_even_if_the_listing_is_old() {
    let ns = Namespace::new(dir(""), InodeMode::Versions(Identity::Key));
    let name = Bytes::from_static(b"f");
    let a = ns.intern(&ns.root(), &name, &file("f", "1"), stamp()).0;
    assert!(ns.mark_stale(&a) && !ns.mark_stale(&a));
    assert_ne!(ns.intern(&ns.root(), &name, &file("f", "1"), stamp()).0.id, a.id);
}

#[test]
fn paths_start_at_the_mount_root() {
    let ns = Namespace::new(dir(""), InodeMode::Versions(Identity::Key));
    let d = ns.intern(&ns.root(), &Bytes::from_static(b"d"), &dir("d/"), stamp()).0;
    let f = ns.intern(&d, &Bytes::from_static(b"f"), &file("d/f", "1"), stamp()).0;
    assert_eq!((ns.root().path(), f.path()), ("/".into(), "/d/f".into()));
}

#[test]
fn only_recently_used_inodes_stay_unpacked() {
    // Reference counts and the allocator add 24 bytes, and a typical name adds another 100.
    assert!(size_of::<Inode>() <= 88);
    let ns = Namespace::new(dir(""), InodeMode::Follow(Identity::PathAndId));
    let d = ns.intern(&ns.root(), &Bytes::from_static(b"d"), &dir("d/"), stamp()).0;
    let name = |n: usize| Bytes::from(format!("f{n}"));
    let node = |n: usize| file(&format!("d/f{n}"), &n.to_string());
    let all: Vec<_> = (0..2 * UNPACKED_MAX).map(|n| ns.intern(&d, &name(n), &node(n), stamp()).0).collect();
    let change = all[0].begin_change();
    let whole = all[1].active().content.clone();
    let _held = whole.try_write().expect("the lock should be free");
    for inode in all.iter().chain(&all) {
        assert!(Arc::ptr_eq(&ns.in_use(inode.id).expect("known"), inode));
    }
    assert_eq!(all.iter().filter(|i| i.state.read().is_unpacked()).count(), UNPACKED_MAX);
    assert_eq!(all.iter().filter(|i| i.state.read().active.is_some()).count(), 2);
    assert!(all[1].active().content.try_read().is_err(), "packing must not replace a lock that is held");
    change.finish(file("d/f0", "new"), Duration::from_secs(60));
    assert_eq!((all[0].current().version.clone(), all[0].current().locator.clone()), ("new".into(), "d/f0".into()));
    for (n, inode) in all.iter().enumerate().skip(1) {
        let now = inode.current();
        assert_eq!((now.node(), inode.dentry().map(|d| d.name)), (node(n), Some(name(n))));
    }
}

proptest! {
    /// Random look-ups and forgets leave exactly the nodes with a positive count.
    #[test]
    fn counts_balance(ops in proptest::collection::vec((0u8..6, 0u8..3, any::<bool>()), 0..200)) {
        let ns = Namespace::new(dir(""), InodeMode::Versions(Identity::Key));
        let root = ns.root();
        let mut held: HashMap<u64, u64> = HashMap::new();
        for (n, version, forget) in ops {
            if forget {
                if let Some((&id, &count)) = held.iter().next() {
                    ns.forget(id, count);
                    held.remove(&id);
                }
            } else {
                let name = Bytes::from(vec![b'a' + n]);
                let i = ns.intern(&root, &name, &file(&format!("{n}"), &format!("{version}")), stamp()).0;
                *held.entry(i.id).or_default() += 1;
            }
            prop_assert_eq!(ns.len(), held.len() as u64 + 1);
            for id in held.keys() {
                prop_assert!(ns.get(*id).is_some());
            }
        }
    }
}
