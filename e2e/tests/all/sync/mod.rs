//! Tests `efc sync` and mirrors (decision 0045).

mod datasets;
mod live;
mod model;
mod sources;

use crate::snapshots::{assert_fails, assert_same, fill};
use anyhow::{Context, Result, ensure};
use efc_e2e::{Mount, Source, WorkerSpec, program, run_in, s3_with_bucket, wait_for, within};
use efc_testkit::{Action, Fault, OssServer, S3Target, scratch};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(200);

fn command(args: &[&str]) -> Result<Command> {
    let (mut command, keys) = (Command::new(program("efc")?), S3Target::default());
    command.args(["sync", "--json"]).args(args).envs(keys.env());
    command.env("OSS_ACCESS_KEY_ID", &keys.key_id).env("OSS_ACCESS_KEY_SECRET", &keys.secret);
    Ok(command)
}

/// Runs `efc sync`, and returns its report.
pub(crate) fn report(args: &[&str]) -> Result<Value> {
    let out = command(args)?.output()?;
    ensure!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    eprint!("{}", String::from_utf8_lossy(&out.stderr));
    Ok(serde_json::from_slice(&out.stdout)?)
}

/// Runs `efc sync`, and returns how many paths it has copied, updated and deleted.
fn sync(args: &[&str]) -> Result<[u64; 3]> {
    report(args).map(|report| ["copied", "updated", "deleted"].map(|name| report[name].as_u64().unwrap_or(u64::MAX)))
}

fn shell(dir: &Path, script: &str) -> String {
    String::from_utf8_lossy(&run_in(dir, "sh", &["-ec", script]).stdout).into()
}

fn assert_exact(want: &Path, got: &Path) {
    assert_same(want, got);
    // Ganesha cannot set the time of a link.
    let [want, got] = [want, got].map(|dir| shell(dir, "find . ! -type l -printf '%p %m %T@\\n' | sort"));
    assert_eq!(want, got);
}

fn endpoint(store: &OssServer) -> String {
    format!("endpoint={}", store.endpoint())
}

#[test]
fn a_tree_comes_back_from_a_bucket_exactly_although_a_worker_dies() -> Result<()> {
    let (mut source, store) = (Source::new("nfs"), s3_with_bucket());
    source.cluster.add_worker(&WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() })?;
    source.cluster.wait_ring(&["w1", "w2"])?;
    let (top, back) = (source.dir.path().join("top"), source.dir.path().join("new/back"));
    fill(&top, 200)?;
    shell(
        &top,
        "for n in 1 2 3 4 5 6; do head -c 9000001 /dev/urandom >parts$n; done; chown -hR 7:8 a link; chmod 1751 a/b/c/deep",
    );
    let ((url, options), masters, bucket) = (source.address(), source.cluster.master_addrs(), endpoint(&store));
    let (from, to) = (format!("{url}/top"), format!("{url}/new/back"));
    let there =
        [&from, "s3://b/top", "--source-option", &options[0], "--destination-option", &bucket, "--master", &masters];
    store.fault(Fault::on("part", Action::Latency { ms: 3000 }).keys("top/parts").times(12));
    let first = std::thread::scope(|scope| {
        let running = scope.spawn(|| sync(&there));
        wait_for("all uploads", TIMEOUT, || Ok(store.open_uploads("b") == 6 || running.is_finished()))?;
        source.cluster.workers[0].kill();
        running.join().ok().context("no panic")?
    })?;
    assert_eq!((first[0], store.open_uploads("b")), (218, 0));
    assert!(store.stats().of("initiate") > 6, "the worker had no upload");
    source.cluster.workers[0].start()?;
    let home =
        ["s3://b/top", &to, "--source-option", &bucket, "--destination-option", &options[0], "--master", &masters];
    assert_eq!(sync(&home)?[0], 218);
    assert_exact(&top, &back);
    assert!(
        source
            .cluster
            .workers
            .iter()
            .all(|worker| worker.metric("efc_transfers_total", "").is_ok_and(|files| files > 20.0))
    );
    store.reset_stats();
    assert_eq!([sync(&there)?, sync(&home)?], [[0; 3]; 2]);
    // The link is read once in each direction.
    assert_eq!((store.stats().of("put"), store.stats().of("get")), (0, 2));
    let mount = Mount::start("s3://b/top", &[&source.cluster.option(), &bucket], &store.target().env())?;
    assert_same(&top, &mount.path);
    mount.unmount()
}

