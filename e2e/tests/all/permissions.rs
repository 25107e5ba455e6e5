//! Tests who may do what: exports with `root_squash`, POSIX ACLs and extended attributes.

use efc_e2e::{Mount, Source, within};
use efc_testkit::{Ganesha, GaneshaOptions};
use serde_json::{Value, json};
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const DENIED: &str = "Permission denied";

/// Runs a script in `dir` as a user with further `groups`, and returns all that it prints.
pub(crate) fn run_as((uid, groups): (u32, &str), dir: &Path, script: &str) -> String {
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={uid}"), format!("--regid={uid}"), format!("--groups={groups}{uid}")]);
    command.args(["sh", "-ec", &format!("exec 2>&1; umask 022; {script}")]).current_dir(dir).env("LC_ALL", "C");
    String::from_utf8_lossy(&within(TIMEOUT, move || command.output()).expect("setpriv").stdout).trim().into()
}

const ROOT: (u32, &str) = (0, "");
const ALICE: (u32, &str) = (1000, "");
/// His group 3000 comes after more groups than an NFS call can carry.
const BOB: (u32, &str) = (1001, "1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,3000,");

fn squashing(only_v4: bool) -> Source {
    let mut source = Source::new("file");
    let prepare = "chmod 755 .; mkdir -m 700 home; mkdir -m 1777 tmp; mkdir home/open; echo open >home/open/f; \
        for f in home/private tmp/private tmp/team; do seq 100000 >$f; chmod 600 $f; done; \
        chown -R 1000:1000 home tmp/private; chown 0:3000 tmp/team; chmod 640 tmp/team";
    assert_eq!(run_as(ROOT, source.dir.path(), prepare), "");
    let options = GaneshaOptions { root_squash: true, only_v4, ..GaneshaOptions::default() };
    source.nfs = Some(Ganesha::start_with(source.dir.path(), &options).expect("ganesha"));
    source
}

#[test]
fn with_root_squash_each_user_reads_only_what_the_server_allows() {
    for only_v4 in [false, true] {
        let source = squashing(only_v4);
        for mode in ["ro", "rw"] {
            // The workers must fetch for the user, or these reads fail.
            let m = source.mount(&[mode, "workers_only"]);
            let read = "tail -qn1 home/private tmp/private home/open/f | xargs; ls home | xargs";
            assert_eq!(run_as(ALICE, &m.path, read), "100000 100000 open\nopen private");
            assert_eq!(run_as(BOB, &m.path, "tail -n1 tmp/team"), "100000");
            // All of this is cached now.
            for script in ["cat tmp/private", "cat tmp/team", "cat home/private", "cat home/open/f", "ls home"] {
                assert!(run_as(ROOT, &m.path, script).ends_with(DENIED), "{mode}: {script}");
            }
            assert!(run_as(BOB, &m.path, "cat tmp/private").ends_with(DENIED));
            m.finish(&[]).expect("unmount");
        }
    }
}

#[test]
fn no_privilege_opens_the_cached_names_of_a_closed_directory() {
    let source = squashing(false);
    assert_eq!(run_as(ALICE, source.dir.path(), "ln -s open/f home/link; chmod 666 home/open/f"), "");
    let capable = "setpriv --reuid=1001 --inh-caps=+dac_read_search --ambient-caps=+dac_read_search";
    let scripts =
        ["stat home/private", "readlink -v home/link", "cat home/open/f", "ls home/open", "truncate -cs0 home/open/f"];
    for options in ["ro", "rw", "rw,consistency=ttl=60"] {
        let m = source.mount(&[options]);
        for (who, script) in ["", capable].into_iter().flat_map(|who| scripts.map(|script| (who, script))) {
            assert_eq!(run_as(ALICE, &m.path, "ls -lR home >/dev/null; cat home/link"), "open");
            let said = run_as(ROOT, &m.path, &format!("{who} {script}"));
            assert!(said.ends_with(DENIED), "{options}: {who} {script}: {said:.80}");
        }
        m.finish(&[]).expect("unmount");
    }
}

