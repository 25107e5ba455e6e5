//! Mounts Azure, Google Cloud Storage and the Hugging Face Hub. The backend suites test the clouds'
//! calls, and these tests their credentials and their way through the workers.

use crate::snapshots::{assert_same, fill};
use anyhow::Result;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use axum::Router;
use axum::extract::{Path as Segments, Request};
use axum::http::header::{AUTHORIZATION, CONTENT_RANGE, RANGE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect};
use axum::routing::get;
use efc_e2e::{Cluster, Mount, WorkerSpec, within};
use efc_testkit::emulators::{AZURE_KEY, azure_sas};
use efc_testkit::{Emulator, scratch};
use serde_json::json;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(200);

/// Starts a cluster whose worker is as if on another host, so that it uses only the keys it gets.
fn cluster() -> Result<Cluster> {
    Cluster::start(1, &[WorkerSpec { memory: "128MiB".into(), remote: true, ..WorkerSpec::default() }])
}

fn read(path: PathBuf) -> std::io::Result<String> {
    within(TIMEOUT, move || fs::read_to_string(path))
}

#[test]
fn azure_keeps_a_tree_with_an_account_key_or_a_signature() -> Result<()> {
    let (store, cluster, want) = (Emulator::azure()?, cluster()?, scratch("want")?);
    let connection = format!("AccountName={};AccountKey={};BlobEndpoint={}", AZURE_KEY.0, AZURE_KEY.1, store.endpoint);
    let (sas, endpoint) = (azure_sas(), format!("endpoint={}", store.endpoint));
    let writer =
        Mount::start("az://bucket/top", &[&cluster.option(), "rw", &endpoint], &[("AZURE_STORAGE_SAS_TOKEN", &sas)])?;
    for root in [want.path().to_path_buf(), writer.path.clone()] {
        within(TIMEOUT, move || {
            fill(&root, 4)?;
            fs::write(root.join("a/parts"), vec![3; 17 << 20])?;
            fs::rename(root.join("a"), root.join("moved"))?;
            fs::rename(root.join("a.txt"), root.join("block"))?;
            Ok::<_, anyhow::Error>(fs::remove_dir_all(root.join("many"))?)
        })?;
    }
    writer.unmount()?;
    let reader = Mount::start(
        "az://bucket/top",
        &[&cluster.option(), "workers_only"],
        &[("AZURE_STORAGE_CONNECTION_STRING", &connection)],
    )?;
    assert_same(want.path(), &reader.path);
    reader.finish(&[])
}

#[test]
fn the_folders_of_blobfuse_are_directories() -> Result<()> {
    let (store, cluster, sas) = (Emulator::azure()?, cluster()?, azure_sas());
    for folder in ["a", "a/cat", "a/empty", "gone", "void"] {
        let headers =
            [("x-ms-blob-type", "BlockBlob"), ("x-ms-meta-hdi_isfolder", "true"), ("x-ms-meta-Name", "other")];
        efc_testkit::http::request_with("PUT", &format!("{}/bucket/{folder}?{sas}", store.endpoint), &headers, b"")?
            .ok()?;
    }
    ["a/cat/1", "a/cat.txt"].iter().try_for_each(|key| store.put(key.as_bytes(), b"x"))?;
    let tree = |mode: &str, script: &str| {
        let options = [&*cluster.option(), mode, &format!("endpoint={}", store.endpoint)];
        let mount = Mount::start("az://bucket", &options, &[("AZURE_STORAGE_SAS_TOKEN", &sas)])?;
        let script = format!("{script}; find * -printf '%p:%y\\n' | LC_ALL=C sort | xargs");
        let found = efc_e2e::run_in(&mount.path, "timeout", &["100", "sh", "-ec", &script]).stdout;
        mount.unmount().map(|()| String::from_utf8_lossy(&found).into_owned())
    };
    let moved = "b/cat.txt:f b/cat/1:f b/cat:d b/empty:d b:d c:d\n";
    assert_eq!(tree("rw", "test -d a/empty; mv a b; mv void c; rmdir gone")?, moved);
    assert_eq!(tree("ro", "true")?, moved);
    Ok(())
}

