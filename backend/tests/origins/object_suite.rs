//! Runs the shared read suite against object stores.
//!
//! The stores are our OSS test server (which verifies V1 and V4 signatures), its S3 mode, MinIO,
//! SeaweedFS, moto and the emulators of Azure and Google. Our server is also tested with injected
//! faults. Tests specific to object stores are in `object_wire.rs`.

use crate::suite::{self, BackingStore};
use efc_backend::connect::connect_counted;
use efc_common::source::{SecretRef, SourceSpec};
use efc_testkit::{Emulator, Minio, Moto, OssOptions, OssServer, Weed};

/// Direct access to our test server's storage, bypassing HTTP.
struct DirectStore<'a>(&'a OssServer);

impl BackingStore for DirectStore<'_> {
    fn put(&self, path: &[u8], data: &[u8]) {
        self.0.put("bucket", path, data.to_vec());
    }

    fn overwrite(&self, _path: &[u8], _data: &[u8]) -> bool {
        false
    }

    fn mkdir(&self, path: &[u8]) -> bool {
        self.0.put("bucket", [path, b"/"].concat(), Vec::new());
        true
    }

    fn symlink(&self, _path: &[u8], _target: &[u8]) {
        unreachable!("object stores have no symbolic links");
    }

    fn set_xattr(&self, _path: &[u8], _name: &str, _value: &[u8]) {
        unreachable!("object stores have no extended attributes");
    }

    fn accepts(&self, _name: &[u8]) -> bool {
        true
    }
}

type PutFn<'a> = dyn Fn(&[u8], &[u8]) -> anyhow::Result<()> + Sync + 'a;

/// A real server, filled through its own API.
struct Remote<'a> {
    put: &'a PutFn<'a>,
    /// Whether the server treats a backslash as a slash, as SeaweedFS does.
    folds_backslashes: bool,
}

impl BackingStore for Remote<'_> {
    fn put(&self, path: &[u8], data: &[u8]) {
        (self.put)(path, data).expect("put");
    }

    fn overwrite(&self, _path: &[u8], _data: &[u8]) -> bool {
        false
    }

    fn mkdir(&self, path: &[u8]) -> bool {
        self.put(&[path, b"/"].concat(), b"");
        true
    }

    fn symlink(&self, _path: &[u8], _target: &[u8]) {
        unreachable!("object stores have no symbolic links");
    }

    fn set_xattr(&self, _path: &[u8], _name: &str, _value: &[u8]) {
        unreachable!("object stores have no extended attributes");
    }

    fn accepts(&self, name: &[u8]) -> bool {
        let text = std::str::from_utf8(name).is_ok_and(|n| !n.chars().any(char::is_control));
        text && !(self.folds_backslashes && name.contains(&b'\\'))
    }
}

async fn run(url: &str, options: &[(&str, &str)], store: &dyn BackingStore, faults: bool) {
    let mut options: std::collections::BTreeMap<String, String> =
        options.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
    if faults {
        options.insert("fault".into(), "error=0.05,short=0.05,reset=0.05,seed=20".into());
    }
    let spec = SourceSpec::parse(url, options, SecretRef::Keys).expect("a source");
    let keys = crate::objects_suite::keys_for(&spec);
    let origin = connect_counted(&spec, Some(&keys)).await.expect("connect");
    suite::run(origin.backend, store).await;
    let stats = origin.counters.stats();
    assert_eq!(faults, stats.retries > 20, "{stats:?}");
}

/// Starts our test server on a separate thread, because it cannot create its runtime inside ours.
fn start(options: OssOptions) -> OssServer {
    let server = std::thread::spawn(|| OssServer::start_with(options)).join().expect("a thread");
    let server = server.expect("a server");
    server.create_bucket("bucket");
    server
}

async fn oss(sig: &str, faults: bool) {
    let server = start(OssOptions::default());
    let options = [("endpoint", server.endpoint()), ("region", "cn-hangzhou".into()), ("sig", sig.into())];
    let options: Vec<(&str, &str)> = options.iter().map(|(k, v)| (*k, v.as_str())).collect();
    run("oss://bucket/", &options, &DirectStore(&server), faults).await;
    assert_eq!(server.stats().of("head_bucket"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oss_v4_passes_the_read_suite() {
    oss("v4", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oss_v1_passes_the_read_suite_with_faults() {
    oss("v1", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn s3_passes_the_read_suite() {
    let server = start(OssOptions::s3());
    run("s3://bucket/", &[("endpoint", &server.endpoint())], &DirectStore(&server), false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seaweedfs_passes_the_read_suite() {
    let server = Weed::start().expect("weed");
    let target = server.target();
    target.create_bucket("bucket").expect("bucket");
    let endpoint = target.endpoint.clone();
    run(
        "s3://bucket/",
        &[("endpoint", &endpoint)],
        &Remote { put: &|key, data| target.put("bucket", key, data), folds_backslashes: true },
        false,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moto_passes_the_read_suite() {
    let server = Moto::start().expect("moto");
    let target = server.target();
    target.create_bucket("bucket").expect("bucket");
    let endpoint = target.endpoint.clone();
    run(
        "s3://bucket/",
        &[("endpoint", &endpoint)],
        &Remote { put: &|key, data| target.put("bucket", key, data), folds_backslashes: false },
        false,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minio_passes_the_read_suite() {
    let server = Minio::start().expect("minio");
    let target = server.target();
    let endpoint = target.endpoint.clone();
    run(
        "s3://bucket/",
        &[("endpoint", &endpoint)],
        &Remote { put: &|key, data| target.put("bucket", key, data), folds_backslashes: false },
        false,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn azurite_passes_the_read_suite() {
    let server = Emulator::azure().expect("azurite");
    let store = Remote { put: &|key, data| server.put(key, data), folds_backslashes: true };
    run("az://bucket/", &[("endpoint", &server.endpoint)], &store, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_google_emulator_passes_the_read_suite() {
    let server = Emulator::google().expect("an emulator");
    let store = Remote { put: &|key, data| server.put(key, data), folds_backslashes: false };
    run("gs://bucket/", &[("endpoint", &server.endpoint)], &store, false).await;
}