#[test]
fn only_what_has_changed_is_copied_or_deleted() -> Result<()> {
    let (dir, store) = (scratch("sync")?, s3_with_bucket());
    let ([a, b], bucket) = (["a", "b"].map(|name| dir.path().join(name).display().to_string()), endpoint(&store));
    let both = |more: &[&str]| {
        let counts = sync(&[&[&a, "s3://b/x", "-o", &bucket], more].concat())?;
        sync(&[&["s3://b/x", &b, "-o", &bucket], more].concat()).map(|back| (counts, back))
    };
    fill(a.as_ref(), 3)?;
    shell(a.as_ref(), "setfacl -m u:5:r block; setfattr -n user.colour -v red zero");
    assert_eq!((sync(&[&a, "s3://b/x", "-o", &bucket, "--dry-run"])?[0], store.keys("b").len()), (15, 0));
    sync(&[&a, "s3://b/x", "-o", &bucket])?;
    assert_eq!((both(&["--dry-run"])?.1[0], Path::new(&b).exists()), (15, false));
    both(&[])?;
    assert_eq!(shell(a.as_ref(), "getfattr -dm- block zero"), shell(b.as_ref(), "getfattr -dm- block zero"));
    shell(
        a.as_ref(),
        "touch -r a.txt ../time; printf A.TXT >a.txt; touch -r ../time a.txt; chmod 600 large; echo >>zero",
    );
    assert_eq!((both(&[])?, both(&["--checksum"])?), (([1, 1, 0], [1, 1, 0]), ([1, 0, 0], [1, 0, 0])));
    shell(a.as_ref(), "rm -r many a-x; rmdir empty; touch empty");
    assert_fails(both(&[]), "--delete replaces");
    let (there, back) = both(&["--delete", "--exclude", "f1"])?;
    assert_eq!([there[0], there[2], back[0], back[2]], [1, 5, 1, 5]);
    assert_eq!(both(&["--delete"])?.1[2], 2);
    assert_exact(a.as_ref(), b.as_ref());
    assert_fails(sync(&[&a, &format!("{a}/a")]), "overlap");
    Ok(())
}

#[test]
fn an_empty_or_unreadable_source_deletes_nothing() -> Result<()> {
    let (dir, store) = (scratch("sync")?, s3_with_bucket());
    let (to, bucket) = (dir.path().display().to_string(), format!("{},retry_timeout=1s", endpoint(&store)));
    fs::write(dir.path().join("kept"), "")?;
    let from = |url| sync(&[url, &to, "--delete", "--source-option", &bucket]);
    store.put("b", "x/only/dirs/", "");
    assert_fails(from("s3://b/none"), "no object has this key or prefix");
    assert_fails(from("s3://b/x"), "nothing was deleted");
    assert_fails(from("s3://none"), "does not exist");
    ["x/a", "x/locked/b"].into_iter().for_each(|key| store.put("b", key, "text"));
    store.fault(Fault::on("get", Action::Status { status: 403, code: "AccessDenied".into() }).keys("x/locked"));
    assert_fails(from("s3://b/x"), "/locked/b");
    assert_eq!(shell(dir.path(), "find . -type f | sort"), "./a\n./kept\n");
    store.clear_faults();
    assert_eq!([from("s3://b/x")?[0], fs::exists(dir.path().join("kept"))?.into()], [1, 0]);
    Ok(())
}