#[test]
fn a_warm_file_in_a_closed_directory_costs_no_round_trip() {
    let source = squashing(false);
    // Each new name outdates the listing, which would otherwise answer the lookups.
    let m = source.mount(&["rw", "consistency=ttl=60", "acregmin=60"]);
    let [with, without] = [("a", "test -s home/private"), ("b", "true")].map(|(name, then)| {
        assert_eq!(run_as(ALICE, &m.path, "test -s home/private"), "");
        let before = crate::behind::requests(&m);
        let script = format!("for i in $(seq 50); do mkdir home/{name}$i; {then}; done");
        assert_eq!(run_as(ALICE, &m.path, &script), "");
        crate::behind::requests(&m) - before
    });
    assert!(with < without + 25, "{with} requests with the file, and {without} without");
    m.finish(&[]).expect("unmount");
}

#[test]
fn options_that_open_the_modes_do_not_open_the_cache() {
    let source = squashing(false);
    assert_eq!(run_as(ALICE, source.dir.path(), "ln -s private home/link"), "");
    let read = "tail -qn1 home/link tmp/private home/open/f | xargs; ls -l home >/dev/null";
    let plain = source.mount(&["ro"]);
    assert_eq!(run_as(ALICE, &plain.path, read), "100000 100000 open");
    for options in
        ["rw,fs_group=3000", "rw,fs_group=3000,consistency=ttl=60", "rw,no_default_permissions", "ro,fs_group=3000"]
    {
        let m = source.mount(&[options]);
        if options.starts_with("rw") {
            assert_eq!(run_as((1000, "3000,"), &m.path, read), "100000 100000 open");
        }
        for script in
            ["cat tmp/private", "cat home/open/f", "ls home/open", "stat home/private", "readlink -v home/link"]
        {
            let said = run_as(BOB, &m.path, script);
            assert!(said.ends_with(DENIED), "{options}: {script}: {said:.80}");
        }
        // A read-only mount with such options calls the server as itself, and logs the refusals.
        m.finish(if options.starts_with("ro") { &["operation failed"] } else { &[] }).expect("unmount");
    }
    plain.finish(&[]).expect("unmount");
}

#[test]
fn root_squash_holds_for_a_source_that_is_added_later() {
    let (source, dir) = (squashing(false), efc_testkit::scratch("list").expect("scratch"));
    let (nfs, list) = (source.nfs.as_ref().expect("a server"), dir.path().join("list.json"));
    let local = json!({ "name": "local", "mountPoint": format!("file://{}", dir.path().display()) });
    let nas =
        json!({ "name": "nas", "mountPoint": nfs.url(), "options": { "mount_port": nfs.mount_port().to_string() } });
    let publish = |mounts: &[&Value]| {
        fs::write(dir.path().join("new"), json!({ "mounts": mounts }).to_string()).expect("write");
        fs::rename(dir.path().join("new"), &list).expect("rename");
    };
    publish(&[&local]);
    let m =
        Mount::start(&format!("fluid://{}", list.display()), &[&source.cluster.option(), "ro"], &[]).expect("mount");
    assert_eq!(run_as(ROOT, &m.path, "cat local/list.json >/dev/null"), "");
    publish(&[&local, &nas]);
    let is_read = || Ok(run_as(ALICE, &m.path, "tail -n1 nas/tmp/private") == "100000");
    efc_e2e::wait_for("the new source", TIMEOUT, is_read).expect("added");
    assert!(run_as(ROOT, &m.path, "tail -n1 nas/tmp/private").ends_with(DENIED));
    m.finish(&[]).expect("unmount");
}

