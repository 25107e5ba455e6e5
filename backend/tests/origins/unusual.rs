//! Tests stores and networks that differ from the usual ones. A front server imitates each
//! deviation, and passes everything else to our S3 test server.

use crate::object_change::{body, head, key, keys, spec};
use crate::suite::content;
use bytes::Bytes;
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::objects::{Condition, DynObjects, Metadata, is_forbidden};
use efc_backend::tree::{NewKind, NewNode};
use efc_common::node::Node;
use efc_common::source::{SecretRef, SourceSpec};
use efc_common::{Kind, Result};
use efc_testkit::http::{Connection, HttpResponse};
use efc_testkit::{Action, Fault, Ganesha, OssOptions, OssServer, S3Target, scratch};
use futures::TryStreamExt;
use futures::future::try_join_all;
use parking_lot::Mutex;
use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

/// A request that has reached the front server.
struct Incoming {
    method: String,
    target: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
    store: S3Target,
}

impl Incoming {
    fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(n, _)| n == name).map_or("", |(_, value)| value)
    }

    /// Signs the request again and returns the test server's response.
    fn pass(&self) -> HttpResponse {
        let own = ["host", "authorization", "content-length", "x-amz-date", "x-amz-content-sha256"];
        let kept = self.headers.iter().map(|(n, v)| (n.as_str(), v.as_str())).filter(|(n, _)| !own.contains(n));
        let mut connection = Connection::open(self.store.authority()).expect("connect");
        let kept = Vec::from_iter(kept);
        self.store.request_on(&mut connection, &self.method, &self.target, &kept, &self.body).expect("a response")
    }
}

fn refusal(status: u16, code: &str) -> HttpResponse {
    HttpResponse { status, headers: Vec::new(), body: format!("<Error><Code>{code}</Code></Error>").into() }
}

fn with(mut response: HttpResponse, name: &str, value: impl ToString) -> HttpResponse {
    response.headers.retain(|(n, _)| n != name);
    response.headers.push((name.into(), value.to_string()));
    response
}

fn store() -> OssServer {
    let server = std::thread::spawn(|| OssServer::start_with(OssOptions::s3())).join().expect("a thread");
    server.inspect(|server| server.create_bucket("bucket")).expect("a server")
}

/// Serves each connection on its own thread until the process exits.
fn listen(serve: impl Fn(TcpStream) -> std::io::Result<()> + Send + Sync + 'static) -> SocketAddr {
    let (listener, serve) = (TcpListener::bind("127.0.0.1:0").expect("a port"), Arc::new(serve));
    socket2::SockRef::from(&listener).set_recv_buffer_size(32 << 10).expect("a small buffer");
    let address = listener.local_addr().expect("its address");
    std::thread::spawn(move || {
        for (stream, serve) in listener.incoming().flatten().zip(std::iter::repeat(serve)) {
            std::thread::spawn(move || serve(stream));
        }
    });
    address
}

/// Starts a front server and returns its endpoint. It breaks a connection instead of serving more
/// than `requests` on it.
fn front_for(
    requests: usize,
    store: &OssServer,
    rule: impl Fn(Incoming) -> HttpResponse + Send + Sync + 'static,
) -> String {
    let store = store.target();
    let address = listen(move |stream| {
        let mut reader = BufReader::new(stream);
        for _ in 0..requests {
            let lines = head(&mut reader)?;
            let [method, target] = [0, 1].map(|i| lines[0].split(' ').nth(i).unwrap_or_default().to_string());
            let headers = lines.iter().filter_map(|l| l.split_once(": ")).map(|(n, v)| (n.into(), v.into())).collect();
            let mut request = Incoming { method, target, headers, body: Vec::new(), store: store.clone() };
            request.body.resize(request.header("content-length").parse().unwrap_or(0), 0);
            reader.read_exact(&mut request.body)?;
            let is_head = request.method == "HEAD";
            let mut response = rule(request);
            let body = std::mem::take(&mut response.body);
            if !is_head {
                response = with(response, "content-length", body.len());
            }
            let headers = String::from_iter(response.headers.iter().map(|(n, v)| format!("{n}: {v}\r\n")));
            let head = format!("HTTP/1.1 {} X\r\n{headers}\r\n", response.status);
            reader.get_mut().write_all(&[head.as_bytes(), if is_head { b"" } else { &body }].concat())?;
        }
        head(&mut reader).map(drop)
    });
    format!("http://{address}")
}