/// Serves `app` until the runtime is dropped. Returns its URL too.
fn serve(app: Router) -> Result<(tokio::runtime::Runtime, String)> {
    let runtime = tokio::runtime::Runtime::new()?;
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
    let url = format!("http://{}", listener.local_addr()?);
    runtime.spawn(async move { axum::serve(listener, app).await });
    Ok((runtime, url))
}

#[test]
fn google_is_read_with_a_token_of_the_metadata_service() -> Result<()> {
    static TOKENS: AtomicU64 = AtomicU64::new(0);
    let token = || async {
        json!({"access_token": format!("t{}", TOKENS.fetch_add(1, Relaxed)), "expires_in": 3600}).to_string()
    };
    let (_service, url) =
        serve(Router::new().route("/computeMetadata/v1/instance/service-accounts/default/token", get(token)))?;
    let (store, cluster) = (Emulator::google()?, cluster()?);
    store.put(b"top/dir/a b", b"text")?;
    let env = [("STORAGE_EMULATOR_HOST", &*store.endpoint), ("GCE_METADATA_HOST", url.trim_start_matches("http://"))];
    let mount = Mount::start("gs://bucket/top", &[&cluster.option(), "workers_only"], &env)?;
    assert_eq!((read(mount.path.join("dir/a b"))?, TOKENS.load(Relaxed)), ("text".into(), 1));
    crate::snapshots::assert_fails(
        Mount::start("gs://bucket", &[&cluster.option(), "rw"], &env),
        "cannot be written to",
    );
    mount.finish(&[])
}

/// The state of a [`private_hub`].
#[derive(Default)]
pub(crate) struct HubState {
    /// How often the branch has moved.
    pub(crate) commits: AtomicU64,
    downloads: AtomicU64,
}

/// A private repository whose branch can move, which the real Hub does not offer. Each file holds
/// the name of its commit.
fn private_hub(cdn: String, state: &'static HubState) -> Router {
    let revision = move |Segments(name): Segments<String>| async move {
        let sha = if name == "refs/pr/1" { format!("{:040}", 1 + state.commits.load(Relaxed)) } else { name };
        json!({"sha": sha, "lastModified": "2026-01-02T03:04:05.000Z"}).to_string()
    };
    let tree = |Segments(commit): Segments<String>, request: Request| async move {
        let file = |name| json!([{"type": "file", "path": name, "oid": commit, "size": 40}]).to_string();
        match request.uri().query() {
            None => {
                ([("link", "<https://elsewhere.example/tree?cursor=2>; rel=\"next\"")], file("first")).into_response()
            }
            Some(_) => file("second").into_response(),
        }
    };
    let file = move |Segments((commit, _)): Segments<(String, String)>| async move {
        Redirect::temporary(&format!("{cdn}/{commit}"))
    };
    let check = async |request: Request, next: axum::middleware::Next| match request.headers().get(AUTHORIZATION) {
        Some(token) if token == "Bearer hf_test" => next.run(request).await,
        _ => StatusCode::UNAUTHORIZED.into_response(),
    };
    let routes = Router::new()
        .route("/api/models/org/model/revision/{name}", get(revision))
        .route("/api/models/org/model/tree/{commit}", get(tree));
    routes.route("/org/model/resolve/{commit}/{file}", get(file)).layer(axum::middleware::from_fn(check))
}

/// Serves [`private_hub`] and its CDN until the runtimes are dropped. Returns its URL too.
pub(crate) fn serve_hub(state: &'static HubState) -> Result<([tokio::runtime::Runtime; 2], String)> {
    let download = move |Segments(commit): Segments<String>, headers: HeaderMap| async move {
        assert!(!headers.contains_key(AUTHORIZATION) && headers[RANGE] == "bytes=0-39");
        state.downloads.fetch_add(1, Relaxed);
        (StatusCode::PARTIAL_CONTENT, [(CONTENT_RANGE, "bytes 0-39/40")], commit)
    };
    let (cdn, url) = serve(Router::new().route("/{commit}", get(download)))?;
    let (hub, url) = serve(private_hub(url, state))?;
    Ok(([cdn, hub], url))
}