/// Ways to change the file `$f`, by their names.
const EDITS: [(&str, &str); 8] = [
    ("write", "echo y | dd of=$f conv=notrunc status=none"),
    ("update", "echo y 1<>$f"),
    ("append", "echo y >>$f"),
    ("direct", "dd if=/dev/zero of=$f bs=4k count=1 conv=notrunc oflag=direct status=none"),
    ("empty", ": >$f"),
    ("truncate", "truncate -s 1 $f"),
    ("allocate", "fallocate -l 8192 $f"),
    ("copy", "/usr/bin/python3 -Sc \"import os; os.copy_file_range(os.open('plain', 0), os.open('$f', 1), 1)\""),
];

/// Lets a stranger, a member of the group and root change set-id files through `door`. Returns the
/// modes that `view` shows afterwards.
fn modes_after_edits(door: &Path, view: &Path, edits: &[(&str, &str)]) -> String {
    let names = Vec::from_iter(edits.iter().map(|(name, _)| *name)).join(",");
    let prepare = format!(
        "bash -ec 'echo x | tee plain >/dev/null {{0,1000,1001}}-{{chown,{names}}}-{{6777,6666}}; \
        chgrp 3000 *; chmod 6777 *6777; chmod 6666 *6666; sync .'"
    );
    assert_eq!(run_as(ROOT, view, &prepare), "");
    for (user, (name, edit)) in
        [ALICE, BOB, ROOT].into_iter().flat_map(|user| edits.iter().map(move |edit| (user, edit)))
    {
        assert_eq!(run_as(user, door, &format!("for f in {}-{name}-*; do {edit}; done", user.0)), "", "{name}");
    }
    assert_eq!(run_as(ROOT, door, "chown 5 0-chown-*; sync ."), "");
    run_as(ROOT, view, "stat -c '%n %a' *")
}

#[test]
fn a_change_clears_set_id_bits_as_on_a_local_file_system() {
    // With `file_mode`, the kernel never sees the bits.
    let hidden = "rw,file_mode=666,gid=3000";
    for (kind, options) in [("file", "rw"), ("file", hidden), ("s3", "rw,writeback"), ("s3", hidden), ("nfs", hidden)] {
        let (source, local) = (Source::new(kind), efc_testkit::scratch("local").expect("scratch"));
        [source.dir.path(), local.path()].iter().for_each(|dir| assert_eq!(run_as(ROOT, dir, "chmod 755 ."), ""));
        // NFSv3 cannot allocate.
        let edits = Vec::from_iter(EDITS.into_iter().filter(|(name, _)| kind != "nfs" || *name != "allocate"));
        let (door, view) = (source.mount(&[options]), source.mount(&["rw"]));
        let want = modes_after_edits(local.path(), local.path(), &edits);
        let got = modes_after_edits(&door.path, &view.path, &edits);
        let wrong = Vec::from_iter(got.lines().zip(want.lines()).filter(|(got, want)| got != want));
        assert!(got == want, "{kind} {options}: {wrong:?}");
        if options != hidden {
            let own = "chmod 4777 plain; setpriv --reuid=1000 sh -c 'echo y >>plain'; stat -c %a plain";
            assert_eq!(run_as(ROOT, &door.path, own), "777", "the kernel must not keep the former mode");
        }
        [door, view].into_iter().for_each(|m| m.finish(&[]).expect("unmount"));
    }
}

