//! Tests the first three rules of docs/reference/semantics.md: a reader gets one whole file,
//! an open file stays that file, and an open log grows.

use efc_e2e::{Mount, Source, refresh, sized, wait_for, within};
use nix::libc;
use rustix::fs::{Advice, fadvise};
use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const KINDS: [&str; 3] = ["nfs", "s3", "file"];
const LARGE: usize = 6 << 20;

/// Runs `test` with a directory on a strict writer and on each of the `readers`.
///
/// The writer's lookups can leave a bucket's listings at the worker. A reader with a TTL may get
/// those, so it needs a [`refresh`] before it is sure to find new names.
fn with_readers(kind: &str, readers: &[&str], test: impl Fn(&Path, &Path) + Copy + Send + 'static) {
    let source = Source::new(kind);
    let writer = source.mount(&["rw"]);
    for (n, options) in readers.iter().enumerate() {
        println!("{kind}, {options}");
        let there = writer.path.join(n.to_string());
        let there = within(TIMEOUT, move || fs::create_dir(&there).map(|()| there)).expect("mkdir");
        let reader = source.mount(&[options, "prefetch=off"]);
        let here = reader.path.join(n.to_string());
        within(TIMEOUT * sized(30, 1), move || test(&there, &here));
        reader.finish(&[]).expect("log");
    }
    writer.finish(&[]).expect("log");
}

/// Returns a writer with a cluster of its own, which gives no notice and fills no shared cache.
fn outsider(source: &Source) -> Mount {
    let ((url, own), target) = (source.address(), source.target().unwrap_or_default());
    let own = Vec::from_iter(own.iter().map(String::as_str).chain(["rw", "cache_memory=64MiB", "acregmin=60"]));
    Mount::start(&url, &own, &target.env()).expect("mount")
}

pub(crate) fn replace(path: &Path, content: &[u8]) {
    let new = path.with_extension("new");
    fs::write(&new, content).and_then(|()| fs::rename(&new, path)).expect("replace");
}

fn byte_at(file: &File, at: usize) -> Result<u8, ErrorKind> {
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).map(|()| byte[0]).map_err(|e| e.kind())
}

/// Reads as many bytes as `fstat` announces, as `numpy.fromfile` does.
fn read_as_told(path: &Path) -> std::io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut read = vec![0; file.metadata()?.len() as usize];
    file.read_exact_at(&mut read, 0).map(|()| read)
}

#[test]
fn a_file_that_was_replaced_after_its_lookup_agrees_with_its_size() {
    for kind in KINDS {
        let source = Source::new(kind);
        for (n, options) in ["ro", "rw", "rw,consistency=ttl=60"].into_iter().enumerate() {
            println!("{kind}, {options}");
            let outside = outsider(&source);
            let sizes = [
                (4, 4),
                (300_000, 300_000),
                (4, 6),
                (6, 4),
                (8192, 4096),
                (5, 0),
                (300_000, 5),
                (5, 300_000),
                (3 << 20, 2_000_001),
            ];
            let name = move |at: usize| format!("{n}-{at}");
            let there = outside.path.clone();
            let there = within(TIMEOUT, move || {
                // A reader could find its old content in another file with the same bytes.
                (0..sizes.len()).for_each(|at| replace(&there.join(name(at)), &vec![(n * 16 + at) as u8; sizes[at].0]));
                there
            });
            let reader = source.mount(&[options, "prefetch=off"]);
            let here = reader.path.clone();
            within(TIMEOUT, move || {
                for (at, (old, new)) in sizes.into_iter().enumerate() {
                    assert_eq!(fs::metadata(here.join(name(at))).expect("stat").len(), old as u64);
                    replace(&there.join(name(at)), &vec![b'n'; new]);
                    let path = here.join(name(at));
                    // The program has been told the old size, so it has to open the file again.
                    let read = read_as_told(&path).or_else(|e| if old == new { Err(e) } else { read_as_told(&path) });
                    let read = read.expect("read");
                    assert!(read == vec![b'n'; new], "{} bytes after a change from {old} to {new}", read.len());
                }
            });
            [reader, outside].into_iter().for_each(|mount| mount.finish(&[]).expect("log"));
        }
    }
}

#[test]
fn a_file_that_another_mount_has_shortened_shows_no_zeros() {
    with_readers("nfs", &["rw", "rw,consistency=ttl=60", "ro"], |there, here| {
        let sizes = Vec::from_iter((0..8).map(|n| n * 300_007));
        let old = |n: usize| vec![b'o'; (3 << 20) + n % 3 * 4096];
        sizes.iter().try_for_each(|size| fs::write(there.join(size.to_string()), old(*size))).expect("write");
        for (name, size) in sizes.into_iter().map(|size| (size.to_string(), size)) {
            let mut open = File::open(here.join(&name)).expect("open");
            fs::write(there.join(&name), vec![b'n'; size]).expect("rewrite");
            let mut read = Vec::new();
            open.read_to_end(&mut read).expect("read");
            assert!(read == vec![b'n'; size], "{} bytes instead of {size}", read.len());
        }
    });
}

