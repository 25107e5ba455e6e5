//! Tests who may use a gateway, and that no path leaves its dataset.

use super::{TIMEOUT, python, with_dataset};
use anyhow::{Context, Result};
use efc_e2e::net::Lan;
use efc_e2e::{Cluster, Gateway, Mount, Source, WorkerSpec, program, run, s3_with_bucket, sized, within};
use efc_testkit::http::{Connection, request_with};
use efc_testkit::process::run_to_end;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

fn shell(dir: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", &format!("umask 022; {script}")]).current_dir(dir);
    within(TIMEOUT, move || run_to_end("sh", command, TIMEOUT)).expect("the script").trim().into()
}

#[test]
fn no_path_leaves_its_dataset() -> Result<()> {
    let (source, store) = (Source::new("file"), s3_with_bucket());
    let (top, inside) = (source.dir.path(), source.dir.path().join("inside"));
    fs::create_dir_all(inside.join("dir"))?;
    fs::write(top.join("secret"), "hush")?;
    fs::write(inside.join("dir/plain"), "plain")?;
    fs::write(inside.join(".efc-removed-1"), "hush")?;
    let links = [
        ("up", ".."),
        ("out", "dir/../../secret"),
        ("loop", "loop"),
        ("hidden", ".efc-removed-1"),
        ("dir/good", "../dir/plain"),
    ];
    links.iter().try_for_each(|(name, target)| symlink(target, inside.join(name)))?;
    symlink(top.join("secret"), inside.join("absolute"))?;
    store.put("b", "secret", "hush");
    store.put("b", "inside/../secret", "hush");
    source.cluster.efc(&["dataset", "create", "files", &format!("file://{}", inside.display())])?;
    source.cluster.efc(&[
        "dataset",
        "create",
        "keys",
        "s3://b/inside",
        "-o",
        &format!("endpoint={}", store.endpoint()),
    ])?;
    let gateway = source.gateway(&["-o", "rw"])?;
    let escapes = ["../secret", "%2e%2e/secret", "..%2fsecret", "%252e%252e/secret", "..%5csecret", "dir/../../secret"];
    for (bucket, path) in ["files", "keys"]
        .into_iter()
        .flat_map(|bucket| escapes.map(|path| (bucket, path)))
        .chain([("files", "up/secret")])
    {
        let copy = [("x-amz-copy-source", &*format!("{bucket}/{path}"))];
        let answers = [
            gateway.send("GET", &format!("/{bucket}/{path}"), b"")?,
            gateway.send("PUT", &format!("/{bucket}/{path}"), b"x")?,
            gateway.send("DELETE", &format!("/{bucket}/{path}"), b"")?,
            request_with("PUT", &format!("http://{}/files/copy", gateway.addr), &copy, b"")?,
            gateway.send("GET", &format!("/webhdfs/v1/{bucket}/{path}?op=OPEN"), b"")?,
            gateway.send("PUT", &format!("/webhdfs/v1/files/dir/plain?op=RENAME&destination=/{bucket}/{path}"), b"")?,
        ];
        assert!(answers.iter().all(|answer| matches!(answer.status, 400 | 403)), "{bucket}/{path}: {answers:?}");
    }
    // A mount has this name for `..`, but in a key it stands for itself.
    let dots = [
        "GET /keys/%25efc-dotdot/secret",
        "PUT /keys/%25efc-dotdot/secret",
        "GET /webhdfs/v1/keys/%25efc-dotdot/secret?op=OPEN",
    ];
    assert_eq!(statuses(&gateway, &dots.map(Into::into)), [404, 400, 400]);
    for link in ["out", "loop", "hidden", "absolute"] {
        assert_eq!(gateway.send("GET", &format!("/files/{link}"), b"")?.status, 403, "{link}");
        assert_eq!(gateway.send("POST", &format!("/webhdfs/v1/files/{link}?op=APPEND&data=true"), b"x")?.status, 403);
    }
    assert_eq!(gateway.send("GET", "/files/dir/good", b"")?.text(), "plain");
    let keys = |target| gateway.send("GET", target, b"").map(|answer| answer.text().matches("<Key>").count());
    assert_eq!([keys("/files")?, keys("/files?prefix=../")?, keys("/keys")?], [2, 0, 0]);
    gateway.send("DELETE", "/webhdfs/v1/files/up?op=DELETE&recursive=true", b"")?.ok()?;
    assert!(fs::read(top.join("secret"))? == b"hush" && store.keys("b").len() == 2);
    Ok(())
}

