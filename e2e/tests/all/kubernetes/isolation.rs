//! Tests that a pod does not get the rights of its node, nor a user of the node those of a pod.

use super::kubelet::PersistentVolume;
use super::{read, rig};
use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::routing::get;
use serde_json::json;
use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use tonic::Code;

const TOKEN: &str = "token-of-the-node";

/// Serves a metadata service, and a store that refuses everything. Returns the address and the
/// requests that the store has seen.
async fn serve_metadata_and_store() -> (String, Arc<Mutex<String>>) {
    let token = json!({"access_token": TOKEN, "expires_in": 3600, "expires_on": "4000000000"}).to_string();
    let seen = Arc::new(Mutex::new(String::new()));
    let log = seen.clone();
    let store = async move |request: Request| {
        *log.lock().expect("lock") += &format!("{} {:?}\n", request.uri(), request.headers());
        StatusCode::FORBIDDEN
    };
    let app = Router::new().route("/computeMetadata/{*rest}", get(token.clone())).route("/msi", get(token));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let address = listener.local_addr().expect("address").to_string();
    tokio::spawn(axum::serve(listener, app.fallback(store)).into_future());
    (address, seen)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inline_volume_never_sends_a_token_of_its_node() {
    let ((_cluster, _data, mut kubelet, _), (address, seen)) = (rig().await, serve_metadata_and_store().await);
    let keys = "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN OSS_ACCESS_KEY_ID OSS_ACCESS_KEY_SECRET \
        OSS_SESSION_TOKEN HF_TOKEN";
    kubelet.driver_env = Vec::from_iter(keys.split_whitespace().map(|name| (name, TOKEN.into())));
    let open =
        ["gs://b", "az://b", "hf://a/b", "s3://b", "oss://b"].map(|url| format!("{url} endpoint=http://{address}"));
    kubelet.driver_env.push(("EFC_INLINE_SOURCES", open.join(",")));
    kubelet.driver_env.push(("GCE_METADATA_HOST", address.clone()));
    kubelet.driver_env.push(("IDENTITY_ENDPOINT", format!("http://{address}/msi")));
    kubelet.replace_driver().expect("driver");
    // The first call may still use the connection to the previous driver.
    let _ = kubelet.identity.probe(efc_proto::csi::ProbeRequest {}).await;

    let mut leaks = Vec::new();
    for (source, more) in [("gs://b", ""), ("az://b", ""), ("hf://a/b", ""), ("s3://b", ""), ("oss://b", "sig=v1")] {
        let mut volume = PersistentVolume::new("v", source);
        // A PersistentVolume comes from an administrator, who may lend the node's identity.
        for (is_inline, secret) in [(false, ""), (true, ""), (true, "secret=env"), (true, "secret=role")] {
            volume.attributes.insert("options".into(), format!("ro,endpoint=http://{address},{more},{secret}"));
            volume.attributes.insert("csi.storage.k8s.io/ephemeral".into(), is_inline.to_string());
            let refusal = kubelet.publish(&volume, "p", true).await.expect_err("the store refuses");
            let requests = std::mem::take(&mut *seen.lock().expect("lock"));
            if requests.contains(TOKEN) == is_inline {
                leaks.push(format!("{source}, inline: {is_inline}, {secret}: {requests}"));
            } else if leaks.is_empty() && is_inline {
                let cure = if secret == "secret=role" { "use a PersistentVolume" } else { "name a Secret" };
                assert!(refusal.code() == Code::PermissionDenied && refusal.message().contains(cure), "{refusal}");
            }
        }
    }
    assert!(leaks.is_empty(), "{leaks:#?}");

    for (source, options) in [("s3://other", format!("endpoint=http://{address}")), ("nfs://127.0.0.1/x", "ro".into())]
    {
        let mut volume = PersistentVolume::new("unlisted", source);
        volume.attributes.insert("options".into(), options);
        volume.attributes.insert("csi.storage.k8s.io/ephemeral".into(), "true".into());
        let refusal = kubelet.publish(&volume, "p", true).await.expect_err("a refusal");
        assert!(refusal.code() == Code::PermissionDenied && refusal.message().contains("inlineSources"), "{refusal}");
        assert_eq!(*seen.lock().expect("lock"), "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_opens_no_source_that_does_not_check_it() {
    let (_cluster, _data, kubelet, _) = rig().await;
    let store = tokio::task::block_in_place(efc_testkit::Moto::start).expect("moto");
    let target = store.target();
    let endpoint = format!("endpoint={}", target.endpoint);
    let create = format!("curl -sf --noproxy '*' -X PUT {}/careless", target.endpoint);
    efc_e2e::run_in(std::path::Path::new("/"), "sh", &["-c", &create]);
    for (source, options) in [
        ("s3://careless", endpoint.clone()),
        ("s3://careless", format!("{endpoint},secret=anonymous")),
        ("nfs://127.0.0.1/x", "ro".into()),
    ] {
        let mut volume = PersistentVolume::new("unlisted", source);
        volume.attributes.insert("options".into(), options);
        volume.attributes.insert("csi.storage.k8s.io/ephemeral".into(), "true".into());
        volume.secrets = [("akId".into(), "any".into()), ("akSecret".into(), "thing".into())].into();
        let refusal = kubelet.publish(&volume, "p", true).await.expect_err("a refusal");
        assert!(refusal.code() == Code::PermissionDenied && refusal.message().contains("inlineSources"), "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_gets_no_cached_data_of_another_namespace() {
    let (_cluster, _data, mut kubelet, _) = rig().await;
    let store = tokio::task::block_in_place(efc_e2e::s3_with_bucket);
    store.put("b", "f", "text");
    kubelet.driver_env = Vec::from_iter(store.target().env().into_iter().map(|(name, value)| (name, value.into())));
    kubelet.replace_driver().expect("driver");
    // The first call may still use the connection to the previous driver.
    let _ = kubelet.identity.probe(efc_proto::csi::ProbeRequest {}).await;

    let mut fetches = Vec::new();
    for (pod, namespace) in [("first", "red"), ("second", "red"), ("third", "blue")] {
        let mut volume = PersistentVolume::new(pod, "s3://b");
        volume.attributes.insert("options".into(), format!("ro,endpoint={},region=us-east-1", store.endpoint()));
        volume.attributes.insert("csi.storage.k8s.io/ephemeral".into(), "true".into());
        volume.attributes.insert("csi.storage.k8s.io/pod.namespace".into(), namespace.into());
        let target = kubelet.publish(&volume, pod, true).await.expect("publish");
        assert_eq!(read(&target.join("f")), "text");
        fetches.push(store.stats().of("get"));
    }
    assert_eq!(fetches, [1, 1, 2]);
    tokio::task::block_in_place(|| drop(store));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_of_a_node_reaches_nothing_of_its_volumes() {
    let (_cluster, data, kubelet, source) = rig().await;
    let (node, chmod) = (kubelet.dir.path(), |dir: &Path, mode| {
        fs::create_dir_all(dir).and_then(|()| fs::set_permissions(dir, fs::Permissions::from_mode(mode))).expect("dir")
    });
    // Kubelet closes its own directory. Somebody has left `shared` open.
    [("", 0o755), ("pods", 0o750), ("run/shared", 0o755)].iter().for_each(|(dir, mode)| chmod(&node.join(dir), *mode));
    chmod(data.path(), 0o777);
    fs::write(data.path().join("f"), "content").expect("write");
    let mut volume = PersistentVolume::new("v", &source);
    volume.stage_secrets = HashMap::from([("akId".into(), "id".into()), ("akSecret".into(), "secret".into())]);
    kubelet.stage(&volume).await.expect("stage");
    assert_eq!(read(&kubelet.publish(&volume, "p", false).await.expect("publish").join("f")), "content");

    let mut find = Command::new("timeout");
    find.args(["60", "find"]).args(["run", "pods", "csi.sock", "supervisor.sock"]).current_dir(node);
    find.args("-writable -o -readable ! -type s".split(' ')).uid(65534).gid(65534);
    assert_eq!(String::from_utf8_lossy(&find.output().expect("find").stdout), "run\n");
    assert_eq!(fs::metadata(node.join("run/shared")).expect("shared").permissions().mode() & 0o777, 0o700);
    kubelet.unpublish(&volume, "p").await.expect("unpublish");
    kubelet.wait_unmounted().expect("no mounts");
}
