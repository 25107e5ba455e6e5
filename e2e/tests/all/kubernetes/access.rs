//! Tests that an inline volume opens a dataset only for the service accounts that RBAC names.

use super::kubelet::PersistentVolume;
use super::rig;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use efc_e2e::account::Account;
use serde_json::{Value, json};
use std::fs;
use tonic::Code;

const TOKEN_PREFIX: &str = "token-of-";

/// Returns a fake Kubernetes API. `reader` may read the dataset `d`, and `writer` may write it. The
/// token of `foreign` is valid, but not for the driver's audience.
fn api() -> Router {
    let reply = |headers: HeaderMap, status: Value| match headers.get("authorization") {
        Some(bearer) if bearer == Account::BEARER => Ok((StatusCode::CREATED, Json(json!({"status": status})))),
        _ => Err(StatusCode::UNAUTHORIZED),
    };
    let identify = async move |headers: HeaderMap, Json(review): Json<Value>| {
        let status = match review["spec"]["token"].as_str().and_then(|token| token.strip_prefix(TOKEN_PREFIX)) {
            None => json!({"error": "invalid bearer token"}),
            Some("foreign") => json!({"authenticated": true, "user": {"username": "reader"}}),
            Some(name) => {
                json!({"authenticated": true, "user": {"username": name}, "audiences": review["spec"]["audiences"]})
            }
        };
        reply(headers, status)
    };
    let authorize = async move |headers: HeaderMap, Json(review): Json<Value>| {
        let grants = |(user, verb): (&str, &str)| {
            let resource = json!({"group": "efc.io", "resource": "datasets", "name": "d", "verb": verb});
            review["spec"]["user"] == user && review["spec"]["resourceAttributes"] == resource
        };
        reply(headers, json!({"allowed": grants(("reader", "read")) || grants(("writer", "write"))}))
    };
    Router::new()
        .route("/apis/authentication.k8s.io/v1/tokenreviews", post(identify))
        .route("/apis/authorization.k8s.io/v1/subjectaccessreviews", post(authorize))
}

/// Returns an inline volume of a pod that has `token`.
fn inline(source: &str, token: Option<&str>) -> PersistentVolume {
    let mut volume = PersistentVolume::new("inline", source);
    volume.attributes.insert("csi.storage.k8s.io/ephemeral".into(), "true".into());
    let tokens = token.map(|token| json!({"csi.efc.io": {"token": token}}).to_string());
    volume.attributes.extend(tokens.map(|tokens| ("csi.storage.k8s.io/serviceAccount.tokens".into(), tokens)));
    volume
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inline_volume_opens_only_the_datasets_of_its_service_account() {
    let (cluster, data, mut kubelet, source) = rig().await;
    fs::write(data.path().join("f"), "content").expect("write");
    for name in ["d", "other"] {
        cluster.efc(&["dataset", "create", name, &source]).expect("dataset");
    }
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let account = Account::new().expect("account");
    kubelet.driver_env = account.env(listener.local_addr().expect("address").port());
    kubelet.replace_driver().expect("driver");
    let certificate = account.certificate();
    let server = tokio::spawn(async move { efc_trust::https::serve(listener, Some(&certificate), api()).await });
    // The first call may still use the connection to the previous driver.
    let _ = kubelet.identity.probe(efc_proto::csi::ProbeRequest {}).await;

    for (source, token, readonly, why) in [
        ("dataset://d", None, true, "tokenRequests"),
        ("dataset://d", Some("forged"), true, "does not accept the pod's token"),
        ("dataset://d", Some("token-of-foreign"), true, "does not accept the pod's token"),
        ("dataset://d", Some("token-of-stranger"), true, "stranger may not read dataset `d`"),
        ("dataset://other", Some("token-of-reader"), true, "reader may not read dataset `other`"),
        ("dataset://other/d", Some("token-of-reader"), true, "reader may not read dataset `other`"),
        ("dataset://d", Some("token-of-reader"), false, "reader may not write dataset `d`"),
    ] {
        let volume = inline(source, token);
        let refusal = kubelet.publish(&volume, "refused", readonly).await.expect_err(why);
        assert!(refusal.code() == Code::PermissionDenied && refusal.message().contains(why), "{refusal:?}");
        assert!(!refusal.message().contains(TOKEN_PREFIX) && !kubelet.target(&volume, "refused").exists());
    }

    let mut with_sidecar = inline("nfs://nas/export", Some("token-of-reader"));
    with_sidecar.attributes.insert("sidecar".into(), "true".into());
    let volumes = kubelet.dir.path().join("pods/refused/volumes");
    fs::create_dir_all(volumes.join("kubernetes.io~empty-dir/efc-sidecar")).expect("mkdir");
    let refusal = kubelet.publish(&with_sidecar, "refused", true).await.expect_err("a sidecar can read everything");
    assert!(refusal.message().contains("reader may not read all datasets"), "{refusal:?}");

    let (reader, writer) =
        (inline("dataset://d", Some("token-of-reader")), inline("dataset://d", Some("token-of-writer")));
    let read_only = kubelet.publish(&reader, "reader", true).await.expect("publish");
    assert_eq!(fs::read_to_string(read_only.join("f")).expect("read"), "content");
    assert_eq!(fs::write(read_only.join("new"), "").expect_err("read-only").raw_os_error(), Some(libc::EROFS));
    let writable = kubelet.publish(&writer, "writer", false).await.expect("publish");
    fs::write(writable.join("new"), "written").expect("write");
    assert_eq!(fs::read_to_string(data.path().join("new")).expect("read"), "written");

    // Without the API server, running pods keep their volumes, and new pods have to wait.
    server.abort();
    let _ = server.await;
    kubelet.publish(&reader, "reader", true).await.expect("publish again");
    let late = kubelet.publish(&reader, "late", true).await.expect_err("nobody can check the pod");
    assert_eq!(late.code(), Code::Unavailable, "{late:?}");
    kubelet.unpublish(&reader, "reader").await.expect("unpublish");
    kubelet.unpublish(&writer, "writer").await.expect("unpublish");
    kubelet.wait_unmounted().expect("no mounts");
}