#[test]
fn a_gateway_refuses_an_open_address_and_an_unsigned_framed_body() -> Result<()> {
    for (args, cure) in [(&[][..], "--tls"), (&["--no-tls"], "--keys")] {
        let out =
            Command::new(program("efc")?).args(["gateway", "--listen=0.0.0.0:0", "a=file:///"]).args(args).output()?;
        assert!(out.status.code() == Some(2) && String::from_utf8_lossy(&out.stderr).contains(cure), "{out:?}");
    }
    let (_source, gateway) = with_dataset("file")?;
    let status = |headers: &[(&str, &str)]| {
        let headers = Vec::from_iter(headers.iter().map(|(name, value)| (name.to_string(), value.to_string())));
        Connection::open(&gateway.addr)?.send("PUT", "/data/a", &headers, b"").map(|answer| answer.status)
    };
    let (local, framed) = (("host", "localhost:1"), ("x-amz-content-sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER"));
    assert_eq!([status(&[local, framed])?, status(&[local])?], [403, 200]);
    Ok(())
}

#[test]
fn a_gateway_without_keys_makes_one() -> Result<()> {
    let dir = efc_testkit::scratch("made")?;
    fs::create_dir(dir.path().join("home"))?;
    fs::write(dir.path().join("home/private"), "hush")?;
    fs::write(dir.path().join("home/a\x1b"), "")?;
    let mut command = Command::new(program("efc")?);
    command.args(["gateway", "--listen=127.0.0.1:0", &format!("home=file://{}/home", dir.path().display())]);
    let mut gateway = efc_testkit::Guarded::spawn("gateway", command, dir.path())?;
    let log = gateway.log_path().to_path_buf();
    let ready = || fs::read_to_string(&log).ok()?.lines().find_map(|line| serde_json::from_str(line).ok());
    gateway.wait_until("ready", std::time::Duration::from_secs(60), || ready().is_some())?;
    let ready: serde_json::Value = ready().context("a line")?;
    let [address, secret] = ["listen", "secret"].map(|field| ready[field].as_str().unwrap_or_default());
    let get = |target: &str, how: &[&str], secret: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-sL", "--noproxy", "*", "-u", &format!("efc:{secret}")]).args(how);
        String::from_utf8_lossy(&run(curl.arg(format!("http://{address}{target}"))).stdout).into_owned()
    };
    let s3 = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
    for (target, how) in [("/home/private", &s3[..]), ("/webhdfs/v1/home/private?op=OPEN", &[])] {
        assert_eq!(get(target, how, secret), "hush", "{target}");
        assert_ne!(get(target, how, "efc"), "hush", "{target}");
    }
    assert!(get("/home", &s3, secret).contains("list with encoding-type=url"));
    assert_eq!(fs::read_to_string(&log)?.matches(secret).count(), 1);
    Ok(())
}

/// With `EFC_E2E_LONG`, Spark joins in.
#[test]
fn keys_and_tls_protect_both_protocols() -> Result<()> {
    let source = Source::new("nfs");
    ["data", "other"].into_iter().try_for_each(|name| source.create_dataset(name, &[]))?;
    let dir = efc_testkit::scratch("keys")?;
    let certificate = "req -x509 -newkey rsa:2048 -nodes -subj /CN=efc -addext subjectAltName=IP:127.0.0.1,DNS:localhost -keyout tls.key -out tls.crt";
    run(Command::new("openssl").args(certificate.split(' ')).current_dir(dir.path()));
    let (home, keys) = (dir.path().to_str().context("UTF-8")?, dir.path().join("keys"));
    fs::write(&keys, "writer:w-secret write=data\nreader:r-secret read=data write=other\n")?;
    fs::set_permissions(&keys, fs::Permissions::from_mode(0o600))?;
    let gateway = source.gateway(&["-o", "rw", "--tls", home, "--keys", &format!("{home}/keys")])?;
    python("clients.py", sized(&["Spark", "Keys"], &["Keys"]), &[("GATEWAY", &gateway.addr), ("SECRETS", home)])
}