/// A short write leaves a page that the kernel fills with one READ, which it never repeats.
#[test]
fn a_shortened_file_can_be_read_after_a_write_to_its_last_page() {
    with_readers("file", &["rw,consistency=ttl=0", "rw,consistency=ttl=1", "rw,baseline_kernel"], |there, here| {
        for reopens in [false, true] {
            let (there, here) = (there.join(reopens.to_string()), here.join(reopens.to_string()));
            fs::write(&there, "0123456789").expect("write");
            wait_for("the file", TIMEOUT, || Ok(here.exists())).expect("created");
            let open = || File::options().read(true).write(true).open(&here).expect("open");
            // The mount drops pages and learns of a close in the background.
            let settle = || std::thread::sleep(Duration::from_millis(200));
            let file = open();
            assert_eq!(byte_at(&file, 9), Ok(b'9'));
            File::options().write(true).open(&there).and_then(|file| file.set_len(4)).expect("truncate");
            wait_for("the new size", TIMEOUT, || Ok(file.metadata()?.len() == 4)).expect("shortened");
            settle();
            let file = if reopens {
                drop(file);
                open().write_all_at(b"!", 4).expect("write");
                settle();
                File::open(&here).expect("open")
            } else {
                file.write_all_at(b"!", 4).expect("write");
                file
            };
            assert_eq!(byte_at(&file, 3), Ok(b'3'), "reopens: {reopens}");
        }
    });
}

/// Telling the kernel the size of an open file leaves such a page too.
#[test]
fn a_shortened_file_can_be_read_after_an_open_for_appending() {
    with_readers("file", &["rw", "rw,baseline_kernel"], |there, here| {
        for (old, new) in [(10, 4), (10_000, 5000)] {
            let (there, here) = (there.join(old.to_string()), here.join(old.to_string()));
            fs::write(&there, vec![b'o'; old]).expect("write");
            let reader = File::open(&here).expect("open");
            assert_eq!(byte_at(&reader, old - 1), Ok(b'o'));
            fs::write(&there, vec![b'n'; new]).expect("rewrite");
            // The file no longer counts as contended after this.
            std::thread::sleep(Duration::from_millis(1500));
            let mut writer = File::options().append(true).open(&here).expect("open");
            writer.write_all(b"!").expect("append");
            let mut read = vec![0; old];
            assert_eq!(reader.read_at(&mut read, 0).map_err(|e| e.kind()), Ok(new + 1));
            assert!(read[..=new] == [vec![b'n'; new], vec![b'!']].concat());
        }
    });
}

#[test]
fn a_write_does_not_vouch_for_pages_that_another_mount_has_changed() {
    for kind in ["file", "nfs"] {
        with_readers(kind, &["rw,consistency=ttl=1"], |there, here| {
            fs::write(there.join("f"), [b'o'; 9000]).expect("write");
            let file = File::options().read(true).write(true).open(here.join("f")).expect("open");
            assert_eq!(byte_at(&file, 0), Ok(b'o'));
            fs::write(there.join("f"), [b'n'; 9000]).expect("rewrite");
            std::thread::sleep(Duration::from_millis(1100));
            file.write_all_at(b"!", 8999).and_then(|()| file.sync_all()).expect("write");
            wait_for("the new bytes", TIMEOUT / 4, || Ok(byte_at(&file, 0) == Ok(b'n'))).expect("no old page");
            assert_eq!(byte_at(&file, 8999), Ok(b'!'));
            // Within the TTL, only the next open can help.
            File::options().write(true).open(there.join("f")).and_then(|mut file| file.write_all(b"x")).expect("write");
            file.write_all_at(b"?", 8999).and_then(|()| file.sync_all()).expect("write");
            assert_eq!(byte_at(&File::open(here.join("f")).expect("open"), 0), Ok(b'x'));
        });
    }
}

#[test]
fn a_file_that_was_begun_and_closed_gives_way_to_its_successor() {
    for kind in ["nfs", "s3"] {
        with_readers(kind, &["rw,consistency=ttl=60"], |there, here| {
            replace(&there.join("f"), &vec![b'o'; 8 * LARGE]);
            refresh(here);
            assert_eq!(byte_at(&File::open(here.join("f")).expect("open"), 0), Ok(b'o'));
            // The kernel reports the close in the background.
            std::thread::sleep(Duration::from_millis(100));
            replace(&there.join("f"), &vec![b'n'; LARGE]);
            assert!(fs::read(here.join("f")).expect("read") == vec![b'n'; LARGE]);
        });
    }
}