fn front(store: &OssServer, rule: impl Fn(Incoming) -> HttpResponse + Send + Sync + 'static) -> String {
    front_for(usize::MAX, store, rule)
}

/// Starts a relay whose connections share about 1.6 MB/s towards `to`. Also returns the number of
/// bytes that it has passed on.
fn slow_line(to: SocketAddr) -> (SocketAddr, Arc<Mutex<usize>>) {
    let sent = Arc::new(Mutex::new(0));
    let line = sent.clone();
    let address = listen(move |mut near| {
        let mut far = TcpStream::connect(to)?;
        let (mut from, mut back) = (far.try_clone()?, near.try_clone()?);
        std::thread::spawn(move || std::io::copy(&mut from, &mut back));
        let mut piece = [0; 16 << 10];
        while let bytes @ 1.. = near.read(&mut piece)? {
            let mut turn = line.lock();
            *turn += bytes;
            std::thread::sleep(Duration::from_nanos(600) * bytes as u32);
            parking_lot::MutexGuard::unlock_fair(turn);
            far.write_all(&piece[..bytes])?;
        }
        Ok(())
    });
    (address, sent)
}

async fn connect(url: &str, endpoint: &str, more: &[(&str, &str)]) -> (Connected, DynObjects) {
    let more = [&[("retry_timeout", "5s")], more].concat();
    let origin = connect_counted(&spec(url, endpoint, &more), Some(&keys())).await.expect("connect");
    (origin.clone(), origin.objects.expect("an object store"))
}

async fn read(origin: &Connected, node: &Node, from: u64) -> Result<Vec<u8>> {
    let stream = origin.backend.read(&node.locator, &node.version, from..node.attr.size).await?;
    Ok(stream.try_collect::<Vec<Bytes>>().await?.concat())
}

/// Writes, lists, reads, copies and deletes.
async fn work(url: &str, endpoint: &str, store: &OssServer) {
    let (origin, objects) = connect(url, endpoint, &[]).await;
    origin.backend.root().await.expect("root");
    let (f, none) = (key("d/f +ü"), Metadata::default());
    let node = objects.put(&f, body("bytes"), &none, &Condition::Absent).await.expect("put");
    let again = objects.put(&f, body("other"), &none, &Condition::Absent).await;
    assert!(again.as_ref().is_err_and(|e| e.is(Kind::Conflict)), "{again:?}");
    let found = origin.backend.lookup(&key("d/"), &f[2..]).await.expect("lookup");
    assert_eq!(read(&origin, &found, 1).await.expect("read"), b"ytes");
    objects.copy((&f, &node.version), &key("g"), None, &Condition::Absent).await.expect("copy");
    assert_eq!(store.get("bucket", "g").expect("the copy"), "bytes");
    assert!(objects.delete(&[f, key("g")]).await.expect("delete").is_empty());
    assert_eq!(store.keys("bucket").len(), 0);
}