#[test]
fn a_mount_of_the_hub_stays_on_its_commit_and_keeps_its_token_from_the_cdn() -> Result<()> {
    let state: &HubState = Box::leak(Box::default());
    let ((_hub, hub), cluster) = (serve_hub(state)?, cluster()?);
    let options = [&*cluster.option(), "prefetch=off", "workers_only"];
    let mount =
        |token| Mount::start("hf://org/model@refs%2Fpr%2F1", &options, &[("HF_ENDPOINT", &hub), ("HF_TOKEN", token)]);
    crate::snapshots::assert_fails(mount("wrong"), "set HF_TOKEN");
    let (one, other, commit) = (mount("hf_test")?, mount("hf_test")?, |n| format!("{n:040}"));
    assert_eq!([read(one.path.join("first"))?, read(other.path.join("first"))?], [commit(1), commit(1)]);
    assert_eq!(state.downloads.load(Relaxed), 1);
    state.commits.store(1, Relaxed);
    one.kill_server();
    let later = mount("hf_test")?;
    assert_eq!([read(one.path.join("second"))?, read(later.path.join("second"))?], [commit(1), commit(2)]);
    [one, other, later].into_iter().try_for_each(Mount::unmount)
}

#[test]
fn the_real_hub_can_be_mounted() -> Result<()> {
    let cluster = cluster()?;
    match Mount::start(
        "hf://sentence-transformers/all-MiniLM-L6-v2",
        &[&cluster.option(), "prefetch=off", "retry_timeout=10s"],
        &[],
    ) {
        Err(e) if format!("{e:#}").contains("cannot read from") => {
            eprintln!("LEFT OUT: the Hub cannot be reached: {e:#}")
        }
        mount => {
            let mount = mount?;
            assert!(read(mount.path.join("1_Pooling/config.json"))?.contains("word_embedding_dimension"));
            mount.unmount()?;
        }
    }
    Ok(())
}

/// The test's server is the proxy too, so no request leaves this host.
#[test]
fn a_redirect_leads_neither_to_the_hosts_services_nor_away_with_a_token() -> Result<()> {
    static REACHED: AtomicU64 = AtomicU64::new(0);
    // The endpoint's path names the host to which it redirects.
    let redirect = async |request: Request| {
        let path = request.uri().path().strip_prefix("/to/").and_then(|path| path.split_once('/'));
        let Some((host, rest)) = path else {
            REACHED.fetch_add(1, Relaxed);
            return StatusCode::FORBIDDEN.into_response();
        };
        let host = host.replace("%3A", ":").replace("%5B", "[").replace("%5D", "]");
        Redirect::temporary(&format!("http://{host}/{rest}")).into_response()
    };
    let (_server, url) = serve(Router::new().fallback(redirect))?;
    let env = [("http_proxy", &*url), ("HTTP_PROXY", &url), ("no_proxy", ""), ("NO_PROXY", "")];
    let env = [&env[..], &[("GOOGLE_OAUTH_ACCESS_TOKEN", "t"), ("AZURE_STORAGE_SAS_TOKEN", "sig=t")]].concat();
    let hosts = ["169.254.169.254", "%5B::ffff:a9fe:a9fe%5D", "metadata.google.internal", &url["http://".len()..]];
    let guarded = hosts.iter().flat_map(|host| ["hf://a/b", "s3://b"].map(|source| (source, *host, "anonymous")));
    let mut followed = Vec::new();
    for (source, host, secret) in guarded.chain([("gs://b", "192.0.2.2", "env"), ("az://b", "192.0.2.2", "env")]) {
        let options = format!("endpoint=http://192.0.2.1/to/{host},secret={secret},retry_timeout=5s");
        let refusal = format!("{:#}", Mount::start(source, &[&options], &env).err().expect("no store"));
        if REACHED.swap(0, Relaxed) > 0 || !refusal.contains("check endpoint=") {
            followed.push(format!("{source} to {host}: {refusal}"));
        }
    }
    assert!(followed.is_empty(), "{followed:#?}");
    Ok(())
}