#[test]
fn a_descriptor_does_not_lead_to_a_private_file_that_takes_its_name() {
    for kind in KINDS {
        with_readers(kind, &["ro,consistency=ttl=0"], |there, here| {
            fs::write(there.join("f"), "public").expect("write");
            let open = File::open(here.join("f")).expect("open");
            fs::set_permissions(there.join("f"), Permissions::from_mode(0o600)).expect("chmod");
            open.metadata().expect("stat");
            fs::write(there.join("new"), "secret").expect("write");
            fs::set_permissions(there.join("new"), Permissions::from_mode(0o600)).expect("chmod");
            fs::rename(there.join("new"), there.join("f")).expect("rename");
            assert!(matches!(byte_at(&open, 0), Ok(b'p') | Err(ErrorKind::StaleNetworkFileHandle)));
        });
    }
}

#[test]
fn an_open_object_does_not_lead_to_a_private_upload() {
    let source = Source::new("s3");
    let (reader, outside) = (source.mount(&["rw,consistency=ttl=0"]), outsider(&source));
    let (here, there) = (reader.path.join("f"), outside.path.join("f"));
    within(TIMEOUT, move || {
        fs::write(&there, "public").expect("write");
        let open = File::open(&here).expect("open");
        replace(&there, b"secret");
        fs::set_permissions(&there, Permissions::from_mode(0o600)).expect("chmod");
        fs::metadata(&here).expect("stat");
        assert_eq!(byte_at(&open, 0), Err(ErrorKind::StaleNetworkFileHandle));
    });
    [reader, outside].into_iter().for_each(|mount| mount.finish(&[]).expect("log"));
}

fn replace_under_readers(kind: &str) {
    for options in ["ro,consistency=ttl=0", "ro", "rw,consistency=ttl=1", "rw"] {
        with_readers(kind, &[options], move |there, here| {
            let version = |byte: u8| vec![byte; 1 + usize::from(byte / 2) * 7919 % 40_000];
            replace(&there.join("f"), &version(1));
            refresh(here);
            std::thread::scope(|scope| {
                let each = move |n: u32| replace(&there.join("f"), &version((n % 255) as u8 + 1));
                let writer = scope.spawn(move || (0..sized(5000, 60)).for_each(each));
                while !writer.is_finished() {
                    let read = match read_as_told(&here.join("f")) {
                        Err(e) if e.kind() == ErrorKind::StaleNetworkFileHandle && options != "rw" => continue,
                        read => read.expect("read"),
                    };
                    assert!(read == version(read[0]), "{} bytes from {} to {:?}", read.len(), read[0], read.last());
                }
            });
        });
    }
}

#[test]
fn every_read_is_whole_while_a_file_is_replaced_over_nfs() {
    replace_under_readers("nfs");
}

#[test]
fn every_read_is_whole_while_a_file_is_replaced_over_s3() {
    replace_under_readers("s3");
}

/// Both mounts open a file while both remove and replace it. Either may keep the old file for its
/// own readers only, and either may be too late for an `open` of its own.
fn open_while_removing(kind: &str, options: &str) {
    const BYTES: usize = 1000;
    let source = Source::new(kind);
    let mounts = [source.mount(&[options]), source.mount(&[options])];
    let files = mounts.each_ref().map(|mount| mount.path.join("f"));
    let change = |file: &Path, byte: u8| {
        let new = file.with_extension(byte.to_string());
        fs::write(&new, [byte; BYTES]).expect("write");
        if byte % 8 < 2 {
            fs::remove_file(file).or_else(is_absent).expect("remove");
        }
        fs::rename(&new, file).expect("rename");
    };
    let read = |file: &Path, pause: u64| {
        let file = match File::open(file) {
            Ok(file) => file,
            // The kernel repeats an open only once, and the name can be removed both times.
            Err(e) if e.kind() == ErrorKind::StaleNetworkFileHandle => return false,
            Err(e) => return is_absent(e).map(|()| false).expect("open"),
        };
        let first = byte_at(&file, 0).expect("the first read");
        std::thread::sleep(Duration::from_millis(pause));
        fadvise(&file, 0, None, Advice::DontNeed).expect("drop the pages");
        assert_eq!(byte_at(&file, BYTES - 1), Ok(first));
        true
    };
    within(TIMEOUT * sized(30, 1), move || {
        std::thread::scope(|scope| {
            for (side, file) in files.iter().enumerate() {
                let each = move |n: usize| change(file, (2 * n + side) as u8);
                let writer = scope.spawn(move || (0..sized(5000, 100)).for_each(each));
                scope.spawn(move || {
                    let pauses = (0..8).cycle().take_while(|_| !writer.is_finished());
                    assert!(pauses.filter(|ms| read(file, *ms)).count() > 0, "no open has succeeded");
                });
            }
        });
    });
    mounts.into_iter().for_each(|mount| mount.finish(&[]).expect("log"));
}