const IMPATIENT: [(&str, &str); 2] = [("timeout", "1s"), ("retry_timeout", "1s")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_that_share_a_slow_line_are_sent_once() {
    let store = store();
    let (line, sent) = slow_line(store.addr());
    let (_, objects) = connect("s3://bucket", &format!("http://{line}"), &IMPATIENT).await;
    // Each body fits in its socket's buffer, and takes longer than both timeouts to leave it.
    let (data, none, parted) = (Bytes::from(content(1, 1 << 20)), Metadata::default(), key("parted"));
    let upload = objects.begin(&parted, &none).await.expect("begin");
    let parts = try_join_all((1..=5).map(|number| objects.part(&parted, &upload, number, vec![data.clone()].into())));
    let whole = key("whole");
    tokio::try_join!(parts, objects.put(&whole, vec![data.clone()], &none, &Condition::Any)).expect("uploads");
    assert!(store.get("bucket", "whole") == Some(data));
    assert_eq!(*sent.lock() >> 19, 12, "half MiBs sent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nfs_writes_that_share_a_slow_line_are_sent_once() {
    let dir = scratch("slow").expect("scratch");
    let server = Ganesha::start(dir.path()).expect("ganesha");
    let direct = SourceSpec::parse(&server.url(), Default::default(), SecretRef::Anonymous).expect("a source");
    let (line, sent) = slow_line(direct.endpoint.parse().expect("an address"));
    let port = server.mount_port().to_string();
    let options = [("mount_port", &port[..])].into_iter().chain(IMPATIENT).map(|(k, v)| (k.into(), v.into())).collect();
    let spec = SourceSpec::parse(&format!("nfs://{line}{}", direct.path), options, SecretRef::Anonymous);
    let origin = connect_counted(&spec.expect("a source"), None).await.expect("connect");
    let (tree, root) = (origin.tree.expect("a tree"), origin.backend.root().await.expect("root"));
    let new = NewNode { kind: NewKind::File, mode: 0o644, uid: 0, gid: 0 };
    let data = Bytes::from(content(1, 1 << 20));
    let write = async |name: u8| {
        let node = tree.create(&root.locator, &[name], &new).await?;
        let file = tree.open(&node.locator, true).await?;
        file.write(0, data.clone()).await.map(|_| file)
    };
    // There are more writers than connections, so some calls wait behind others.
    try_join_all((b'a'..=b'f').map(write)).await.expect("writes");
    assert!(std::fs::read(dir.path().join("f")).expect("the file") == data);
    assert_eq!(*sent.lock() >> 19, 12, "half MiBs sent");
}

#[tokio::test]
async fn our_own_bandwidth_limit_does_not_time_an_upload_out() {
    let store = store();
    let options = [IMPATIENT[0], IMPATIENT[1], ("bandwidth", "100KiB")];
    let (_, objects) = connect("s3://bucket", &store.endpoint(), &options).await;
    objects.put(&key("f"), vec![vec![1; 300 << 10].into()], &Metadata::default(), &Condition::Any).await.expect("put");
    assert_eq!(store.stats().of("put"), 1);
}

#[tokio::test]
async fn a_store_that_fails_after_every_upload_is_given_up() {
    let store = store();
    store.fault(Fault::on("put", Action::Status { status: 500, code: String::new() }));
    let (_, objects) = connect("s3://bucket", &format!("http://{}", slow_line(store.addr()).0), &IMPATIENT).await;
    let failed = objects.put(&key("f"), vec![vec![1; 600 << 10].into()], &Metadata::default(), &Condition::Any).await;
    assert!(failed.is_err_and(|e| e.is(Kind::Timeout)));
    assert!((2..10).contains(&store.stats().of("put")), "{:?}", store.stats());
}

#[tokio::test]
async fn a_store_may_break_every_connection_that_is_used_again() {
    let store = store();
    work("s3://bucket", &front_for(1, &store, |r| r.pass()), &store).await;
    assert_eq!(store.stats().of("initiate"), 3, "the probe should run once");
}

#[tokio::test]
async fn other_requests_do_not_keep_the_connections_of_downloads_open() {
    let (store, seen) = (store(), Arc::new(Mutex::new(Vec::new())));
    let noted = seen.clone();
    let endpoint = front(&store, move |r| {
        noted.lock().push((std::thread::current().id(), r.method == "GET"));
        r.pass()
    });
    work("s3://bucket", &endpoint, &store).await;
    let seen = seen.lock();
    assert!(seen.iter().all(|(connection, is_get)| !seen.contains(&(*connection, !is_get))), "{seen:?}");
}

#[tokio::test]
async fn a_store_may_lack_batch_deletion() {
    for (status, code) in [(400, "NotImplemented"), (405, "MethodNotAllowed"), (400, "MalformedXML"), (403, "")] {
        let (store, deleted) = (store(), Arc::new(Mutex::new(Vec::new())));
        let seen = deleted.clone();
        let endpoint = front(&store, move |r| match r.target.ends_with("?delete") {
            true => refusal(status, code),
            false => {
                seen.lock().push(r.target.clone());
                r.pass()
            }
        });
        let names = ["d/", "d/e/", "d/e/f", "d/g"];
        names.iter().for_each(|name| store.put("bucket", name, ""));
        let (_, objects) = connect("s3://bucket", &endpoint, &[]).await;
        assert!(objects.delete(&names.map(key)).await.expect(code).is_empty());
        assert_eq!(store.keys("bucket").len(), 0);
        assert_eq!(deleted.lock()[2..], ["/bucket/d/e/", "/bucket/d/"], "markers go last, the deepest first");
    }
}

#[tokio::test]
async fn a_store_may_know_only_the_first_version_of_listings() {
    for rejects in [false, true] {
        let store = store();
        let names = ["a b", "a+b", "b/1", "b/2", "b/3", "c", "d/1", "e%20", "ü"];
        names.iter().for_each(|name| store.put("bucket", name, "x"));
        let endpoint = front(&store, move |mut r| {
            if rejects && r.target.contains("list-type") {
                return refusal(400, "InvalidArgument");
            }
            r.target = r.target.replace("&list-type=2", "").replace("max-keys=1000", "max-keys=1");
            r.pass()
        });
        let (origin, objects) = connect("s3://bucket", &endpoint, &[]).await;
        for (is_recursive, wanted) in [(true, &names[..]), (false, &["a b", "a+b", "b/", "c", "d/", "e%20", "ü"])] {
            let (root, mut from, mut found) = (Bytes::new(), None, Vec::new());
            loop {
                let page =
                    if is_recursive { objects.keys_below(&root, from) } else { origin.backend.list(&root, from) };
                let page = page.await.expect("a page");
                found.extend(page.entries.into_iter().map(|e| e.node.locator));
                from = page.next;
                if from.is_none() {
                    break;
                }
            }
            found.sort();
            assert_eq!(found, wanted);
        }
    }
}

#[tokio::test]
async fn files_have_the_stored_bytes_whether_a_store_packs_or_unpacks() {
    for is_stored_packed in [true, false] {
        let store = store();
        store.put("bucket", "f", "stored");
        let endpoint = front(&store, move |mut r| {
            let accepts = r.header("accept-encoding").contains("gzip");
            if r.target != "/bucket/f" {
                return r.pass();
            }
            let mut response = if accepts == is_stored_packed {
                r.pass()
            } else {
                r.headers.retain(|(name, _)| name != "range");
                with(HttpResponse { body: "transcoded".into(), ..r.pass() }, "content-length", 10)
            };
            response.headers.extend(accepts.then(|| ("content-encoding".into(), "gzip".into())));
            response
        });
        let (origin, objects) = connect("s3://bucket", &endpoint, &[]).await;
        let (node, metadata) = objects.head(&key("f")).await.expect("head");
        assert_eq!((node.attr.size, metadata.headers.contains_key("content-encoding")), (6, is_stored_packed));
        assert_eq!(origin.backend.getattr(&key("f")).await.expect("getattr").version, node.version);
        assert_eq!(read(&origin, &node, 0).await.expect("all"), b"stored");
        assert_eq!(read(&origin, &node, 2).await.expect("a range"), b"ored");
    }
}

#[tokio::test]
async fn an_endpoint_may_have_a_path_and_a_bucket_a_tenant() {
    let store = store();
    let endpoint = front(&store, |mut r| {
        let Some(rest) = r.target.strip_prefix("/storage/v1/team%3AData") else { return refusal(404, "NoSuchBucket") };
        r.target = format!("/bucket{rest}");
        r.headers.iter_mut().for_each(|(_, value)| *value = value.replace("/team:Data/", "/bucket/"));
        r.pass()
    });
    work("s3://team:Data", &format!("{endpoint}/storage/v1/"), &store).await;
}

#[tokio::test]
async fn a_temporary_redirect_is_followed_to_the_same_key_only() {
    let store = store();
    let redirect = |location: String| with(refusal(307, "TemporaryRedirect"), "location", location);
    // The test server verifies that the signature covers its own address.
    let home = store.endpoint();
    work("s3://bucket", &front(&store, move |r| redirect(format!("{home}{}", r.target))), &store).await;
    let portal =
        front(&store, move |r| if r.target == "/login" { refusal(200, "") } else { redirect("/login".into()) });
    for (endpoint, text) in [(portal, "elsewhere"), (front(&store, move |r| redirect(r.target)), "in a circle")] {
        let failed = connect("s3://bucket", &endpoint, &[]).await.1.delete(&[key("f")]).await.expect("delete");
        assert!(failed.len() == 1 && failed[0].1.message().contains(text), "{failed:?}");
    }
}

#[tokio::test]
async fn an_endpoint_without_tls_is_named_at_once() {
    let store = store();
    let (origin, _) = connect("s3://bucket", &store.addr().to_string(), &[]).await;
    let e = origin.backend.root().await.expect_err("no TLS");
    assert!(e.is(Kind::Invalid) && e.message().ends_with(&format!("endpoint={}", store.endpoint())), "{e}");
    assert_eq!(origin.counters.stats().retries, 0);
}

#[tokio::test]
async fn requests_are_signed_with_the_time_of_a_store_that_refuses_ours() {
    let (hours, now) = (Duration::from_secs(7200), SystemTime::now());
    for theirs in [now + hours, now - hours] {
        let (store, refused) = (store(), Arc::new(AtomicUsize::new(0)));
        let count = refused.clone();
        let endpoint = front(&store, move |r| {
            let [first, last] = [theirs - hours / 8, theirs + hours / 8].map(efc_testkit::sign::amz_date);
            if (&first[..]..&last[..]).contains(&r.header("x-amz-date")) {
                return r.pass();
            }
            count.fetch_add(1, Relaxed);
            with(refusal(403, "RequestTimeTooSkewed"), "date", httpdate::fmt_http_date(theirs))
        });
        work("s3://bucket", &endpoint, &store).await;
        assert_eq!(refused.load(Relaxed), 1);
    }
}

#[tokio::test]
async fn a_forbidden_object_has_the_attributes_of_its_listing() {
    let store = store();
    store.put("bucket", "f", "bytes");
    for (status, code) in [(403, "AccessDenied"), (400, "InvalidRequest"), (403, "SignatureDoesNotMatch")] {
        let body = format!("<Error><Code>{code}</Code><Message>Server Side Encryption</Message></Error>");
        let refused = HttpResponse { status, headers: Vec::new(), body: body.into() };
        let endpoint = front(&store, move |r| if r.target.contains('?') { r.pass() } else { refused.clone() });
        let (origin, _) = connect("s3://bucket", &endpoint, &[]).await;
        let found = origin.backend.getattr(&key("f")).await;
        assert_eq!(found.is_ok(), code != "SignatureDoesNotMatch", "{found:?}");
        let Ok(node) = found else { continue };
        assert_eq!(node.attr.size, 5);
        assert!(read(&origin, &node, 0).await.is_err_and(|e| is_forbidden(&e)));
        assert!(origin.backend.getattr(&key("g")).await.is_err_and(|e| e.is(Kind::NotFound)));
    }
}
