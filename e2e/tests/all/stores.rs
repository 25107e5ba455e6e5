//! Mounts Azure, Google Cloud Storage and the Hugging Face Hub. The backend suites test the clouds'
//! calls, and these tests their credentials and their way through the workers.

use crate::snapshots::{assert_same, fill};
use anyhow::Result;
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
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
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
    commits: AtomicU64,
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