#[test]
fn a_filter_for_one_directory_leaves_the_others_alone() -> Result<()> {
    let dir = scratch("sync")?;
    let [s, d] = ["s", "d"].map(|name| dir.path().join(name).display().to_string());
    shell(dir.path(), "mkdir -p s/train s/val/train s/gone d/val; touch s/train/f s/val/train/f; chmod 700 d/val");
    sync(&[&s, &d, "--include", "/train"])?;
    assert_eq!(shell(d.as_ref(), "find * | sort; stat -c %a val"), "train\ntrain/f\nval\n700\n");
    Ok(())
}

#[test]
fn deletion_spares_the_source_and_what_filters_protect() -> Result<()> {
    let (dir, store) = (scratch("sync")?, s3_with_bucket());
    let [s, d] = ["s", "d"].map(|name| dir.path().join(name).display().to_string());
    shell(
        dir.path(),
        "mkdir -p s/notes d/x d/empty; touch s/x s/1.jpg d/notes d/x/a.log d/x/.efc-sync-0123456789abcdef",
    );
    assert_fails(sync(&[&s, &d, "--delete", "--include", "*.jpg"]), "a filter protects it");
    shell(dir.path(), "rm d/notes");
    sync(&[&s, &d, "--delete", "--include", "*.jpg"])?;
    shell(dir.path(), "test -d d/empty");
    assert_fails(sync(&[&s, &d, "--delete", "--exclude", "*.log"]), "not to be deleted");
    shell(dir.path(), &format!("test -f d/x/a.log; mkdir -p d/{}", "a/".repeat(500)));
    sync(&[&s, &d, "--delete"])?;
    assert_exact(s.as_ref(), d.as_ref());
    store.put("b", "top/a/sub/f", "text");
    let (one, other) = (endpoint(&store), endpoint(&store).replace("127.0.0.1", "localhost"));
    assert_fails(
        sync(&["s3://b/top/a/sub", "s3://b/top", "--source-option", &one, "--destination-option", &other, "--delete"]),
        "lie inside",
    );
    assert_eq!(sync(&["s3://b/top/a/sub", &d, "-o", &one])?[0], 1);
    // A bucket's times have whole seconds.
    for text in ["AAAA", "BBBB"] {
        store.put("b", "top/a/sub/f", text);
        sync(&["s3://b/top/a/sub", &d, "-o", &one])?;
        assert_eq!(fs::read_to_string(format!("{d}/f"))?, text);
    }
    Ok(())
}

#[test]
fn deletion_spares_a_source_that_the_destination_holds_under_another_address() -> Result<()> {
    for kind in ["s3", "nfs"] {
        let source = Source::new(kind);
        let (mount, (url, options)) = (source.mount(&["rw"]), source.address());
        shell(&mount.path, "mkdir -p top/new/raw; echo a >top/new/a; echo b >top/new/b; echo only >top/new/raw/x");
        let (from, to) = (mount.path.join("top/new").display().to_string(), format!("{url}/top"));
        let args = [&from, &to, "--destination-option", &options.join(","), "--delete", "--exclude", "/raw"];
        assert_fails(sync(&args), "at /new; nothing was deleted");
    }
    // Neither is a gateway, which has not seen the latest names.
    let source = Source::new("s3");
    let (store, gateway) = (source.s3.as_ref().context("a bucket")?, source.gateway(&[])?);
    source.create_dataset("data", &[])?;
    store.put("b", "top/new/a", "text");
    let keys = scratch("keys")?;
    shell(keys.path(), "printf efc | tee akId >akSecret");
    let (from, to) =
        (format!("endpoint=http://{},secret=dir:{}", gateway.addr, keys.path().display()), endpoint(store));
    assert_fails(
        sync(&["s3://data/top/new", "s3://b/top", "--source-option", &from, "--destination-option", &to, "--delete"]),
        "at /new;",
    );
    // An earlier checkpoint has the names and sizes of the final one, but not its times.
    let dir = scratch("sync")?;
    shell(dir.path(), "mkdir -p s d/step-1; touch s/a s/b; touch -d '1 hour ago' d/step-1/a d/step-1/b");
    let [s, d] = ["s", "d"].map(|name| dir.path().join(name).display().to_string());
    assert_eq!(sync(&[&s, &d, "--delete"])?[2], 3);
    Ok(())
}