#[test]
fn a_tenants_gateway_has_the_tenants_rights() -> Result<()> {
    let (lan, store) = (Lan::new(1)?, s3_with_bucket());
    let cluster = Cluster::start_at(&lan.host(), 1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }])?;
    for name in ["mine", "shared", "theirs"] {
        store.put("b", format!("{name}/a"), name);
        cluster.efc(&[
            "dataset",
            "create",
            name,
            &format!("s3://b/{name}"),
            "-o",
            &format!("endpoint={}", store.endpoint()),
        ])?;
    }
    let pki = cluster.pki.as_ref().context("certificates")?;
    pki.issue_tenant("team", &["--write", "mine", "--read", "shared"])?;
    let gateway = Gateway::start(
        &["--master", &cluster.master_addrs(), "--pki", &pki.of("team"), "-o", "rw"],
        &store.target().env(),
    )?;
    let statuses = |name| {
        ["GET", "PUT"].map(|method| gateway.send(method, &format!("/{name}/a"), b"").map_or(0, |answer| answer.status))
    };
    assert_eq!(["mine", "shared", "theirs"].map(statuses), [[200, 200], [200, 403], [403, 403]]);
    assert!(!gateway.send("GET", "/", b"")?.ok()?.text().contains("theirs"));
    Ok(())
}

/// Returns the statuses of requests that are each a method and a target.
fn statuses(gateway: &Gateway, requests: &[String]) -> Vec<u16> {
    let send = |request: &String| request.split_once(' ').map(|(method, target)| gateway.send(method, target, b""));
    requests.iter().filter_map(send).map(|answer| answer.map_or(0, |answer| answer.status)).collect()
}

/// Checks that a gateway of user 1000 reads only what she may in a `bucket`.
fn check_reads(gateway: &Gateway, bucket: &str, refused: &[&str]) -> Result<()> {
    let read = |path| {
        statuses(gateway, &[format!("GET /{bucket}/{path}"), format!("GET /webhdfs/v1/{bucket}/{path}?op=OPEN")])
    };
    assert_eq!(["public", "hers"].map(read), [[200; 2]; 2], "{bucket}");
    refused.iter().for_each(|path| assert_eq!(read(path), [403; 2], "{bucket}/{path}"));
    let looks =
        ["closed?op=LISTSTATUS", "closed/f?op=GETFILESTATUS"].map(|what| format!("GET /webhdfs/v1/{bucket}/{what}"));
    assert_eq!(statuses(gateway, &looks), [403; 2], "{bucket}");
    let keys = gateway.send("GET", &format!("/{bucket}?delimiter=/"), b"")?.ok()?.text();
    assert!(keys.contains("public") && !keys.contains("closed/f"), "{keys}");
    let all = gateway.send("GET", &format!("/{bucket}"), b"")?;
    assert!(all.status == 403 && all.text().contains("closed/"), "{}", all.text());
    let copy = [("x-amz-copy-source", &*format!("{bucket}/private"))];
    assert_eq!(request_with("PUT", &format!("http://{}/data/tmp/copy", gateway.addr), &copy, b"")?.status, 403);
    Ok(())
}

