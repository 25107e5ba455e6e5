//! Edge cases of writing to object stores: lost responses, competing writers, per-key failures,
//! request counts, stalled uploads and malformed responses.

use bytes::Bytes;
use efc_backend::Backend;
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::object::{self, ObjectBackend, copy_by_parts};
use efc_backend::objects::{Condition, DynObjects, Metadata, Objects, UploadId, UploadedPart};
use efc_common::node::Node;
use efc_common::source::{Secret, SecretRef, SourceSpec, StaticKeys};
use efc_common::{Error, Kind};
use efc_testkit::{Action, BucketQuirk, Fault, OssOptions, OssServer, assert_in_time};
use futures::TryStreamExt;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// Our test server, and a backend with all decorators connected to it.
struct WriteFixture {
    server: OssServer,
    origin: Connected,
    objects: DynObjects,
    url: &'static str,
    region: String,
}

pub(crate) fn spec(url: &str, endpoint: &str, more: &[(&str, &str)]) -> SourceSpec {
    let fixed = [("endpoint", endpoint)];
    let options = fixed.iter().chain(more).map(|(k, v)| (k.to_string(), v.to_string())).collect();
    SourceSpec::parse(url, options, SecretRef::Keys).expect("a source")
}

pub(crate) fn keys() -> StaticKeys {
    StaticKeys { id: "efckey".into(), secret: Secret::new("efcsecret"), token: Secret::default() }
}

async fn rig(options: OssOptions, more: &[(&str, &str)]) -> WriteFixture {
    let url = if options.dialect == efc_testkit::Dialect::Oss { "oss://bucket" } else { "s3://bucket" };
    let region = options.region.clone();
    // The server creates its own runtime, which is not allowed on a runtime thread.
    let server = std::thread::spawn(|| OssServer::start_with(options)).join().expect("a thread").expect("a server");
    server.create_bucket("bucket");
    let more: Vec<(&str, &str)> = [("region", region.as_str())].iter().chain(more).copied().collect();
    let origin = connect_counted(&spec(url, &server.endpoint(), &more), Some(&keys())).await.expect("connect");
    let objects = origin.objects.clone().expect("an object store");
    objects.limits().await.expect("limits");
    server.reset_stats();
    WriteFixture { server, origin, objects, url, region }
}

async fn both() -> [WriteFixture; 2] {
    [rig(OssOptions::s3(), &[]).await, rig(OssOptions::default(), &[]).await]
}