fn is_absent(e: std::io::Error) -> std::io::Result<()> {
    if e.kind() == ErrorKind::NotFound { Ok(()) } else { Err(e) }
}

#[test]
fn an_open_that_races_with_a_removal_keeps_its_file_over_nfs() {
    open_while_removing("nfs", "rw");
    open_while_removing("nfs", "rw,writeback");
}

#[test]
fn an_open_that_races_with_a_removal_keeps_its_file_on_other_sources() {
    open_while_removing("s3", "rw");
    open_while_removing("file", "rw");
}

#[test]
fn a_path_descriptor_leads_to_its_file_after_another_has_taken_the_name() {
    with_readers("nfs", &["rw"], |there, here| {
        fs::write(there.join("f"), "old").expect("write");
        let held = File::options().read(true).custom_flags(libc::O_PATH).open(here.join("f")).expect("look up");
        fs::rename(there.join("f"), there.join("f.1")).expect("rename");
        fs::write(there.join("f"), "new").expect("write");
        assert_eq!(fs::read(here.join("f")).expect("read"), b"new");
        assert_eq!(fs::read(format!("/proc/self/fd/{}", held.as_raw_fd())).expect("reopen"), b"old");
    });
}

#[test]
fn a_removed_file_can_be_opened_for_writing_through_a_readers_descriptor() {
    for kind in ["s3", "nfs"] {
        let source = Source::new(kind);
        let mounts = [source.mount(&["rw"]), source.mount(&["rw"])];
        for remover in &mounts {
            let (here, there) = (mounts[0].path.join("f"), remover.path.join("f"));
            within(TIMEOUT, move || {
                fs::write(&here, "old").expect("write");
                let held = File::open(&here).expect("open");
                fs::remove_file(&there).and_then(|()| fs::write(&there, "new")).expect("replace");
                let again = File::options().write(true).open(format!("/proc/self/fd/{}", held.as_raw_fd()));
                again.expect("reopen").write_all_at(b"O", 0).expect("write");
                assert_eq!(byte_at(&held, 0), Ok(b'O'));
                assert_eq!(fs::read(&here).expect("read"), b"new");
            });
        }
        mounts.into_iter().for_each(|mount| mount.finish(&[]).expect("log"));
    }
}

#[test]
fn a_reader_outlasts_every_change_but_a_rewrite() {
    for kind in ["nfs", "file"] {
        with_readers(kind, &["ro,readahead=0", "ro,readahead=0,consistency=strict"], |there, here| {
            let writer = |path: &Path| File::options().write(true).open(path).expect("open");
            let after = |name: &str, change: &dyn Fn(&Path) -> std::io::Result<()>| {
                fs::write(there.join(name), vec![b'o'; LARGE]).expect("write");
                let open = File::open(here.join(name)).expect("open");
                assert_eq!(byte_at(&open, 0), Ok(b'o'));
                change(&there.join(name)).expect(name);
                byte_at(&open, LARGE - 1)
            };
            assert_eq!(after("chmod", &|path| fs::set_permissions(path, Permissions::from_mode(0o600))), Ok(b'o'));
            assert_eq!(after("touch", &|path| writer(path).set_modified(SystemTime::now())), Ok(b'o'));
            assert_eq!(after("link", &|path| fs::hard_link(path, path.with_extension("2"))), Ok(b'o'));
            assert_eq!(after("rename", &|path| fs::rename(path, path.with_extension("2"))), Ok(b'o'));
            let stale = Err(ErrorKind::StaleNetworkFileHandle);
            assert_eq!(after("longer", &|path| fs::write(path, vec![b'n'; LARGE + 1])), stale);
            let disguise = |path: &Path| {
                let time = fs::metadata(path)?.modified()?;
                fs::write(path, vec![b'n'; LARGE]).and_then(|()| writer(path).set_modified(time))
            };
            assert_eq!(after("disguised", &disguise), stale);
        });
    }
}