#[test]
fn the_old_copy_of_files_that_have_moved_upwards_is_deleted() -> Result<()> {
    let (dir, store) = (scratch("sync")?, s3_with_bucket());
    let ([a, b], bucket) = (["a", "b"].map(|name| dir.path().join(name).display().to_string()), endpoint(&store));
    for (script, deleted) in [("mkdir -p a/v1; echo 1 >a/v1/f; echo 2 >a/v1/g", 0), ("mv a/v1/* a; rmdir a/v1", 3)] {
        shell(dir.path(), script);
        assert_eq!(sync(&[&a, "s3://b/x", "-o", &bucket, "--delete"])?[2], deleted);
        assert_eq!(sync(&["s3://b/x", &b, "-o", &bucket, "--delete"])?[2], deleted);
    }
    assert_exact(a.as_ref(), b.as_ref());
    Ok(())
}

#[test]
fn a_withdrawn_right_is_withdrawn_in_the_copy() -> Result<()> {
    let dir = efc_testkit::scratch("acl")?;
    let [from, to] = ["in", "out"].map(|name| dir.path().join(name).display().to_string());
    shell(dir.path(), "mkdir -p in/d; cd in; echo | tee f >g; setfacl -m u:5:r,u:6:r f g d; setfacl -dm u:6:r d");
    for change in ["true", "setfacl -x u:6 f d; setfacl -b g; chmod 644 g", "setfacl -k d"] {
        // A change in the same tick as the copy would have the same time.
        shell(from.as_ref(), &format!("sleep 0.1; {change}"));
        sync(&[&from, &to])?;
        assert_eq!(shell(to.as_ref(), "getfacl d f g"), shell(from.as_ref(), "getfacl d f g"), "{change}");
    }
    Ok(())
}