#[test]
fn with_root_squash_users_own_what_they_make() {
    for (only_v4, option) in [(false, "rw"), (true, "rw"), (false, "writeback")] {
        let source = squashing(only_v4);
        let m = source.mount(&["rw", option]);
        let work = "cd home; for i in 1 2 3 4 5; do echo $i >f$i; done; mkdir d; ln -s f1 l; mv f2 d; rm f3; \
            cp -p f1 copy; (umask 277; echo sealed >sealed); exec 3<f4; rm f4; cat - sealed <&3; exec 3<&-; sync .";
        assert_eq!(run_as(ALICE, &m.path, work), "4\nsealed");
        let owner = run_as(ROOT, &m.path, "for i in 1 2 3 4 5; do echo x >tmp/r$i; done; stat -c %u tmp/r5");
        assert_eq!(owner, "4294967294", "Ganesha's anonymous user");
        assert_eq!(run_as(ALICE, &m.path, "chmod 777 home/open; ln home/open/f tmp/link; cat home/open/f"), "open");
        assert_eq!(run_as(BOB, &m.path, "cat tmp/link"), "open");
        assert_eq!(run_as(ROOT, &m.path, "cat tmp/link"), "open");
        assert_eq!(run_as(ALICE, &m.path, "ls -lR >/dev/null; rm tmp/link; stat -c %h home/open/f"), "1");
        for script in ["echo x >>tmp/private", "echo x >new", "rm home/f1", "rm home/open/f", "mkdir home/open/d"] {
            assert!(run_as(ROOT, &m.path, script).ends_with(DENIED), "{option}: {script}");
        }
        assert!(run_as(ROOT, &m.path, "exec 3>>tmp/r1; chown 5 tmp/r1").ends_with("not permitted"));
        m.finish(&[]).expect("unmount");
        let left = run_as(ROOT, source.dir.path(), "find home -mindepth 1 -uid 1000 -printf '%P\\n' | sort | xargs");
        assert_eq!(left, "copy d d/f2 f1 f5 l open open/f private sealed");
    }
}