#[test]
fn a_reader_gets_no_mix_of_a_file_and_its_corrected_copy() {
    for kind in KINDS {
        let source = Source::new(kind);
        let writer = source.mount(&["rw"]);
        let reader = source.mount(&["readahead=0,prefetch=off"]);
        // The copies differ in one byte that was served, which a sample would miss.
        const SIZE: usize = 12 << 20;
        for (n, is_in_place) in [false, true].into_iter().enumerate() {
            let there = writer.path.join(n.to_string());
            let here = reader.path.join(n.to_string());
            let path = there.clone();
            let file = within(TIMEOUT, move || {
                fs::write(path, vec![b'o'; SIZE]).expect("write");
                let file = File::open(here).expect("open");
                file.read_exact_at(&mut vec![0; SIZE / 2], 0).expect("read");
                file
            });
            source.cluster.efc(&["cache", "evict", "--all"]).expect("evict");
            let last = within(TIMEOUT, move || {
                let mut corrected = vec![b'o'; SIZE];
                corrected[300_000] = b'n';
                corrected[SIZE - 1] = b'n';
                let time = fs::metadata(&there).and_then(|old| old.modified()).expect("stat");
                let target = if is_in_place { there.clone() } else { there.with_extension("new") };
                let mut copy = File::create(&target).expect("create");
                copy.write_all(&corrected).and_then(|()| copy.set_modified(time)).expect("cp -p");
                drop(copy);
                fs::rename(target, there).expect("rename");
                byte_at(&file, SIZE - 1)
            });
            let is_whole = matches!(last, Ok(b'o') | Err(ErrorKind::StaleNetworkFileHandle));
            assert!(is_whole, "{last:?} from {kind}, in place: {is_in_place}");
        }
        reader.finish(&[]).expect("log");
        writer.finish(&[]).expect("log");
    }
}

#[test]
fn a_save_on_the_same_mount_shows_a_reader_no_zeros() {
    for kind in KINDS {
        let source = Source::new(kind);
        let mount = source.mount(&["rw"]);
        let path = mount.path.join("f");
        within(TIMEOUT * sized(30, 1), move || {
            let save = || fs::write(&path, vec![b'x'; 600_000]).expect("save");
            save();
            std::thread::scope(|scope| {
                let writer = scope.spawn(|| (0..sized(2000, 30)).for_each(|_| save()));
                while !writer.is_finished() {
                    let zeros = fs::read(&path).expect("read").into_iter().filter(|byte| *byte == 0).count();
                    assert_eq!(zeros, 0, "{kind}");
                }
            });
        });
        mount.finish(&[]).expect("log");
    }
}

#[test]
fn a_reader_on_a_read_only_mount_finds_its_renamed_file() {
    for kind in KINDS {
        with_readers(kind, &["ro,readahead=0", "ro,readahead=0,consistency=strict"], |there, here| {
            // An upload in parts has another ETag than its copy.
            const SIZE: usize = 20 << 20;
            let moves = [("0/d/f", "0/d/best"), ("1/d/f", "1/other/f"), ("2/d", "2/done")];
            for (n, byte) in (b'a'..).take(moves.len()).enumerate() {
                ["d", "other"]
                    .map(|dir| there.join(format!("{n}/{dir}")))
                    .iter()
                    .try_for_each(fs::create_dir_all)
                    .expect("mkdir");
                fs::write(there.join(format!("{n}/d/f")), vec![byte; SIZE]).expect("write");
            }
            for (n, ((from, to), byte)) in moves.into_iter().zip(b'a'..).enumerate() {
                let open = File::open(here.join(format!("{n}/d/f"))).expect("open");
                assert_eq!(byte_at(&open, 0), Ok(byte));
                fs::rename(there.join(from), there.join(to)).expect("rename");
                fs::create_dir_all(there.join(format!("{n}/d"))).expect("mkdir");
                fs::write(there.join(format!("{n}/d/f")), vec![b'n'; SIZE]).expect("write");
                assert_eq!(byte_at(&open, SIZE - 1), Ok(byte), "{from} to {to}");
            }
        });
    }
}

#[test]
fn an_open_log_grows_on_a_read_only_mount_and_a_rewritten_file_does_not() {
    for kind in KINDS {
        with_readers(kind, &["ro,consistency=strict", "ro,consistency=ttl=0"], |there, here| {
            let mut log = File::options().create(true).append(true).open(there.join("log")).expect("open");
            log.sync_all().expect("fsync");
            let reader = File::open(here.join("log")).expect("open");
            for line in ["one\n".to_string(), "two\n".into(), "long".repeat(100_000), "end\n".into()] {
                log.write_all(line.as_bytes()).and_then(|()| log.sync_all()).expect("append");
                // A new reader gets another inode, which must not cut the first one off.
                assert!(fs::read_to_string(here.join("log")).expect("read").ends_with(&line));
                assert!(std::io::read_to_string(&reader).expect("read") == line);
            }
            drop(log);
            fs::write(there.join("log"), vec![b'n'; 1 << 20]).expect("rewrite");
            assert_eq!(std::io::read_to_string(&reader).expect("read").len(), 0);
        });
    }
}