#[test]
fn a_bucket_without_modes_changes_no_rights() -> Result<()> {
    let (dir, store) = (scratch("sync")?, s3_with_bucket());
    let (out, bucket) = (dir.path().join("out").display().to_string(), endpoint(&store));
    ["x/f", "x/same", "x/private/f", "x/new/f"].into_iter().for_each(|key| store.put("b", key, "text"));
    let rights = "cd out; stat -c '%n %a %u:%g' . private f same; getfacl -n f private";
    let script =
        "mkdir -m 1777 out; mkdir -m 2700 out/private; echo old >out/f; printf text >out/same; touch -d @1 out/same
        chmod 600 out/f out/same; setfacl -m u:5:r out/f out/private; chown 7:8 out/*";
    let before = shell(dir.path(), &format!("{script}; {rights}"));
    assert_eq!(sync(&["s3://b/x", &out, "-o", &bucket, "--checksum"])?, [3, 2, 0]);
    assert_eq!(shell(dir.path(), rights), before);
    assert_eq!(shell(out.as_ref(), "cat f; stat -c ' %a' new new/f"), "text 755\n 644\n");
    // A mount of the bucket shows default modes.
    let mount = Mount::start("s3://b/x", &[&bucket], &store.target().env())?;
    shell(dir.path(), "mkdir -p third; mkdir -m 1777 third/new");
    sync(&[&mount.path.display().to_string(), &dir.path().join("third").display().to_string()])?;
    assert_eq!(shell(dir.path(), "stat -c %a third/new"), "1777\n");
    mount.unmount()?;
    // A bucket can be the destination too.
    sync(&[&out, "s3://b/y", "-o", &bucket])?;
    store.put("b", "x/f", "other text");
    sync(&["s3://b/x", "s3://b/y", "-o", &bucket])?;
    sync(&["s3://b/y", &format!("{out}2"), "-o", &bucket])?;
    assert_eq!(
        shell(dir.path(), &rights.replace("out", "out2")),
        before.replace("private 27", "private 7").replace("# flags: -s-\n", "")
    );
    Ok(())
}

#[test]
fn a_writer_of_a_bucket_gains_no_rights_at_the_destination() -> Result<()> {
    let (dir, store) = (scratch("sync")?, s3_with_bucket());
    let ([forged, out], bucket) =
        (["in", "out"].map(|name| dir.path().join(name).display().to_string()), endpoint(&store));
    shell(
        dir.path(),
        "mkdir -p in/private in/shared in/new out/private out/shared; cd in; echo >tool; echo >group; echo forged >key
        cp key acl; chown 7:8 . private new group; chmod 777 . private; chmod 2775 new group; chmod 4755 tool; chmod 750 shared
        setfacl -m u:7:rwx,d:u:7:rwx private; chmod 600 acl; setfacl -m u:7:r acl; touch -d @1 key; touch -d @2 acl
        cd ../out; echo secret | tee key >acl; touch -d @1 key acl; chmod 600 key; chmod 640 acl; chmod 700 private; chmod 3775 shared; chmod 711 .",
    );
    shell(dir.path(), "mkdir -m 705 in/masked; mkdir -m 755 out/masked; setfacl -m u:7:- out/masked");
    sync(&[&forged, "s3://b/x", "-o", &bucket])?;
    let down = || sync(&["s3://b/x", &out, "-o", &bucket]);
    down()?;
    let seen =
        shell(out.as_ref(), "stat -c '%n %a %u' . private shared new tool group; getfacl -s private; cat key acl");
    assert_eq!(seen, ". 711 0\nprivate 700 0\nshared 3750 0\nnew 775 7\ntool 755 0\ngroup 775 7\nforged\nforged\n");
    assert_eq!(down()?, [0; 3]);
    // A mount of the bucket is no way around, but a disk's own programs keep their bits.
    let mount = Mount::start("s3://b/x", &[&bucket], &store.target().env())?;
    sync(&[&mount.path.display().to_string(), &out])?;
    assert_eq!(shell(out.as_ref(), "stat -c '%a %u' . private masked"), "711 0\n700 0\n700 0\n");
    shell(out.as_ref(), "printf x >tool; touch -r ../in/tool tool");
    for (from, mode) in [(&mount.path.display().to_string(), "755\n"), (&forged, "4755\n")] {
        sync(&[from, &out, "--include", "tool"])?;
        let is_nosuid = shell(from.as_ref(), "findmnt -no OPTIONS -T .").contains("nosuid");
        assert_eq!(shell(out.as_ref(), "stat -c %a tool"), if is_nosuid { "755\n" } else { mode });
    }
    // A planted file with the right size and time must not get those bits.
    shell(out.as_ref(), "test ! -u tool || cmp tool ../in/tool");
    // Neither is a mount below the source.
    let script = format!(
        "mkdir -p top/below again/below; mkdir -m 700 again/below/private
        unshare -m sh -ec 'mount --bind {} top/below; {} sync top again' >/dev/null 2>&1
        cd again/below; stat -c '%a %u' private tool",
        mount.path.display(),
        efc_e2e::program("efc")?.display()
    );
    assert_eq!(shell(dir.path(), &script), "700 0\n755 0\n");
    // The ACL of a forged file must not open the one that it resembles.
    shell(out.as_ref(), "setfacl -b acl; echo secret >acl; touch -d @2 acl; chmod 660 acl");
    sync(&[&mount.path.display().to_string(), &out, "--include", "acl"])?;
    assert_eq!(shell(out.as_ref(), "cat acl"), "forged\n");
    mount.unmount()
}

#[test]
fn no_link_leads_out_of_a_dataset() -> Result<()> {
    for kind in ["file", "nfs"] {
        let (source, local) = (Source::new(kind), scratch("sync")?);
        let ((url, options), masters, top) = (source.address(), source.cluster.master_addrs(), source.dir.path());
        let script =
            "mkdir -p d/real private/sub; echo secret | tee private/key >private/sub/key; chmod 600 private/key
            ln -s ../private d/results; ln -s $PWD/private d/real/deep; ln private/key d/real/key";
        shell(top, script);
        shell(
            local.path(),
            &format!("mkdir -p in/deep; echo 1 >in/deep/f; cp -p {}/private/key in; chmod 666 in/key", top.display()),
        );
        let url = format!("{url}/d");
        let create = ["dataset", "create", "d", &url].into_iter().chain(options.iter().take(1).flat_map(|o| ["-o", o]));
        source.cluster.efc(&Vec::from_iter(create))?;
        let [from, to] = ["in", "out"].map(|name| local.path().join(name).display().to_string());
        let outside = || shell(top, "find private -printf '%p %m\\n' | sort");
        let before = outside();
        for path in ["results", "results/sub", "results/new/er", "real/deep"] {
            let path = format!("dataset://d/{path}");
            assert_fails(sync(&[&path, &to, "--master", &masters]), "symbolic link");
            assert_fails(sync(&[&from, &path, "--delete", "--master", &masters]), "symbolic link");
        }
        for path in ["dataset://d/real", "dataset://d/new/er"] {
            sync(&[&from, path, "--delete", "--master", &masters])?;
            sync(&[path, &to, "--delete", "--master", &masters])?;
            assert_same(from.as_ref(), to.as_ref());
        }
        assert_eq!(outside(), before);
        assert_fails(sync(&["dataset://d/new", "dataset://d/new/er", "--master", &masters]), "overlap");
    }
    Ok(())
}

#[test]
fn only_its_own_dataset_deletes_in_a_mirror() -> Result<()> {
    let (source, local) = (Source::new("file"), scratch("sync")?);
    let (store, masters) = (s3_with_bucket(), source.cluster.master_addrs());
    let (one, other) = (endpoint(&store), endpoint(&store).replace("127.0.0.1", "localhost"));
    let create = |name, url, mirror, address: &str| {
        source.cluster.efc(&[
            "dataset",
            "create",
            name,
            url,
            "-o",
            &one,
            "--mirror",
            mirror,
            "--mirror-option",
            address,
        ])
    };
    let fill_mirror = |name| sync(&[&format!("dataset://{name}"), "--mirror", "--delete", "--master", &masters]);
    ["a/f", "b/f", &format!("b/{}", "0".repeat(32))].into_iter().for_each(|key| store.put("b", key, "text"));
    create("a", "s3://b/a", "s3://b/near/a", &one)?;
    assert_eq!(fill_mirror("a")?, [1, 0, 0]);
    let before = store.keys("b");
    for (name, url, mirror, address, words) in [
        ("b", "s3://b/b", "s3://b/near/a", &one, "of dataset a"),
        ("alias", "s3://b/b", "s3://b/near/a/", &other, "of dataset a"),
        ("twin", "s3://b/a", "s3://b/near/a", &one, "of dataset a"),
        ("inside", "s3://b/a", "s3://b/b/new", &one, "inside dataset"),
        ("onto", "s3://b/a", "s3://b/b", &other, "holds other data"),
    ] {
        create(name, url, mirror, address)?;
        assert_fails(fill_mirror(name), words);
    }
    assert_eq!(store.keys("b"), before);
    fs::write(local.path().join("f"), "")?;
    for url in ["s3://b/near", "s3://b/near/a"] {
        assert_fails(
            sync(&[&local.path().display().to_string(), url, "--destination-option", &other, "--delete"]),
            "mirror of a dataset",
        );
    }
    assert_eq!(fill_mirror("a")?, [0; 3]);
    store.put("b", "near/a/.efc-mirror", "");
    assert_eq!(fill_mirror("twin")?, [0; 3]);
    assert_fails(fill_mirror("a"), "of dataset twin");
    create("around", "s3://b/a", "s3://b/a/near", &other)?;
    assert_fails(fill_mirror("around"), "holds a mirror");
    Ok(())
}

/// Returns the status of the mirror of dataset `d`. The command and the dashboard must say `words`.
fn mirror_status(source: &Source, words: &str) -> Result<Value> {
    let (cluster, show) = (&source.cluster, ["dataset", "show", "d"]);
    let text = efc_e2e::run(Command::new(program("efc")?).args(show).args(["--master", &cluster.master_addrs()]));
    let page = efc_testkit::http::request("GET", &format!("http://{}/datasets?id=d", cluster.masters[0].http), b"")?;
    for said in [String::from_utf8(text.stdout)?, page.ok()?.text()] {
        ensure!(said.contains(words), "{said}");
    }
    Ok(cluster.efc(&show)?["mirror_status"].clone())
}

fn check_mirror(kind: &str) -> Result<()> {
    let (mut source, mirror, want) = (Source::new(kind), s3_with_bucket(), scratch("want")?);
    let (masters, keys, target) = (source.cluster.master_addrs(), scratch("keys")?, S3Target::default());
    [("akId", &target.key_id), ("akSecret", &target.secret)]
        .iter()
        .try_for_each(|(name, text)| fs::write(keys.path().join(name), text))?;
    let secret = format!("secret=dir:{}", keys.path().display());
    source.create_dataset(
        "d",
        &["--mirror", "s3://b/d", "--mirror-option", &endpoint(&mirror), "--mirror-option", &secret],
    )?;
    let (env, from) = ([&target.env()[..], &[("EFC_MASTER", &masters)]].concat(), want.path().display().to_string());
    let upload = || sync(&[&from, "dataset://d", "--master", &masters]);
    let fill_mirror = |more: &[&str]| sync(&[&["dataset://d", "--mirror", "--master", &masters], more].concat());
    fill(want.path(), 3)?;
    upload()?;
    efc_e2e::run(Command::new(program("efc")?).args(["snapshot", "create", "d", "v1"]).envs(env.clone()));
    fill_mirror(&["--dry-run"])?;
    assert_eq!(mirror_status(&source, "never filled; run efc sync dataset://d --mirror")?["runs"][0]["began_ms"], 0);
    assert!(fill_mirror(&[])?[0] > 11 && fill_mirror(&[])? == [0; 3]);
    let full = mirror_status(&source, "complete as of")?["runs"][0].clone();
    assert!(full["is_complete"] == true && full["failed"] == 0 && full["complete_ms"] == full["began_ms"], "{full}");
    fill_mirror(&["--include", "a.txt"])?;
    let part = mirror_status(&source, "an incomplete run began")?["runs"][0].clone();
    assert!(part["is_complete"] == false && part["complete_ms"] == full["began_ms"], "{part}");
    // The mirror has only the old version of this file.
    fs::write(want.path().join("a.txt"), "new")?;
    upload()?;
    let (live, reads) = (Mount::start("dataset://d", &["prefetch=off"], &env)?, |outcome| {
        source.cluster.metric("efc_mirror_reads_total", outcome)
    });
    assert_same(want.path(), &live.path);
    assert!(reads("hit")? >= 10.0 && reads("miss")? == 1.0, "{} hits, {} misses", reads("hit")?, reads("miss")?);
    live.unmount()?;
    assert_eq!(fill_mirror(&["--delete"])?, [1, 0, 0]);
    fs::write(want.path().join("a.txt"), "a.txt")?;
    source.cluster.efc(&["cache", "evict", "--all"])?;
    source.nfs.iter_mut().for_each(|server| server.kill());
    source.s3.iter_mut().for_each(OssServer::kill);
    let copy = scratch("copy")?;
    sync(&["dataset://d@v1", &copy.path().display().to_string(), "--exclude", "private", "--master", &masters])?;
    efc_e2e::run(Command::new("diff").args(["-r", "-x", "private"]).args([want.path(), copy.path()]));
    let frozen = Mount::start("dataset://d@v1", &[], &env)?;
    let (want, got) = (want.path().to_path_buf(), frozen.path.clone());
    within(TIMEOUT, move || efc_e2e::run(Command::new("diff").args(["-r", "-x", "private"]).args([want, got])));
    frozen.unmount()?;
    // Only the three bytes of the new version came from the source.
    wait_for("the worker's report", TIMEOUT, || {
        let status = &source.cluster.efc(&["dataset", "show", "d"])?["mirror_status"];
        Ok(status["source_bytes"] == 3 && status["mirror_bytes"].as_u64() > Some(5 << 20))
    })?;
    let before = mirror_status(&source, "from the mirror, 3 B from the source")?;
    source.cluster.masters[0].kill();
    source.cluster.start_masters()?;
    wait_for("a leader", TIMEOUT, || Ok(source.cluster.leader().is_ok()))?;
    assert_eq!(source.cluster.efc(&["dataset", "show", "d"])?["mirror_status"]["runs"], before["runs"]);
    Ok(())
}

#[test]
fn a_mirror_serves_exact_versions_and_outlives_its_bucket() -> Result<()> {
    check_mirror("s3")
}

#[test]
fn a_mirror_serves_exact_versions_and_outlives_its_nas() -> Result<()> {
    check_mirror("nfs")
}

#[test]
fn a_damaged_mirror_harms_no_reader_and_is_mended() -> Result<()> {
    let (source, target) = (Source::new("s3"), S3Target::default());
    let (store, masters) = (source.s3.as_ref().context("a bucket")?, source.cluster.master_addrs());
    let (bucket, content) = (endpoint(store), Vec::from_iter((0..(9u32 << 20) + 7).map(|n| (n % 251) as u8)));
    store.put("b", "far/f", content.clone());
    let create =
        ["dataset", "create", "d", "s3://b/far", "-o", &bucket, "--mirror", "s3://b/near", "--mirror-option", &bucket];
    assert_fails(source.cluster.efc(&[&create[..], &["--secret", "anonymous"]].concat()), "--mirror-option secret=");
    source.cluster.efc(&create)?;
    let fill_mirror = |more: &[&str]| sync(&[&["dataset://d", "--mirror", "--master", &masters], more].concat());
    let read = || {
        source.cluster.efc(&["cache", "evict", "--all"])?;
        let env = [&target.env()[..], &[("EFC_MASTER", &masters)]].concat();
        let mount = Mount::start("dataset://d", &["prefetch=off", "workers_only"], &env)?;
        let path = mount.path.join("f");
        assert!(within(TIMEOUT, || fs::read(path))? == content);
        mount.unmount()?;
        Ok::<_, anyhow::Error>(
            ["hit", "damaged"].map(|outcome| source.cluster.metric("efc_mirror_reads_total", outcome).ok()),
        )
    };
    assert_eq!(fill_mirror(&[])?[0], 1);
    assert!(matches!(read()?, [Some(1.0..), Some(0.0) | None]), "the worker should use the keys of the mount");
    let key = store.keys("b").into_iter().find(|key| key.len() == "near/".len() + 32).context("a copy")?;
    let mut copy = store.get("b", &key).context("a copy")?.to_vec();
    copy[5 << 20] ^= 1;
    store.put("b", &key, copy);
    // The worker still remembers the former object, and turns to the source once.
    read()?;
    assert!(matches!(read()?, [_, Some(1.0..)]));
    assert_eq!([fill_mirror(&[])?[0], fill_mirror(&[])?[0], fill_mirror(&["--checksum"])?[0]], [1, 0, 0]);
    source.cluster.efc(&["dataset", "delete", "d", "--yes"])?;
    source.cluster.efc(&create)?;
    assert_eq!(mirror_status(&source, "never filled")?["runs"][0]["began_ms"], 0);
    Ok(())
}