/// What an [`open_hub`] has sent, and how it behaves.
#[derive(Default)]
struct OpenHub {
    downloads: AtomicU64,
    is_down: AtomicBool,
    is_damaged: AtomicBool,
}

/// Serves a repository whose commits differ only in `README`. It ignores ranges, and names no
/// length.
fn open_hub(state: &'static OpenHub) -> Router {
    let content = |commit: &str, name: &str| match name {
        "weights" => Vec::from_iter((0..9u32 << 20).map(|n| (n % 251) as u8)),
        _ => commit.into(),
    };
    let hash = |algorithm, bytes: &[u8]| efc_common::id::hex(digest(algorithm, bytes).as_ref());
    let tree = move |Segments(commit): Segments<String>| async move {
        let oid = hash(&SHA1_FOR_LEGACY_USE_ONLY, format!("blob 40\0{commit}").as_bytes());
        let lfs = json!({"oid": hash(&SHA256, &content("", "weights"))});
        let weights = json!({"type": "file", "path": "weights", "oid": "a".repeat(40), "size": 9 << 20, "lfs": lfs});
        json!([{"type": "file", "path": "README", "oid": oid, "size": 40}, weights]).to_string()
    };
    let revision =
        async |Segments(sha): Segments<String>| json!({"sha": sha, "lastModified": "2026-01-02T03:04:05Z"}).to_string();
    let file = move |Segments((commit, name)): Segments<(String, String)>| async move {
        let mut bytes = content(&commit, &name);
        state.downloads.fetch_add((name == "weights").into(), Relaxed);
        bytes[9] ^= u8::from(state.is_damaged.load(Relaxed));
        axum::body::Body::from_stream(futures::stream::iter([Ok::<_, std::io::Error>(bytes)]))
    };
    let check = move |request: Request, next: axum::middleware::Next| async move {
        match state.is_down.load(Relaxed) {
            true => (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "300")]).into_response(),
            false => next.run(request).await,
        }
    };
    let routes = Router::new()
        .route("/api/models/org/model/revision/{name}", get(revision))
        .route("/api/models/org/model/tree/{commit}", get(tree));
    routes.route("/org/model/resolve/{commit}/{file}", get(file)).layer(axum::middleware::from_fn(check))
}

#[test]
fn commits_share_their_cached_files_and_outlast_the_hub() -> Result<()> {
    let state: &OpenHub = Box::leak(Box::default());
    let ((_hub, hub), cluster, local) = (serve(open_hub(state))?, cluster()?, scratch("copy")?);
    let (url, endpoint) = (|n: u8| format!("hf://org/model@{n:040}"), format!("endpoint={hub}"));
    let mount = |n| {
        Mount::start(&url(n), &[&cluster.option(), "prefetch=off", "timeout=3s", "retry_timeout=5s", &endpoint], &[])
    };
    let downloads = |n| {
        let (mount, before) = (mount(n)?, state.downloads.load(Relaxed));
        let weights = mount.path.join("weights");
        assert!(within(TIMEOUT, || fs::read(weights))?.into_iter().eq((0..9u32 << 20).map(|n| (n % 251) as u8)));
        assert_eq!(read(mount.path.join("README"))?, format!("{n:040}"));
        mount.unmount().map(|()| state.downloads.load(Relaxed) - before)
    };
    assert!(downloads(1)? > 0 && downloads(2)? == 0);
    let copy = |to| {
        crate::sync::report(&[&url(1), &local.path().join(to).display().to_string(), "--source-option", &endpoint])
    };
    assert_eq!(copy("right")?["unverified"], 0);
    state.is_damaged.store(true, Relaxed);
    crate::snapshots::assert_fails(copy("wrong"), "2 paths could not");
    state.is_down.store(true, Relaxed);
    assert_eq!(downloads(2)?, 0);
    crate::snapshots::assert_fails(mount(3), "limits our request rate");
    Ok(())
}