#[test]
fn a_rotated_log_grows_but_never_turns_into_its_twin() {
    for kind in KINDS {
        with_readers(kind, &["ro,consistency=strict", "ro,consistency=ttl=0"], move |there, here| {
            let append = |name| File::options().append(true).open(there.join(name))?.write_all(b"two");
            ["log", "gone", "twin"].iter().try_for_each(|name| fs::write(there.join(name), "one")).expect("write");
            let [log, gone] = ["log", "gone"].map(|name| File::open(here.join(name)).expect("open"));
            assert_eq!(std::io::read_to_string(&log).expect("read"), "one");
            fs::remove_file(there.join("gone")).expect("unlink");
            assert!(matches!(byte_at(&gone, 0), Ok(b'o') | Err(ErrorKind::StaleNetworkFileHandle)));
            fs::rename(there.join("log"), there.join("log.1")).expect("rename");
            ["log.1", "twin"].into_iter().try_for_each(append).expect("append");
            assert!(byte_at(&gone, 3).is_err());
            assert_eq!(std::io::read_to_string(&log).expect("read"), if kind == "s3" { "" } else { "two" });
        });
    }
}

#[test]
fn a_log_is_followed_beside_new_files_and_never_into_its_successor() {
    with_readers("s3", &["ro,readahead=0"], |there, here| {
        let append = |name: &str| File::options().append(true).open(there.join(name))?.write_all(b"!");
        fs::write(there.join("unread"), "first").expect("write");
        fs::write(there.join("begun"), vec![b'o'; LARGE]).expect("write");
        fs::write(there.join("rotated"), "header").expect("write");
        let [unread, begun, rotated] =
            ["unread", "begun", "rotated"].map(|name| File::open(here.join(name)).expect(name));
        assert_eq!(byte_at(&begun, 0), Ok(b'o'));
        assert_eq!(byte_at(&rotated, 0), Ok(b'h'));
        fs::write(there.join("beside"), "").expect("write");
        ["unread", "begun"].into_iter().try_for_each(append).expect("append");
        assert_eq!(byte_at(&unread, 5), Ok(b'!'));
        assert_eq!(byte_at(&begun, LARGE), Ok(b'!'));
        fs::rename(there.join("rotated"), there.join("rotated.1")).expect("rename");
        fs::write(there.join("rotated"), "header of the next run").expect("write");
        assert_eq!(byte_at(&rotated, 6), Err(ErrorKind::UnexpectedEof));
    });
}

#[test]
fn a_log_is_followed_although_it_never_stops_growing() {
    let source = Source::new("file");
    let mut log = File::create(source.dir.path().join("log")).expect("create");
    let mount = source.mount(&["ro,consistency=ttl=0"]);
    let path = mount.path.join("log");
    let reader = std::thread::spawn(move || {
        let (mut file, mut seen) = (File::open(path).expect("open"), Vec::new());
        let more = || Ok((&mut file).take(5000).read_to_end(&mut seen).expect("read") > 0 && seen.len() > 100_000);
        wait_for("the lines", TIMEOUT, more).expect("growth");
        seen
    });
    while !reader.is_finished() {
        log.write_all(b"0123456789").expect("append");
        std::thread::sleep(Duration::from_micros(100));
    }
    assert!(reader.join().expect("reader").iter().zip(b"0123456789".iter().cycle()).all(|(seen, due)| seen == due));
    mount.finish(&[]).expect("log");
}

#[test]
fn an_open_object_follows_its_renames_by_another_mount() {
    with_readers("s3", &["rw"], |there, here| {
        let mut log = File::options().create(true).read(true).append(true).open(here.join("log")).expect("open");
        log.lock().expect("lock");
        fs::create_dir_all(there.join("never/seen")).and_then(|()| fs::create_dir(there.join("old"))).expect("mkdir");
        for (from, to) in [("log", "log.1"), ("log.1", "never/seen/log"), ("never/seen/log", "old/log")] {
            log.write_all(b"a").expect("write");
            fs::rename(there.join(from), there.join(to)).expect("rename");
            fs::write(there.join(from), "next").expect("write");
        }
        log.write_all(b"b").and_then(|()| log.unlock()).expect("write");
        assert_eq!(byte_at(&log, 3), Ok(b'b'));
        let read = |name| fs::read_to_string(there.join(name)).expect("read");
        assert_eq!(["log", "log.1", "old/log"].map(read), ["next", "next", "aaab"]);
        File::open(there.join("log")).expect("open").try_lock().expect("the lock has ended");
        for size in [5, 6] {
            log.write_all(b"c").expect("write");
            assert_eq!(fs::metadata(here.join("old/log")).expect("stat").len(), size);
        }
        fs::rename(there.join("old/log"), there.join("never/seen/last")).expect("rename");
        fs::remove_file(there.join("never/seen/last")).expect("unlink");
        assert_eq!(byte_at(&log, 5), Ok(b'c'));
    });
}