pub(crate) fn key(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

pub(crate) fn body(text: &'static str) -> Vec<Bytes> {
    vec![key(text)]
}

fn assert_kind<T: std::fmt::Debug>(answer: Result<T, Error>, kind: Kind) {
    match answer {
        Err(e) if e.is(kind) => {}
        other => panic!("expected {kind:?}, got {other:?}"),
    }
}

impl WriteFixture {
    /// Makes the server execute the next `op` request and then drop the response.
    fn lose(&self, op: &str) {
        self.server.fault(Fault::on(op, Action::Drop).times(1));
    }

    /// Makes the server reject the next `op` request with 503, without executing it.
    fn refuse(&self, op: &str) {
        self.server.fault(Fault::on(op, Action::Status { status: 503, code: String::new() }).times(1));
    }

    async fn put(&self, name: &'static str, text: &'static str, condition: Condition) -> Result<Node, Error> {
        self.objects.put(&key(name), body(text), &Metadata::default(), &condition).await
    }

    async fn assert_is(&self, node: &Node, text: &str) {
        assert_eq!(self.server.get("bucket", &node.locator).as_deref(), Some(text.as_bytes()));
        let now = self.origin.backend.getattr(&node.locator).await.expect("getattr");
        assert_eq!(now.version, node.version, "getattr must report the returned version");
    }
}

#[tokio::test]
async fn a_conditional_put_with_a_lost_response_is_applied_once() {
    for r in both().await {
        r.lose("put");
        let made = r.put("f", "one", Condition::Absent).await.expect("retry succeeds");
        r.assert_is(&made, "one").await;
        r.lose("put");
        let known = Condition::Version(made.version);
        let made = r.put("f", "two", known.clone()).await.expect("retry succeeds");
        r.assert_is(&made, "two").await;
        // O_EXCL requires a conflict even if another writer's object has identical content.
        r.refuse("put");
        r.server.put("bucket", "lock", "");
        assert_kind(r.put("lock", "", Condition::Absent).await, Kind::Conflict);
        assert_kind(r.put("f", "three", known).await, Kind::Conflict);
        r.assert_is(&made, "two").await;
    }
}

#[tokio::test]
async fn a_completion_with_a_lost_response_is_applied_once() {
    for r in both().await {
        for condition in [Condition::Absent, Condition::Any] {
            let f = key("f");
            let upload = r.objects.begin(&f, &Metadata::default()).await.expect("begin");
            let part = r.objects.part(&f, &upload, 1, body("bytes").into()).await.expect("part");
            r.lose("complete");
            let made = r.objects.complete(&f, &upload, &[part], &condition).await.expect("retry succeeds");
            r.assert_is(&made, "bytes").await;
            let (_, kept) = r.objects.head(&f).await.expect("head");
            assert!(kept.other.is_empty(), "{kept:?}");
        }
        // The upload is aborted before the retry, which must not mistake the existing object for
        // its result.
        let f = key("f");
        let upload = r.objects.begin(&f, &Metadata::default()).await.expect("begin");
        let part = r.objects.part(&f, &upload, 1, body("late").into()).await.expect("part");
        r.objects.abort(&f, &upload).await.expect("abort");
        r.refuse("complete");
        assert_kind(r.objects.complete(&f, &upload, &[part], &Condition::Any).await, Kind::NotFound);
        assert_eq!(r.server.get("bucket", "f").as_deref(), Some(&b"bytes"[..]));
    }
}

#[tokio::test]
async fn an_append_with_a_lost_response_is_applied_once() {
    let r = rig(OssOptions::default(), &[]).await;
    let (log, none) = (key("log"), Metadata::default());
    for (at, text, all) in [(0, "one ", "one "), (4, "two", "one two")] {
        r.lose("append");
        let node = r.objects.append(&log, at, body(text), &none).await.expect("retry succeeds");
        r.assert_is(&node, all).await;
    }
    r.refuse("append");
    assert_kind(r.objects.append(&log, 3, body("x"), &none).await, Kind::Conflict);
    r.refuse("append");
    assert_kind(r.objects.append(&log, 4, body("six"), &none).await, Kind::Conflict);
    assert_eq!(r.server.get("bucket", "log").as_deref(), Some(&b"one two"[..]));
}

#[tokio::test]
async fn the_probe_detects_stores_that_cannot_be_trusted_with_appends() {
    for quirk in [BucketQuirk::AppendOverwrites, BucketQuirk::AppendedNotCopied, BucketQuirk::Versioned] {
        let server = std::thread::spawn(OssServer::start).join().expect("a thread").expect("a server");
        server.create_bucket("bucket");
        server.set("bucket", quirk);
        let source = spec("oss://bucket", &server.endpoint(), &[("sig", "v1")]);
        let objects = connect_counted(&source, Some(&keys())).await.expect("connect").objects.expect("objects");
        assert!(!objects.limits().await.expect("limits").append, "{quirk:?}");
        assert!(server.keys("bucket").is_empty(), "{quirk:?}");
    }
}

#[tokio::test]
async fn a_copy_with_a_lost_response_is_applied_once() {
    for r in both().await {
        let f = r.put("f", "bytes", Condition::Any).await.expect("put");
        let from = (&f.locator, &f.version);
        let changed = Metadata { mode: Some(0o100_600), ..Metadata::default() };
        for metadata in [None, Some(&changed)] {
            let target = key(if metadata.is_some() { "with" } else { "without" });
            r.lose("copy");
            let made = r.objects.copy(from, &target, metadata, &Condition::Absent).await.expect("retry succeeds");
            r.assert_is(&made, "bytes").await;
            let (_, kept) = r.objects.head(&target).await.expect("head");
            assert_eq!((kept.mode, kept.other.len()), (metadata.and(changed.mode), 0));
        }
        r.lose("copy");
        let made = r.objects.copy(from, &f.locator, Some(&changed), &Condition::Any).await.expect("onto itself");
        r.assert_is(&made, "bytes").await;
        r.refuse("copy");
        r.server.put("bucket", "taken", "other");
        assert_kind(r.objects.copy(from, &key("taken"), None, &Condition::Absent).await, Kind::Conflict);
    }
}

#[tokio::test]
async fn content_md5_is_sent_once_the_bucket_requires_it() {
    let r = rig(OssOptions::s3(), &[]).await;
    r.server.set("bucket", BucketQuirk::Retained);
    let made = r.put("f", "one", Condition::Absent).await.expect("a whole object");
    r.assert_is(&made, "one").await;
    let (f, none) = (key("parts"), Metadata::default());
    let upload = r.objects.begin(&f, &none).await.expect("begin");
    let part = r.objects.part(&f, &upload, 1, body("bytes").into()).await.expect("part");
    let made = r.objects.complete(&f, &upload, &[part], &Condition::Any).await.expect("complete");
    r.assert_is(&made, "bytes").await;
    assert_eq!((r.server.stats().of("put"), r.server.stats().of("part")), (2, 1), "only one PUT is rejected");
}

#[tokio::test]
async fn reads_and_copies_work_if_listed_etags_differ() {
    let r = rig(OssOptions::s3(), &[]).await;
    r.server.set("bucket", BucketQuirk::OtherEtags);
    let backend = &r.origin.backend;
    let read = async |node: &Node| {
        let all = backend.read(&node.locator, &node.version, 0..node.attr.size).await?;
        Ok::<_, Error>(all.try_collect::<Vec<Bytes>>().await?.concat())
    };
    for name in ["d/f", "d/g"] {
        r.server.put("bucket", name, name);
        let listed = backend.lookup(&key("d/"), &name.as_bytes()[2..]).await.expect("lookup");
        assert_eq!(read(&listed).await.expect("read"), name.as_bytes());
        let fresh = backend.getattr(&listed.locator).await.expect("getattr");
        assert_eq!(fresh.version, listed.version, "an object that nobody changed has one version");
        r.objects.copy((&listed.locator, &listed.version), &key("copy"), None, &Condition::Any).await.expect("copy");
        assert_eq!(r.server.get("bucket", "copy").as_deref(), Some(name.as_bytes()));
        r.server.put("bucket", name, "new");
        assert_kind(read(&listed).await, Kind::Stale);
    }
}

/// Returns metadata with a storage class, encryption and a tag, using the store's header names.
fn storage_metadata(r: &WriteFixture) -> Metadata {
    let headers = match r.url {
        "s3://bucket" => [
            ("x-amz-storage-class", "STANDARD_IA"),
            ("x-amz-server-side-encryption", "aws:kms"),
            ("x-amz-server-side-encryption-aws-kms-key-id", "alias/team"),
            ("x-amz-tagging-count", "1"),
        ],
        _ => [
            ("x-oss-storage-class", "IA"),
            ("x-oss-server-side-encryption", "KMS"),
            ("x-oss-server-side-encryption-key-id", "team"),
            ("x-oss-tagging-count", "1"),
        ],
    };
    let headers = headers.map(|(name, value)| (name.to_string(), value.to_string())).into();
    Metadata { headers, content_type: Some("image/png".into()), ..Metadata::default() }
}

#[tokio::test]
async fn storage_settings_and_tags_survive_copies_and_overwrites() {
    for r in both().await {
        let (f, any, wanted) = (key("f"), Condition::Any, storage_metadata(&r));
        let node = r.objects.put(&f, body("bytes"), &wanted, &any).await.expect("put");
        r.server.tag("bucket", "f", "cost center", "a&b=c");
        let assert_kept = async |at: &'static str, what: &str| {
            let (_, found) = r.objects.head(&key(at)).await.expect("head");
            assert_eq!(found, wanted, "{what}");
        };
        assert_kept("f", "the initial put").await;
        let from = (&f, &node.version);
        r.objects.copy(from, &key("moved"), None, &any).await.expect("copy");
        assert_kept("moved", "a copy").await;
        copy_by_parts(&*r.objects, from, &key("large"), None, &any, 1 << 30).await.expect("copy");
        assert_kept("large", "a copy by parts").await;
        r.objects.copy(from, &f, Some(&wanted), &any).await.expect("copy");
        assert_kept("f", "other metadata").await;
        r.objects.put(&f, body("other"), &wanted, &any).await.expect("put");
        assert_kept("f", "other content").await;
        let upload = r.objects.begin(&f, &wanted).await.expect("begin");
        let part = r.objects.part(&f, &upload, 1, body("more").into()).await.expect("part");
        r.objects.complete(&f, &upload, &[part], &any).await.expect("complete");
        assert_kept("f", "content in parts").await;
    }
}