/// What a [`signing_hub`] has answered, and how it behaves.
#[derive(Default)]
struct SigningHub {
    questions: AtomicU64,
    refusals: AtomicU64,
    downloads: AtomicU64,
    /// Whether an address for any range is refused.
    needs_range: bool,
}

const SIGNED_BYTES: usize = 16 << 20;
/// The first address for all ranges expires after this many downloads.
const EARLY_DOWNLOADS: u64 = 5;

/// Serves a renamed repository, which redirects to addresses that are signed for the range of the
/// question. Each byte of its file is the number of its MiB.
fn signing_hub(state: &'static SigningHub) -> Router {
    let range_in =
        |headers: &HeaderMap| headers.get(RANGE).map_or("any", |range| range.to_str().expect("text")).to_owned();
    let period = || u64::from(state.downloads.load(Relaxed) >= EARLY_DOWNLOADS);
    let revision = async || json!({"sha": "a".repeat(40), "lastModified": "2026-01-02T03:04:05Z"}).to_string();
    let tree = async || json!([{"type": "file", "path": "weights", "oid": "1", "size": SIGNED_BYTES}]).to_string();
    let sign = move |headers: HeaderMap| async move {
        state.questions.fetch_add(1, Relaxed);
        Redirect::temporary(&format!("/cdn/{}/{}", period(), range_in(&headers)))
    };
    let download = move |Segments((signed_in, signed)): Segments<(u64, String)>, headers: HeaderMap| async move {
        let range = range_in(&headers);
        if signed != range && (signed != "any" || state.needs_range) {
            state.refusals.fetch_add(1, Relaxed);
            return StatusCode::FORBIDDEN.into_response();
        }
        if signed == "any" && signed_in < period() {
            return StatusCode::FORBIDDEN.into_response();
        }
        state.downloads.fetch_add(1, Relaxed);
        let (first, last) = range["bytes=".len()..].split_once('-').expect("a range");
        let [first, last] = [first, last].map(|offset| offset.parse::<usize>().expect("an offset"));
        let bytes = signed_content(first..last + 1);
        (StatusCode::PARTIAL_CONTENT, [(CONTENT_RANGE, format!("bytes {first}-{last}/{SIGNED_BYTES}"))], bytes)
            .into_response()
    };
    Router::new()
        .route("/api/models/org/model/revision/{name}", get(revision))
        .route("/api/models/org/model/tree/{commit}", get(tree))
        .route("/org/model/resolve/{commit}/weights", get(async || Redirect::temporary("/renamed")))
        .route("/renamed", get(sign))
        .route("/cdn/{period}/{range}", get(download))
}

fn signed_content(range: std::ops::Range<usize>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for mib in range.start >> 20..range.end.div_ceil(1 << 20) {
        bytes.extend(vec![mib as u8; range.end.min((mib + 1) << 20) - range.start.max(mib << 20)]);
    }
    bytes
}

#[test]
fn a_hub_that_signs_ranges_is_asked_for_one_address_for_all_of_them() -> Result<()> {
    for needs_range in [false, true] {
        let state: &SigningHub = Box::leak(Box::new(SigningHub { needs_range, ..SigningHub::default() }));
        let (_server, hub) = serve(signing_hub(state))?;
        let cluster = cluster()?;
        // Without read-ahead, there are enough ranges for an address to expire.
        let options = [&*cluster.option(), "prefetch=off", "readahead=0", "workers_only", &format!("endpoint={hub}")];
        let mount = Mount::start("hf://org/model", &options, &[])?;
        let weights = mount.path.join("weights");
        assert!(within(TIMEOUT, || fs::read(weights))? == signed_content(0..SIGNED_BYTES));
        mount.unmount()?;
        assert_eq!(state.refusals.load(Relaxed), u64::from(needs_range));
        let questions = state.questions.load(Relaxed);
        assert!(needs_range || questions == 3, "{questions} questions");
    }
    Ok(())
}