/// Changes a private file in the current mount. Descriptor 3 is the top of a second mount.
const HOLES: &str = "
import ctypes, mmap, os
M = 1 << 20
f = os.open('home/f', os.O_RDWR | os.O_CREAT, 0o600)
other = os.open('home/f', os.O_RDONLY, dir_fd=3)
os.pwrite(f, b'x', 16 * M)
print(os.lseek(f, 0, os.SEEK_DATA) // M)
os.pwrite(f, b'x', 12 * M)
print(os.lseek(other, 0, os.SEEK_DATA) // M)
with mmap.mmap(f, 1, offset=8 * M) as mapped:
    mapped[0] = 1
    print(os.lseek(f, 0, os.SEEK_DATA) // M)
os.pwrite(f, b'x' * 3 * M, 0)
for mode, offset in (3, M), (0, 19 * M):
    print(ctypes.CDLL(None).fallocate(f, mode, ctypes.c_long(offset), ctypes.c_long(M)))
print(os.lseek(f, 0, os.SEEK_HOLE) // M, os.pread(other, 2, M - 1).hex(), os.fstat(other).st_size // M)
";

#[test]
fn nfs42_makes_and_finds_holes_as_the_user_and_after_unsent_writes() {
    let source = squashing(true);
    let (m, other) = (source.mount(&["rw", "writeback"]), source.mount(&["rw"]));
    let alice = "setpriv --reuid=1000 --regid=1000 --clear-groups";
    let script = format!("exec 3<{}; {alice} /usr/bin/python3 -ISc \"{HOLES}\"", other.path.display());
    assert_eq!(run_as(ROOT, &m.path, &script), "16\n12\n8\n0\n0\n1 7800 20");
    [m, other].into_iter().for_each(|m| m.finish(&[]).expect("unmount"));
}

#[test]
fn with_root_squash_a_reader_does_not_keep_a_folder() {
    let source = squashing(false);
    let (m, other) = (source.mount(&["rw", "writeback"]), source.mount(&["rw"]));
    let remove_while_read = |reader: &Mount, then: &str| {
        let script = format!(
            "mkdir home/d; echo kept >home/d/f; sync home/d; exec 3<{}/home/d/f; \
            rm -r home/d; sync home; cd {}; {then}",
            reader.path.display(),
            source.dir.path().display()
        );
        run_as(ALICE, &m.path, &script)
    };
    assert_eq!(remove_while_read(&other, "ls -A home | xargs"), "open private");
    // With no other place for it, a file that is open on the same mount does keep its folder.
    let own = "mkdir tmp/d; echo kept >tmp/d/f; exec 3<tmp/d/f; rm -r tmp/d 2>/dev/null || cat <&3";
    assert_eq!(run_as(ALICE, &m.path, own), "kept");
    // A directory that another user has prepared gets no file.
    assert_eq!(run_as(ROOT, source.dir.path(), "chmod 1777 .; mkdir -m 777 .efc-removed-open-1000"), "");
    assert_eq!(remove_while_read(&other, "ls -A .efc-removed-open-1000"), "");
    assert_eq!(run_as(ROOT, source.dir.path(), "chown 1000 .efc-*; chmod 700 .efc-*"), "");
    for reader in [&m, &other] {
        let said = remove_while_read(reader, "ls -A home | xargs; stat -c '%u %a' .efc-*; cat <&3");
        assert_eq!(said, "open private\n1000 700\nkept");
    }
    [m, other].into_iter().for_each(|m| m.finish(&[]).expect("unmount"));
}

#[test]
fn a_successor_goes_on_as_the_user_who_opened_a_file() {
    let source = squashing(false);
    let (m, ready) = (source.mount(&["rw"]), source.dir.path().join("tmp"));
    let script = "exec 3<home/private 4>home/out; echo a >&4; : >tmp/open; read go; \
        echo b >&4; tail -n1 <&3; exec 4>&-; cat home/out";
    let (mut command, (waiting, mut go)) = (Command::new("setpriv"), std::io::pipe().expect("a pipe"));
    command.args(["--reuid=1000", "--regid=1000", "--clear-groups", "sh", "-ec", script]);
    command.current_dir(&m.path).stdin(waiting);
    let user = std::thread::spawn(move || command.output());
    efc_e2e::wait_for("the open files", TIMEOUT, || Ok(ready.join("open").exists())).expect("opened");
    m.kill_server();
    std::io::Write::write_all(&mut go, b"\n").expect("write");
    let out = within(TIMEOUT, move || user.join()).expect("the thread").expect("sh");
    assert_eq!(String::from_utf8_lossy(&[out.stdout, out.stderr].concat()), "100000\na\nb\n");
    m.finish(&["the mount process is gone"]).expect("unmount");
}

const ACLS: &str = "mkdir d; cd d; echo secret >for-alice; echo secret >not-for-alice; chgrp 3000 for-alice; \
    setfacl -m u:1000:rw,g::-,o::- for-alice; setfacl -m u:1000:- not-for-alice; \
    mkdir team; setfacl -m g:3000:rwx,d:g:3000:rwx,d:o::- team; mkdir team/sub; echo x >team/sub/f; \
    cp -p for-alice copy; cp -p for-alice narrowed; chmod g-w narrowed; cp -p for-alice plain; setfacl -b plain";

fn check_acls(m: &Mount, is_writable: bool, want: &str) {
    let d = m.path.join("d");
    assert_eq!(run_as(ROOT, &d, "getfacl -n $(find . | sort); stat -c '%n %a' $(find . | sort)"), want);
    assert_eq!(run_as(ALICE, &d, "cat for-alice copy narrowed | uniq"), "secret");
    assert_eq!(run_as(BOB, &d, "cat not-for-alice team/sub/f | xargs"), "secret x");
    for (user, file) in [(ALICE, "not-for-alice"), (ALICE, "plain"), (ALICE, "team/sub/f"), (BOB, "for-alice")] {
        assert!(run_as(user, &d, &format!("cat {file}")).ends_with(DENIED), "{user:?} {file}");
    }
    if is_writable {
        assert_eq!(run_as(ALICE, &d, "test -w for-alice; test -w narrowed || echo narrowed"), "narrowed");
    }
}

/// `outside.rs` does the same with Linux's NFS server, because Ganesha keeps no ACLs.
#[test]
fn acls_work_as_on_a_local_file_system() {
    let local = efc_testkit::scratch("local").expect("scratch");
    assert_eq!(run_as(ROOT, local.path(), ACLS), "");
    let want = run_as(ROOT, &local.path().join("d"), "getfacl -n $(find . | sort); stat -c '%n %a' $(find . | sort)");
    for (kind, option) in [("file", "rw"), ("s3", "rw"), ("s3", "writeback")] {
        let source = Source::new(kind);
        assert_eq!(run_as(ROOT, source.dir.path(), "chmod 755 ."), "");
        let (m, other) = (source.mount(&["rw", option]), source.mount(&["rw"]));
        assert_eq!(run_as(ROOT, &m.path, ACLS), "", "{kind}");
        check_acls(&m, true, &want);
        check_acls(&other, true, &want);
        let reader = source.mount(&["ro"]);
        check_acls(&reader, false, &want);
        assert_eq!(run_as(ROOT, &m.path, "setfacl -m u:1000:- d/copy; setfacl -x u:1000 d/not-for-alice"), "");
        assert!(
            run_as(ALICE, &other.path, "cat d/not-for-alice d/copy")
                .ends_with("secret\ncat: d/copy: Permission denied")
        );
        [m, other, reader].into_iter().for_each(|m| m.finish(&[]).expect("unmount"));
    }
}

#[test]
fn setfacl_says_that_a_server_keeps_no_acls() {
    for kind in ["nfs", "nfs4"] {
        let source = Source::new(kind);
        let m = source.mount(&["rw"]);
        for script in ["echo x >f; setfacl -m u:1000:- f", "mkdir d; setfacl -m d:u:1000:- d"] {
            let said = run_as(ROOT, &m.path, script);
            assert!(said.ends_with("Operation not supported"), "{kind}: {script}: {said}");
        }
        m.finish(&[]).expect("unmount");
    }
}

#[test]
fn setfacl_clears_set_group_id_only_for_strangers_to_the_group() {
    for kind in ["file", "s3"] {
        let source = Source::new(kind);
        assert_eq!(run_as(ROOT, source.dir.path(), "chmod 755 ."), "");
        let m = source.mount(&["rw"]);
        for (user, want) in [(ROOT, "2775"), ((1000, "3000,"), "2775"), (ALICE, "775")] {
            for rule in ["g::rwx", "u:7:rwx"] {
                let prepare = "rm -rf f d; touch f; mkdir d; chown 1000:3000 f d; chmod 2755 f d";
                assert_eq!(run_as(ROOT, &m.path, prepare), "");
                let script = format!("setfacl -m {rule} f d; stat -c %a f d | uniq");
                assert_eq!(run_as(user, &m.path, &script), want, "{kind}, {user:?}, {rule}");
            }
        }
        m.finish(&[]).expect("unmount");
    }
}

#[test]
fn a_bucket_keeps_extended_attributes_and_others_pay_nothing() {
    let source = Source::new("s3");
    let (m, other) = (source.mount(&["rw"]), source.mount(&["rw"]));
    let set = "mkdir d; echo x >d/f; echo y >d/plain; setfattr -n user.a -v 1 d d/f; setfattr -n user.b -v 0x00ff d/f; \
        setfattr -n user.c -v 3 d/f; setfattr -x user.c d/f; echo new >d/f; chmod 640 d/f; mv d/f d/g; mv d e";
    assert_eq!(run_as(ROOT, &m.path, set), "");
    for (script, error) in [
        ("setfattr -n user.long -v $(printf %03000d 1) e/g", "Argument list too long"),
        ("setfattr -x user.c e/g", "No such attribute"),
        ("setfattr -n trusted.a -v 1 e/g", "Operation not supported"),
    ] {
        assert!(run_as(ROOT, &m.path, script).ends_with(error), "{script}");
    }
    let reader = source.mount(&["ro"]);
    for m in [m, other, reader] {
        let all = run_as(ROOT, &m.path, "getfattr -d -e hex e e/* | xargs");
        assert_eq!(all, "# file: e user.a=0x31 # file: e/g user.a=0x31 user.b=0x00ff");
        let requests = || m.stats().expect("stats")["origin_requests"].clone();
        let before = requests();
        assert_eq!(run_as(ALICE, &m.path, "getfattr -d e/plain; getfacl -s e/plain; test -r e/plain"), "");
        assert_eq!(requests(), before);
        m.finish(&[]).expect("unmount");
    }
}

#[test]
fn the_first_private_files_of_a_folder_are_private_at_once() {
    let source = Source::new("s3");
    (0..8).for_each(|n| source.s3.as_ref().expect("a store").put("b", format!("{n}/public"), "text"));
    let (writer, reader) = (source.mount(&["rw"]), source.mount(&["consistency=cto"]));
    let (here, there) = (writer.path.clone(), reader.path.clone());
    within(TIMEOUT, move || {
        for name in (0..8).map(|n| n.to_string()) {
            let mode = |file: &str| fs::metadata(there.join(&name).join(file)).expect("stat").mode() & 0o777;
            assert_eq!(mode("public"), 0o644);
            let key =
                fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(here.join(&name).join("key"));
            drop(key.expect("create"));
            fs::DirBuilder::new().mode(0o700).create(here.join(&name).join("home")).expect("mkdir");
            assert_eq!((mode("key"), mode("home")), (0o600, 0o700));
        }
    });
    [writer, reader].into_iter().for_each(|m| m.finish(&[]).expect("unmount"));
}

#[test]
fn rights_that_another_mount_has_taken_away_are_gone_at_once() {
    for kind in ["s3", "file"] {
        let source = Source::new(kind);
        let (writer, other) = (source.mount(&["rw"]), source.mount(&["rw"]));
        let (here, there) = (writer.path.join("d"), other.path.join("d"));
        assert_eq!(
            run_as(
                ROOT,
                &writer.path,
                "mkdir d; cd d; for f in a b c; do echo old >$f; chown 1000 $f; done; install -do1000 e"
            ),
            ""
        );
        // The descriptors outlast the change, and the kernel checks them by its old attributes.
        let script = "import os, sys\n\
            held = [os.open('a', os.O_RDONLY), os.open('b', os.O_PATH), os.open('e', os.O_RDONLY)]; open('c').read()\n\
            print(flush=True); input()\n\
            tries = [lambda: os.chmod(held[0], 0o4777), lambda: os.utime(held[0], (1, 1)),\n\
                lambda: os.chmod(held[2], 0o777),\n\
                lambda: os.chmod(f'/proc/self/fd/{held[1]}', 0o4777), lambda: os.chmod('c', 0o4777),\n\
                lambda: os.truncate(f'/proc/self/fd/{held[1]}', 0)] + [lambda: open('c').read()] * 20\n\
            for n, attempt in enumerate(tries):\n  try: attempt(); print(n, 'passed')\n  except OSError: pass";
        let mut alice = Command::new("setpriv");
        alice.args(["--reuid=1000", "--regid=1000", "--clear-groups", "/usr/bin/python3", "-c", script]);
        alice.current_dir(there).stdin(Stdio::piped()).stdout(Stdio::piped());
        within(TIMEOUT, move || {
            let mut alice = alice.spawn().expect("python");
            alice.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("the files are open");
            let open = ["a", "b", "c"].map(|name| {
                let mut file = fs::File::create(here.join(name)).expect("rewrite");
                std::os::unix::fs::fchown(&file, Some(0), None).expect("chown");
                file.set_permissions(fs::Permissions::from_mode(0o600)).expect("chmod");
                file.write_all(b"secret").map(|()| file).expect("write")
            });
            std::os::unix::fs::chown(here.join("e"), Some(0), None).expect("chown");
            alice.stdin.take().expect("a pipe").write_all(b"\n").expect("go on");
            let output = alice.wait_with_output().expect("python");
            assert_eq!((output.status.success(), &*String::from_utf8_lossy(&output.stdout)), (true, ""), "{kind}");
            let found = open.map(|file| file.metadata().map(|now| (now.mode() & 0o7777, now.len())).expect("stat"));
            assert_eq!(found, [(0o600, 6); 3]);
        });
        [writer, other].into_iter().for_each(|m| m.finish(&[]).expect("unmount"));
    }
}

#[test]
fn a_check_of_one_object_does_not_open_the_next_one_of_its_name() {
    let source = Source::new("s3");
    let (writer, other) = (source.mount(&["rw"]), source.mount(&["rw"]));
    // Each attempt passes the kernel's check of the old file, and may then wait for the rename.
    let attempts = ["read text <f; echo $text", "echo evil 1<>f", "truncate -cs1 f"];
    let closings = ["chmod 600 new", "chmod 666 new; setfacl -m u:1000:- new"];
    for n in 0..24 {
        let (attempt, closing) = (attempts[n % 3], closings[n % 2]);
        let prepare = format!("mkdir {n}; cd {n}; echo open >f; chmod 666 f; mkdir -m 700 ../t{n}; cd ../t{n}");
        assert_eq!(run_as(ROOT, &writer.path, &format!("{prepare}; echo secret >new; {closing}")), "");
        let (there, signs) = (other.path.join(n.to_string()), tempfile::tempdir().expect("a directory"));
        fs::set_permissions(signs.path(), fs::Permissions::from_mode(0o777)).expect("chmod");
        let at = signs.path().display().to_string();
        let script =
            format!("set +e; until [ -e {at}/stop ]; do text=; {attempt}; : >{at}/begun; done 2>/dev/null | uniq");
        let alice = std::thread::spawn(move || run_as(ALICE, &there, &script));
        let replace = format!("until [ -e {at}/begun ]; do sleep .01; done; mv t{n}/new {n}/f; sleep .1; : >{at}/stop");
        assert_eq!(run_as(ROOT, &writer.path, &replace), "");
        assert!(!alice.join().expect("her attempts").contains("secret"), "{attempt} after {closing}");
        assert_eq!(run_as(ROOT, &writer.path, &format!("cat {n}/f")), "secret", "{attempt} after {closing}");
    }
    writer.finish(&[]).expect("unmount");
    // A `truncate` of the old file changes its time, which must not reach the new one.
    other.finish(&["the local changes to its attributes were discarded"]).expect("unmount");
}

#[test]
fn cached_rights_allow_no_change_to_the_next_object_of_a_name() {
    let source = Source::new("s3");
    let writer = source.mount(&["rw"]);
    assert_eq!(run_as(ROOT, &writer.path, "for n in 0 1 2; do mkdir $n; echo old >$n/f; chown 1000 $n/f; done"), "");
    assert_eq!(run_as(ROOT, &writer.path, "install -do1000 d"), "");
    let other = source.mount(&["rw", "consistency=ttl=600"]);
    assert_eq!(run_as(ALICE, &other.path, "stat -c %u d"), "1000");
    assert_eq!(run_as(ROOT, &writer.path, "rmdir d; mkdir -m 700 d"), "");
    assert!(run_as(ALICE, &other.path, "chmod 777 d").ends_with("not permitted"));
    let python = |call: &str| format!("/usr/bin/python3 -c \"import os; os.{call}\"");
    let attempts = ["chmod 666 f".into(), python("truncate('f', 0)"), python("setxattr('f', 'user.a', b'')")];
    for (n, attempt) in attempts.iter().enumerate() {
        let [here, there] = [&writer, &other].map(|m| m.path.join(n.to_string()));
        assert_eq!(run_as(ALICE, &there, "stat -c %u f"), "1000");
        assert_eq!(run_as(ROOT, &here, "echo secret >new; chmod 600 new; mv new f"), "");
        let said = run_as(ALICE, &there, attempt);
        assert!(said.contains(DENIED) || said.contains("not permitted"), "{attempt}: {said}");
        assert_eq!(run_as(ROOT, &here, "stat -c '%a %s' f"), "600 7");
    }
    [writer, other].into_iter().for_each(|m| m.finish(&[]).expect("unmount"));
}