#[tokio::test]
async fn options_set_the_default_storage_class_and_encryption() {
    let options = [("storage_class", "STANDARD_IA"), ("sse_kms_key", "alias/mount")];
    let r = rig(OssOptions::s3(), &options).await;
    let kept = async |at: &'static str| r.objects.head(&key(at)).await.expect("head").1.headers;
    r.put("new", "x", Condition::Any).await.expect("put");
    let new = kept("new").await;
    assert_eq!(new["x-amz-storage-class"], "STANDARD_IA");
    assert_eq!(new["x-amz-server-side-encryption"], "aws:kms");
    assert_eq!(new["x-amz-server-side-encryption-aws-kms-key-id"], "alias/mount");
    let own = storage_metadata(&r);
    r.objects.put(&key("old"), body("x"), &own, &Condition::Any).await.expect("put");
    assert_eq!(kept("old").await["x-amz-server-side-encryption-aws-kms-key-id"], "alias/team", "keeps its key");
    let usual = [("x-amz-server-side-encryption".to_string(), "AES256".to_string())].into();
    let usual = Metadata { headers: usual, ..Metadata::default() };
    r.objects.put(&key("usual"), body("x"), &usual, &Condition::Any).await.expect("put");
    assert_eq!(kept("usual").await, new, "the options must override S3's default of AES256");
}