#[test]
fn a_gateway_has_only_the_rights_of_its_user() -> Result<()> {
    let (lan, own) = (Lan::new(1)?, efc_testkit::scratch("own")?);
    for kind in ["file", "nfs", "s3"] {
        // Only a certificate lets an ordinary user read from the workers.
        let args = vec!["--allow-local-sources".into()];
        let worker = WorkerSpec { memory: "64MiB".into(), remote: true, args, ..WorkerSpec::default() };
        let source = Source { cluster: Cluster::start_at(&lan.host(), 1, &[worker])?, ..Source::new(kind) };
        let (issued, pki) = (source.cluster.pki.as_ref().context("certificates")?, own.path().join(kind));
        shell(own.path(), &format!("cp -rL {} {kind}; chown -R 1000 .", issued.of("client")));
        shell(source.dir.path(), "chmod 755 .");
        source.create_dataset("data", &[])?;
        let mount = source.mount(&["rw"]);
        let prepare = "mkdir -m 700 closed; mkdir -m 1777 tmp; mkdir open; ln -s closed/f link; \
            for f in public private hers denied closed/f open/f tmp/f; do echo x >$f; done; \
            chmod 600 private hers; chown 1000 hers; cat private closed/f";
        shell(&mount.path, prepare);
        let mut refused = vec!["private", "closed/f", "link"];
        // Ganesha keeps no ACLs.
        if kind != "nfs" {
            shell(&mount.path, "setfacl -m u:1000:- denied");
            refused.push("denied");
        }
        mount.unmount()?;
        let (target, masters) = (source.target().unwrap_or_default(), source.cluster.master_addrs());
        let start = |options| {
            let args = ["--master", &masters, "--pki", &pki.display().to_string(), "-o", options];
            Gateway::start_as(1000, &args, &target.env())
        };
        let gateway = start("rw")?;
        check_reads(&gateway, "data", &refused)?;
        check_reads(&start("ro")?, "data", &refused)?;
        let create = ["snapshot", "create", "data", "v1", "--master", &masters, "--pki", &issued.of("admin")];
        run(Command::new(program("efc")?).args(create).envs(target.env()));
        check_reads(&gateway, "data.v1", &refused)?;
        // The option opens a bucket, whose modes only EFC enforces.
        if kind != "s3" {
            let claims = ["data/private", "data.v1/private", "data.v1/closed/f"].map(|path| format!("GET /{path}"));
            assert_eq!(statuses(&start("uid=1000")?, &claims), [403; 3], "{kind}");
        }
        let changes = [
            "PUT /data/open/new",
            "PUT /data/open/below/new",
            "DELETE /data/open/f",
            "PUT /data/tmp/f",
            "DELETE /data/tmp/f",
            "PUT /webhdfs/v1/data/open/dir?op=MKDIRS",
            "POST /webhdfs/v1/data/tmp/f?op=APPEND&data=true",
            "PUT /webhdfs/v1/data/private?op=SETPERMISSION&permission=644",
            "PUT /webhdfs/v1/data/open/f?op=RENAME&destination=/data/tmp/taken",
        ];
        assert_eq!(statuses(&gateway, &changes.map(Into::into)), [403; 9], "{kind}");
        let begin = ["POST /data/tmp/big?uploads".into(), "POST /data/open/big?uploads".into()];
        let of_root =
            Gateway::start(&["--master", &masters, "--pki", &issued.of("client"), "-o", "rw"], &target.env())?;
        assert_eq!([statuses(&of_root, &begin), statuses(&gateway, &begin)], [[200; 2], [200, 403]], "{kind}");
        assert_eq!(
            gateway.send("GET", "/data?uploads", b"")?.ok()?.text().matches("<Key>tmp/big<").count(),
            1,
            "{kind}"
        );
        assert_eq!(statuses(&gateway, &["PUT /data/tmp/a/b".into(), "DELETE /data/tmp/a/b".into()]), [200, 204]);
    }
    Ok(())
}

#[test]
fn a_reader_cannot_make_a_gateway_build_an_index() -> Result<()> {
    let (source, gateway) = with_dataset("file")?;
    let reads = ["GET /data.auto".into(), "GET /webhdfs/v1/data.auto?op=LISTSTATUS".into()];
    assert_eq!([statuses(&gateway, &reads), statuses(&source.gateway(&[])?, &reads)], [[404; 2]; 2]);
    assert_eq!(fs::read_dir(source.dir.path())?.count(), 0);
    Ok(())
}

#[test]
fn a_directory_goes_with_its_last_key_only_if_nothing_is_lost() -> Result<()> {
    for kind in ["file", "s3"] {
        let (source, gateway) = with_dataset(kind)?;
        let mount = source.mount(&["rw"]);
        let prepare = "mkdir acl group mode owner plain; setfacl -m u:1000:- acl; chgrp 1000 group; chmod 700 mode; \
            chown 1000 owner; mkdir mode/plain; touch acl/f group/f mode/plain/f owner/f plain/f";
        shell(&mount.path, prepare);
        let deletions = ["acl", "mode/plain", "plain"].map(|dir| format!("DELETE /data/{dir}/f"));
        assert_eq!(statuses(&gateway, &deletions), [204; 3]);
        let many = "<Delete><Object><Key>group/f</Key></Object><Object><Key>owner/f</Key></Object></Delete>";
        gateway.send("POST", "/data?delete", many.as_bytes())?.ok()?;
        assert_eq!(shell(&mount.path, "find * | xargs"), "acl group mode owner", "{kind}");
        gateway.send("DELETE", "/data/mode/", b"")?.ok()?;
        assert_eq!(shell(&mount.path, "find * | xargs"), "acl group owner", "{kind}");
        mount.unmount()?;
    }
    Ok(())
}

