//! Tests that cached data, open files and locks stay right when a rename changes their leases' keys.

use efc_e2e::{Mount, Source, within};
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const KINDS: [&str; 3] = ["s3", "file", "nfs"];

fn save(path: &Path, content: &str) {
    fs::create_dir_all(path.parent().expect("a parent")).expect("mkdir");
    fs::write(path, content).expect("write");
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("read")
}

/// Reads the start of an open file, and does not ask for its size first.
fn start_of(file: &File) -> String {
    let mut bytes = [0; 3];
    file.read_exact_at(&mut bytes, 0).expect("read");
    String::from_utf8_lossy(&bytes).into()
}

fn finish<const N: usize>(mounts: [Mount; N]) {
    for mount in mounts {
        mount.finish(&[]).expect("log");
    }
}

#[test]
fn the_renamer_of_a_directory_sees_what_others_then_change_in_it() {
    for kind in KINDS {
        println!("{kind}");
        let source = Source::new(kind);
        let mounts = ["rw", "rw", "consistency=strict"].map(|option| source.mount(&[option]));
        let [renamer, writer, onlooker] = mounts.each_ref().map(|mount| mount.path.clone());
        within(TIMEOUT, move || {
            let names = ["state", "below/state", "below/open"];
            for name in names {
                save(&renamer.join("run.tmp").join(name), "old");
                assert_eq!(read(&onlooker.join("run.tmp").join(name)), "old");
            }
            let open = File::open(renamer.join("run.tmp/below/open")).expect("open");
            assert_eq!(start_of(&open), "old");
            assert!(!renamer.join("run.tmp/below/added").exists());
            fs::rename(renamer.join("run.tmp"), renamer.join("run")).expect("rename");
            for name in names.into_iter().chain(["below/added"]) {
                save(&writer.join("run").join(name), "newer");
            }
            assert_eq!(start_of(&open), "new");
            assert_eq!(open.metadata().expect("fstat").len(), 5);
            for name in names.into_iter().chain(["below/added"]) {
                assert_eq!(read(&renamer.join("run").join(name)), "newer", "{name}");
                assert_eq!(read(&onlooker.join("run").join(name)), "newer", "{name}");
            }
        });
        finish(mounts);
    }
}

#[test]
fn the_exchanger_of_two_directories_sees_what_others_then_change_in_them() {
    let source = Source::new("file");
    let mounts = ["rw", "rw"].map(|option| source.mount(&[option]));
    let [here, there] = mounts.each_ref().map(|mount| mount.path.clone());
    within(TIMEOUT, move || {
        // Each name is only in one of the directories, so this mount has no lease on the other.
        let open = ["a/x/state", "b/y/state"].map(|name| {
            save(&here.join(name), "old");
            File::open(here.join(name)).expect("open")
        });
        assert_eq!(open.each_ref().map(start_of), ["old", "old"]);
        renameat2(AT_FDCWD, &here.join("a"), AT_FDCWD, &here.join("b"), RenameFlags::RENAME_EXCHANGE).expect("swap");
        for name in ["b/x/state", "a/y/state"] {
            save(&there.join(name), "newer");
        }
        assert_eq!(open.each_ref().map(start_of), ["new", "new"]);
    });
    finish(mounts);
}