#[tokio::test]
async fn requester_pays_sends_the_payer_header() {
    let store = against(&[("requester_pays", "true")], |stream| {
        let mut reader = BufReader::new(stream);
        let lines = head(&mut reader)?;
        let pays = lines.iter().any(|l| l == "x-amz-request-payer: requester");
        let status = if pays { "200 OK" } else { "403 Forbidden" };
        let answer = format!("HTTP/1.1 {status}\r\nETag: \"e\"\r\nContent-Length: 0\r\n\r\n");
        reader.get_mut().write_all(answer.as_bytes())
    });
    store.put(&key("f"), Vec::new(), &Metadata::default(), &Condition::Any).await.expect("put");
}

#[tokio::test]
async fn writes_succeed_without_permission_for_tags() {
    for r in both().await {
        r.put("f", "one", Condition::Any).await.expect("put");
        r.server.tag("bucket", "f", "a", "b");
        let denied = Action::Status { status: 403, code: "AccessDenied".into() };
        r.server.fault(Fault::on("tagging", denied.clone()).times(1));
        let put = async || r.objects.put(&key("f"), body("two"), &storage_metadata(&r), &Condition::Any).await;
        put().await.expect("put without permission to read tags");
        r.server.tag("bucket", "f", "a", "b");
        r.server.fault(Fault::on("put", denied).times(1));
        put().await.expect("put without permission to write tags");
        assert_eq!(r.server.get("bucket", "f").as_deref(), Some(&b"two"[..]));
    }
}

#[tokio::test]
async fn a_small_write_is_one_request() {
    for r in both().await {
        let node = r.put("f", "bytes", Condition::Absent).await.expect("put");
        assert_eq!((r.server.stats().of("put"), r.server.stats().total()), (1, 1), "{:?}", r.server.stats());
        r.assert_is(&node, "bytes").await;
    }
}

#[tokio::test]
async fn the_probe_detects_that_versioned_oss_ignores_forbid_overwrite() {
    let server = std::thread::spawn(OssServer::start).join().expect("a thread").expect("a server");
    server.create_bucket("bucket");
    server.set("bucket", BucketQuirk::Versioned);
    let source = spec("oss://bucket/dir", &server.endpoint(), &[("sig", "v1")]);
    let objects = connect_counted(&source, Some(&keys())).await.expect("connect").objects.expect("objects");
    let limits = objects.limits().await.expect("limits");
    assert!(!limits.conditional && !limits.conditional_version, "{limits:?}");
    assert!(server.keys("bucket").is_empty(), "the probe left objects behind: {:?}", server.keys("bucket"));
    let put = |text| {
        let objects = &objects;
        async move { objects.put(&key("dir/f"), body(text), &Metadata::default(), &Condition::Absent).await }
    };
    put("one").await.expect("put");
    assert_kind(put("two").await, Kind::Conflict);
    assert_eq!(server.get("bucket", "dir/f").as_deref(), Some(&b"one"[..]));
}