#[test]
fn a_folder_that_is_mounted_or_registered_outlives_its_last_key() -> Result<()> {
    let (source, gateway) = with_dataset("file")?;
    shell(source.dir.path(), "mkdir job registered unused; touch job/f registered/f unused/f");
    let url = |dir: &str| format!("file://{}/{dir}", source.dir.path().display());
    source.cluster.efc(&["dataset", "create", "inner", &url("registered")])?;
    let job = Mount::start(&url("job"), &["rw", &source.cluster.option()], &[])?;
    let deletions = ["job", "registered", "unused"].map(|dir| format!("DELETE /data/{dir}/f"));
    assert_eq!(statuses(&gateway, &deletions), [204; 3]);
    assert_eq!(shell(source.dir.path(), "find * | xargs"), "job registered");
    assert_eq!(shell(&job.path, "echo text >new; cat new"), "text");
    job.unmount()
}

#[test]
fn a_replaced_file_keeps_its_owner_and_its_acl() -> Result<()> {
    for kind in ["file", "s3"] {
        let (source, gateway) = with_dataset(kind)?;
        let mount = source.mount(&["rw"]);
        let before =
            shell(&mount.path, "echo old >f; chown 1001:1002 f; chmod 600 f; setfacl -m u:1000:rw f; getfacl -n f");
        gateway.send("PUT", "/data/f", b"new")?.ok()?;
        assert_eq!(shell(&mount.path, "cat f; getfacl -n f"), format!("new{before}"), "{kind}");
        mount.unmount()?;
    }
    Ok(())
}

#[test]
fn a_bucket_in_the_host_name_is_served_or_refused() -> Result<()> {
    let (source, local) = (Source::new("file"), efc_testkit::scratch("curl")?);
    shell(source.dir.path(), "mkdir data logs; touch data/empty");
    let [data, logs] = ["data", "logs"].map(|name| format!("{name}=file://{}/{name}", source.dir.path().display()));
    let gateway = source.gateway(&["-o", "rw", "--domain", "known.test", &data, &logs])?;
    let ask = |host: &str, path: &str, more: &str| {
        shell(
            local.path(),
            &format!(
                "curl -s --noproxy '*' -w '%{{http_code}}' -H 'Host: {host}' 'http://{}{path}' {more}",
                gateway.addr
            ),
        )
    };
    assert!(ask("data.other.test", "/logs/a", "-X PUT -d x").contains("--domain other.test"));
    assert_eq!(
        [ask("data.known.test:80", "/logs/b", "-X PUT -d x"), ask("other.test", "/logs/c", "-X PUT -d x")],
        ["200"; 2]
    );
    assert_eq!(shell(source.dir.path(), "find . -type f | sort"), "./data/empty\n./data/logs/b\n./logs/c");
    // Without the bucket in the path, an upload at the top looks like a call on a bucket.
    shell(local.path(), "head -c 100000 /dev/zero >large");
    assert_eq!(ask("data.known.test", "/a%20b", "-X PUT --data-binary @large"), "200");
    // s5cmd writes the space as a plus.
    assert!(ask("data.known.test", "/copy", "-X PUT -H 'x-amz-copy-source: data/a+b'").ends_with("200"));
    assert_eq!(shell(source.dir.path(), "wc -c <data/copy"), "100000");
    // rclone gives a new file its time at home. It is newer than what a client has seen before.
    assert_eq!(ask("data.known.test", "/copy", "-X PUT -d x -H 'x-amz-meta-mtime: 1000000000'"), "200");
    assert_eq!(ask("data.known.test", "/copy", "-H 'If-Modified-Since: Wed, 01 Jan 2020 00:00:00 GMT'"), "x200");
    // These are what the AWS CRT, Trino, the AWS CLI and HdfsCLI rely on.
    assert!(ask("known.test", "/data/empty", "-r 0-9").ends_with("<ActualObjectSize>0</ActualObjectSize></Error>416"));
    assert_eq!(ask("known.test", "/data/empty", "-r -8"), "200");
    assert!(ask("known.test", "/data/empty?tagging", "").contains("<TagSet"));
    assert!(ask("known.test", "/data/none?tagging", "").contains("NoSuchKey"));
    assert!(ask("known.test", "/webhdfs/v1/data/none?op=LISTSTATUS", "").contains("does not exist"));
    Ok(())
}