#[test]
fn a_lock_stays_with_its_object_through_renames() {
    let source = Source::new("s3");
    let store = source.s3.as_ref().expect("a store");
    ["up/lock", "up/twin"].into_iter().for_each(|key| store.put("b", key, ""));
    let (holder, other) = (source.mount(&["rw"]), source.mount(&["rw"]));
    let (here, there) = (holder.path.clone(), other.path.clone());
    within(TIMEOUT, move || {
        let is_free = |name: &str| File::open(there.join(name)).expect("open").try_lock().is_ok();
        fs::create_dir(here.join("made")).and_then(|()| fs::write(here.join("made/lock"), "")).expect("write");
        for (dir, renamer) in [("up", &there), ("made", &here)] {
            let held = File::open(here.join(dir).join("lock")).expect("open");
            held.lock().expect("lock");
            assert!(!is_free(&format!("{dir}/lock")) && is_free("up/twin"));
            fs::rename(renamer.join(dir).join("lock"), renamer.join(dir).join("old")).expect("rename");
            fs::write(there.join(dir).join("lock"), "").expect("write");
            assert!(!is_free(&format!("{dir}/old")) && is_free(&format!("{dir}/lock")));
            fs::rename(renamer.join(dir), renamer.join("moved")).expect("rename");
            assert!(!is_free("moved/old") && is_free("moved/lock"));
            held.unlock().expect("unlock");
            assert!(is_free("moved/old"));
            fs::rename(there.join("moved"), there.join(dir)).expect("rename");
        }
    });
    [holder, other].into_iter().for_each(|mount| mount.finish(&[]).expect("log"));
}

#[test]
fn appends_never_overlap_after_another_mount_has_renamed_the_file() {
    for kind in KINDS {
        with_readers(kind, &["rw", "rw,writeback"][..if kind == "file" { 1 } else { 2 }], |there, here| {
            let open = |path: &Path| File::options().create(true).append(true).open(path).expect("open");
            fs::create_dir_all(there.join("unseen/below"))
                .and_then(|()| fs::create_dir(there.join("d")))
                .expect("mkdir");
            let (mut ours, mut lines) = (open(&here.join("d/log")), String::new());
            // Each step renames something, and names the file afterwards.
            let steps = [
                ("d/log", "d/log.1", "d/log.1"),
                ("d", "e", "e/log.1"),
                ("e/log.1", "e/log.2", "e/log.2"),
                ("e/log.2", "unseen/below/log", "unseen/below/log"),
                ("unseen", "moved", "moved/below/log"),
                ("moved/below/log", "last", "last"),
            ];
            for (from, to, path) in steps {
                fs::rename(there.join(from), there.join(to)).expect("rename");
                let mut theirs = open(&there.join(path));
                for _ in 0..3 {
                    ours.write_all(b"ours\n").and_then(|()| theirs.write_all(b"theirs\n")).expect("append");
                    lines += "ours\ntheirs\n";
                }
                ours.write_all(b"end\n").expect("append");
                lines += "end\n";
                assert_eq!(fs::read_to_string(there.join(path)).expect("read"), lines, "{from} to {to}");
            }
        });
    }
}

#[test]
fn an_open_file_outlasts_a_chmod_a_rename_and_a_removal_in_a_row() {
    for kind in ["nfs", "s3"] {
        with_readers(kind, &["rw,readahead=0", "rw,readahead=0,consistency=ttl=60"], |there, here| {
            fs::create_dir(there.join("unseen")).expect("mkdir");
            let moves = [("a", "a.old"), ("b", "unseen/b")];
            moves.iter().try_for_each(|(name, _)| fs::write(there.join(name), vec![b'o'; 20 << 20])).expect("write");
            refresh(here);
            for (from, to) in moves {
                let open = File::open(here.join(from)).expect("open");
                assert_eq!(byte_at(&open, 0), Ok(b'o'));
                fs::set_permissions(there.join(from), Permissions::from_mode(0o640)).expect("chmod");
                fs::rename(there.join(from), there.join(to))
                    .and_then(|()| fs::remove_file(there.join(to)))
                    .expect("mv");
                assert_eq!(byte_at(&open, 19 << 20), Ok(b'o'), "{to}");
            }
        });
    }
}

/// The address of a mapping of [`LARGE`] bytes, which lasts until the drop.
struct Mapping(usize);