#[tokio::test]
async fn conditional_writes_work_if_the_probe_is_denied() {
    let r = rig(OssOptions::s3(), &[]).await;
    let server = &r.server;
    server.fault(Fault::on("put", Action::Status { status: 403, code: String::new() }).keys(".efc/"));
    let fresh = connect_counted(&spec("s3://bucket", &server.endpoint(), &[]), Some(&keys())).await.expect("connect");
    let objects = fresh.objects.expect("objects");
    let limits = objects.limits().await.expect("limits");
    assert!(!limits.conditional, "{limits:?}");
    let put = |text| {
        let objects = &objects;
        async move { objects.put(&key("f"), body(text), &Metadata::default(), &Condition::Absent).await }
    };
    put("one").await.expect("put");
    assert_kind(put("two").await, Kind::Conflict);
}

#[tokio::test]
async fn conditions_hold_without_a_probe_if_deleting_is_denied() {
    let r = rig(OssOptions::s3(), &[]).await;
    let (server, none) = (&r.server, Metadata::default());
    let refuse = |op: &str, status: u16, code: &str| Fault::on(op, Action::Status { status, code: code.into() });
    server.fault(refuse("delete", 403, "AccessDenied"));
    let fresh = connect_counted(&spec("s3://bucket", &server.endpoint(), &[]), Some(&keys())).await.expect("connect");
    let objects = fresh.objects.expect("objects");
    // The store rejects the header itself.
    server.fault(refuse("put", 501, "NotImplemented").times(1));
    objects.put(&key("f"), body("one"), &none, &Condition::Absent).await.expect("put");
    // The other writer comes after the HEAD.
    server.fault(refuse("head", 404, "NoSuchKey").times(1));
    assert_kind(objects.put(&key("f"), body("two"), &none, &Condition::Absent).await, Kind::Conflict);
    // With Object Lock, the first upload is refused for another reason.
    server.fault(refuse("put", 400, "MissingContentMD5").times(1));
    server.fault(refuse("head", 404, "NoSuchKey").times(2));
    assert_kind(objects.put(&key("f"), body("three"), &none, &Condition::Absent).await, Kind::Conflict);
    assert_eq!(server.keys("bucket").len(), 1);
}

#[tokio::test]
async fn delete_reports_failures_per_key_and_retries_lost_batches() {
    for r in both().await {
        let names: Vec<String> = (0..2300).map(|i| format!("d/{i:04}")).collect();
        for name in &names {
            r.server.put("bucket", name, "x");
        }
        for i in [7, 1500] {
            r.server.lock("bucket", &names[i]);
        }
        r.server.fault(Fault::on("delete_many", Action::Drop).after(1).times(1));
        let locators: Vec<Bytes> = names.iter().cloned().map(Bytes::from).collect();
        let failed = r.objects.delete(&locators).await.expect("delete");
        assert_eq!(failed.iter().map(|(i, _)| *i).collect::<Vec<_>>(), [7, 1500], "{failed:?}");
        let kinds: Vec<Kind> = failed.iter().map(|(_, e)| e.kind()).collect();
        assert!(kinds.iter().all(|k| matches!(k, Kind::PermissionDenied | Kind::NotPermitted)), "{failed:?}");
        assert_eq!(r.server.keys("bucket").len(), 2);
        assert_eq!(r.server.stats().of("delete_many"), 4, "three batches, one of them twice");
    }
}

#[tokio::test]
async fn recursive_listings_are_paginated() {
    let r = rig(OssOptions::default(), &[]).await;
    let mut names: Vec<String> = (0..2500).map(|i| format!("d/{}/{i:04}", i % 7)).collect();
    names.sort();
    for name in &names {
        r.server.put("bucket", name, "x");
    }
    r.server.put("bucket", "d-outside", "x");
    let mut found = Vec::new();
    let mut from = None;
    loop {
        let page = r.objects.keys_below(&key("d/"), from).await.expect("keys");
        found.extend(page.entries.into_iter().map(|e| String::from_utf8(e.node.locator.to_vec()).expect("text")));
        from = page.next;
        if from.is_none() {
            break;
        }
    }
    assert_eq!(found, names);
    assert_eq!(r.server.stats().of("list"), 3);
}

#[tokio::test]
async fn open_uploads_are_paginated_and_limited_to_the_mounted_prefix() {
    for r in both().await {
        let plain = r.objects.clone();
        for i in 0..1100 {
            plain.begin(&Bytes::from(format!("dir/{:03}", i / 2)), &Metadata::default()).await.expect("begin");
        }
        plain.begin(&key("other"), &Metadata::default()).await.expect("begin");
        assert_eq!(plain.open_uploads().await.expect("uploads").len(), 1101);
        assert_eq!(r.server.stats().of("list_uploads"), 2);
        let url = format!("{}/dir", r.url);
        let below = spec(&url, &r.server.endpoint(), &[("region", &r.region)]);
        let below = connect_counted(&below, Some(&keys())).await.expect("connect").objects.expect("objects");
        let open = below.open_uploads().await.expect("uploads");
        assert_eq!(open.len(), 1100);
        let mut ids: Vec<_> = open.iter().map(|u| &u.id).collect();
        ids.sort_by(|a, b| a.0.cmp(&b.0));
        ids.dedup();
        assert_eq!(ids.len(), 1100, "an upload was listed twice");
    }
}

/// Starts a server that passes each connection to `serve`, and returns an undecorated client for
/// it.
fn against(
    more: &[(&str, &str)],
    mut serve: impl FnMut(TcpStream) -> std::io::Result<()> + Send + 'static,
) -> ObjectBackend {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = format!("http://{}", listener.local_addr().expect("its address"));
    // The thread runs until the process exits. Errors from clients that disconnect are ignored.
    std::thread::spawn(move || listener.incoming().flatten().for_each(|s| drop(serve(s))));
    object::connect(&spec("s3://bucket", &endpoint, more), Some(&keys())).expect("connect")
}

/// Reads the request line and the headers, whose names hyper sends in lower case.
pub(crate) fn head(reader: &mut impl BufRead) -> std::io::Result<Vec<String>> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        match line.trim_end() {
            "" => return Ok(lines),
            line => lines.push(line.to_string()),
        }
    }
}

fn length(lines: &[String]) -> usize {
    let value = lines.iter().find_map(|l| l.strip_prefix("content-length: ")).expect("a PUT or POST has a length");
    value.parse().expect("a number")
}

async fn put_large(store: &ObjectBackend, bytes: usize) -> Result<Node, Error> {
    let pieces = vec![Bytes::from(vec![7u8; 1 << 20]); bytes >> 20];
    store.put(&key("f"), pieces, &Metadata::default(), &Condition::Any).await
}

#[tokio::test]
async fn a_stalled_upload_times_out() {
    let options = [("timeout", "1s"), ("payload_hash", "false")];
    let mut held = Vec::new();
    let store = against(&options, move |stream| {
        // Keep the connection open without reading from it.
        held.push(stream);
        Ok(())
    });
    let began = Instant::now();
    let e = put_large(&store, 64 << 20).await.expect_err("stalled");
    assert!(e.is(Kind::Timeout), "{e}");
    assert!(began.elapsed() >= Duration::from_millis(900), "{:?}", began.elapsed());
    assert_in_time("giving up after timeout", began.elapsed(), Duration::from_secs(3));
}

#[tokio::test]
async fn a_slow_upload_does_not_time_out_while_it_makes_progress() {
    let options = [("timeout", "1s"), ("payload_hash", "false")];
    let store = against(&options, |stream| {
        // Read in small chunks, so that the server determines the upload's speed.
        let mut reader = BufReader::new(stream);
        let mut left = length(&head(&mut reader)?);
        let mut piece = vec![0u8; 512 << 10];
        while left > 0 {
            let n = left.min(piece.len());
            reader.read_exact(&mut piece[..n])?;
            left -= n;
            std::thread::sleep(Duration::from_millis(40));
        }
        reader.get_mut().write_all(b"HTTP/1.1 200 OK\r\nETag: \"e\"\r\nContent-Length: 0\r\n\r\n")
    });
    let began = Instant::now();
    let node = put_large(&store, 32 << 20).await.expect("a slow upload should succeed");
    assert_eq!(node.attr.size, 32 << 20);
    assert!(began.elapsed() > Duration::from_secs(2), "{:?}", began.elapsed());
}