impl Mapping {
    fn new(file: &File) -> Mapping {
        // SAFETY: This creates a new mapping that nothing references.
        let at =
            unsafe { libc::mmap(std::ptr::null_mut(), LARGE, libc::PROT_READ, libc::MAP_PRIVATE, file.as_raw_fd(), 0) };
        assert_ne!(at, libc::MAP_FAILED);
        Mapping(at as usize)
    }

    fn has_only(&self, byte: u8) -> bool {
        // SAFETY: The range is mapped, and nobody changes the file.
        let bytes = unsafe { std::slice::from_raw_parts(self.0 as *const u8, LARGE) };
        bytes.iter().step_by(4096).all(|other| *other == byte)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped this range, and nothing references it.
        unsafe { libc::munmap(self.0 as *mut libc::c_void, LARGE) };
    }
}

#[test]
fn a_file_that_has_lost_its_name_keeps_its_pages() {
    for kind in KINDS {
        let source = Source::new(kind);
        let writer = source.mount(&["rw"]);
        let reader = source.mount(&["rw"]);
        for how in ["replaced", "removed", "moved"] {
            let there = writer.path.join(how);
            let here = reader.path.join(how);
            let mapping = within(TIMEOUT, move || {
                fs::write(&there, vec![b'o'; LARGE]).expect("write");
                let mapping = Mapping::new(&File::open(here).expect("open"));
                match how {
                    "replaced" => replace(&there, b"new"),
                    "removed" => fs::remove_file(&there).expect("unlink"),
                    _ => fs::rename(&there, there.with_extension("old")).expect("rename"),
                }
                std::sync::Arc::new(mapping)
            });
            let reads_of_a_pass = || {
                let reads = || reader.fuse_requests().expect("stats").0.get("read").copied().unwrap_or(0);
                let before = reads();
                let mapping = mapping.clone();
                assert!(within(TIMEOUT, move || mapping.has_only(b'o')));
                reads() - before
            };
            wait_for(&format!("{kind}, {how}: a pass without READ"), TIMEOUT / 4, || Ok(reads_of_a_pass() == 0))
                .expect("the pages stay");
        }
        reader.finish(&[]).expect("log");
        writer.finish(&[]).expect("log");
    }
}

#[test]
fn a_log_grows_after_its_bytes_were_evicted_and_a_rewritten_file_does_not() {
    for kind in KINDS {
        let source = Source::new(kind);
        let writer = source.mount(&["rw"]);
        let reader = source.mount(&["ro,consistency=strict,prefetch=off"]);
        let old = "old\n".repeat(200_000);
        let changes =
            [("appended", old.clone()), ("header", old.replacen('o', "n", 1)), ("end", format!("{}\n\n", &old[2..]))];
        for (name, start) in changes {
            let there = writer.path.join(name);
            let here = reader.path.join(name);
            let content = old.clone();
            let file = within(TIMEOUT, move || {
                fs::write(&there, &content).expect("write");
                let file = File::open(here).expect("open");
                assert!(std::io::read_to_string(&file).expect("read") == content);
                file
            });
            source.cluster.efc(&["cache", "evict", "--all"]).expect("evict");
            let there = writer.path.join(name);
            let more = within(TIMEOUT, move || {
                let mut changed = File::options().write(true).open(there).expect("open");
                changed.write_all(format!("{start}more").as_bytes()).expect("write");
                drop(changed);
                // The writer has given the workers the new version, but not the old one.
                std::io::read_to_string(&file).expect("read")
            });
            assert_eq!(more, if name == "appended" { "more" } else { "" }, "{kind}, {name}");
        }
        reader.finish(&[]).expect("log");
        writer.finish(&[]).expect("log");
    }
}

#[test]
fn a_change_through_a_descriptor_brings_no_removed_directory_back() {
    for kind in KINDS {
        with_readers(kind, &["rw", "rw,consistency=ttl=60"], |there, here| {
            for name in ["own", "other"] {
                fs::create_dir_all(there.join(name).join("dir")).expect("mkdir");
                fs::write(there.join(name).join("dir/file"), "x").expect("write");
            }
            refresh(here);
            for (name, remover) in [("own", here), ("other", there)] {
                let file = File::options().read(true).write(true).open(here.join(name).join("dir/file")).expect("open");
                let dir = File::open(here.join(name).join("dir")).expect("open");
                fs::remove_dir_all(remover.join(name).join("dir")).expect("rm -r");
                file.set_permissions(Permissions::from_mode(0o600)).expect("fchmod");
                // The directory is gone, so this may fail.
                drop(dir.set_permissions(Permissions::from_mode(0o700)));
                drop(file);
                fs::remove_dir(remover.join(name)).expect("the parent is empty");
            }
        });
    }
}