#[tokio::test]
async fn an_empty_body_has_a_length() {
    let store = against(&[], |stream| {
        let mut reader = BufReader::new(stream);
        let lines = head(&mut reader)?;
        assert_eq!(length(&lines), 0);
        reader.get_mut().write_all(b"HTTP/1.1 200 OK\r\nETag: \"e\"\r\nContent-Length: 0\r\n\r\n")
    });
    store.put(&key("f"), Vec::new(), &Metadata::default(), &Condition::Any).await.expect("put");
}

/// Returns a client for a server that sends status 200 and `xml` whenever a document is expected.
fn responding_with(xml: &'static str) -> ObjectBackend {
    against(&[], move |stream| {
        let mut reader = BufReader::new(stream);
        let lines = head(&mut reader)?;
        let (method, bare) = (lines[0].split(' ').next().unwrap_or_default(), !lines[0].contains('?'));
        let plain_put = method == "PUT" && bare && !lines.iter().any(|l| l.starts_with("x-amz-copy-source"));
        if matches!(method, "PUT" | "POST") {
            reader.read_exact(&mut vec![0u8; length(&lines)])?;
        }
        let answer = match method {
            "HEAD" => {
                "200 OK\r\nETag: \"e\"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nContent-Length: 5\r\n\r\n"
                    .into()
            }
            "DELETE" => "204 No Content\r\n\r\n".into(),
            _ if plain_put => "200 OK\r\nETag: \"e\"\r\nContent-Length: 0\r\n\r\n".into(),
            _ => format!("200 OK\r\nContent-Length: {}\r\n\r\n{xml}", xml.len()),
        };
        let answer = format!("HTTP/1.1 {}", answer.replacen("\r\n", "\r\nConnection: close\r\n", 1));
        reader.get_mut().write_all(answer.as_bytes())
    })
}

#[tokio::test]
async fn status_200_with_an_error_document_is_an_error() {
    let upload = UploadId("u".into());
    let parts = [UploadedPart { number: 1, etag: b"e".to_vec() }];
    let version = Bytes::from([&[2u8][..], &5u64.to_le_bytes(), &0i64.to_le_bytes(), b"e"].concat());
    for (xml, kind) in [
        ("\n  \n<?xml version=\"1.0\"?><Error><Code>InternalError</Code></Error>", Kind::Unavailable),
        ("<Error><Code>SlowDown</Code><Message>m</Message></Error>", Kind::Unavailable),
        ("<Error><Code>AccessDenied</Code></Error>", Kind::PermissionDenied),
        ("<html>portal</html>", Kind::Corrupt),
        ("", Kind::Corrupt),
        ("<CompleteMultipartUploadResult><ETag>", Kind::Corrupt),
    ] {
        let store = responding_with(xml);
        assert_kind(store.complete(&key("f"), &upload, &parts, &Condition::Any).await, kind);
        let from = (&key("s"), &version);
        assert_kind(store.copy(from, &key("f"), None, &Condition::Any).await, kind);
        assert_kind(store.part_copy(&key("f"), &upload, 1, from, 0..5).await, kind);
        assert_kind(store.begin(&key("f"), &Metadata::default()).await, kind);
    }
}

#[tokio::test]
async fn a_put_response_without_an_etag_is_followed_by_a_head() {
    let store = against(&[], |stream| {
        let mut reader = BufReader::new(stream);
        let lines = head(&mut reader)?;
        let answer: &[u8] = if lines[0].starts_with("HEAD") {
            b"HTTP/1.1 200 OK\r\nConnection: close\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nContent-Length: 1\r\n\r\n"
        } else {
            let mut body = vec![0u8; length(&lines)];
            reader.read_exact(&mut body)?;
            b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
        };
        reader.get_mut().write_all(answer)
    });
    let node = store.put(&key("f"), body("x"), &Metadata::default(), &Condition::Any).await.expect("put");
    assert_eq!(node.attr.mtime.secs, 1_767_225_600);
    assert_eq!(store.getattr(&key("f")).await.expect("getattr"), node);
}
