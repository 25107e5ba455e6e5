//! Tests the webhook that adds sidecars to pods, using the certificate and the sidecar definition
//! from the Helm chart.

use super::chart::{python, rendered};
use super::kubelet::TIMEOUT;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::get;
use axum::{Json, Router};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use efc_e2e::account::Account;
use efc_e2e::program;
use efc_testkit::port::Port;
use efc_testkit::process::Guarded;
use efc_testkit::scratch;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::fs;
use std::net::SocketAddr;
use std::process::Command;

/// The DNS name of the webhook's Service in the chart.
const HOST: &str = "t-efc-inject.efc.svc";

/// Returns a fake Kubernetes API with three claims. The volume of `data` needs a sidecar, the
/// volume of `other` does not, and `unbound` has no volume.
fn api() -> Router {
    let object = async |headers: HeaderMap, Path(path): Path<String>| {
        if headers.get("authorization").is_none_or(|value| value != Account::BEARER) {
            return Err(StatusCode::UNAUTHORIZED);
        }
        let volume = |attributes| json!({"spec": {"csi": {"driver": "csi.efc.io", "volumeAttributes": attributes}}});
        match path.as_str() {
            "namespaces/jobs/persistentvolumeclaims/data" => Ok(Json(json!({"spec": {"volumeName": "pv-1"}}))),
            "namespaces/jobs/persistentvolumeclaims/other" => Ok(Json(json!({"spec": {"volumeName": "pv-2"}}))),
            "namespaces/jobs/persistentvolumeclaims/unbound" => Ok(Json(json!({"spec": {}}))),
            "persistentvolumes/pv-1" => Ok(Json(volume(json!({"source": "s3://b", "sidecar": "true"})))),
            "persistentvolumes/pv-2" => Ok(Json(volume(json!({"source": "s3://b"})))),
            _ => Err(StatusCode::NOT_FOUND),
        }
    };
    Router::new().route("/api/v1/{*path}", get(object))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_webhook_adds_a_sidecar_to_pods_that_need_one() {
    let manifests = rendered(&["sidecars.webhook=true"]);
    let found = |kind: &str| {
        let is_it = |m: &&Value| m["kind"] == kind && m["metadata"]["name"] == "t-efc-inject";
        manifests.iter().find(is_it).expect(kind)
    };
    let (secret, container) = (&found("Secret")["data"], &found("ConfigMap")["data"]["sidecar.json"]);
    let decoded = |name: &str| STANDARD.decode(secret[name].as_str().expect(name)).expect("base64");

    let dir = scratch("inject").expect("dir");
    let at = |name: &str| dir.path().join(name);
    fs::create_dir(at("tls")).expect("mkdir");
    ["tls.crt", "tls.key"].iter().for_each(|name| fs::write(at("tls").join(name), decoded(name)).expect("write"));
    fs::write(at("sidecar.json"), container.as_str().expect("text")).expect("write");

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let api_port = listener.local_addr().expect("address").port();
    let account = Account::new().expect("account");
    let certificate = account.certificate();
    let server = tokio::spawn(async move { efc_trust::https::serve(listener, Some(&certificate), api()).await });

    let port = Port::lease().expect("port");
    let addr = SocketAddr::from(([127, 0, 0, 1], port.number()));
    let script = format!(
        "exec {} inject --listen {addr} --tls {} --container {}",
        program("efc").expect("program").display(),
        at("tls").display(),
        at("sidecar.json").display()
    );
    let mut webhook = Guarded::spawn("inject", account.pod(api_port, &script), dir.path()).expect("webhook");
    webhook.wait_port(port.number()).expect("serves");

    let authority = reqwest::Certificate::from_pem(&decoded("ca.crt")).expect("PEM");
    let client = reqwest::Client::builder().no_proxy().resolve(HOST, addr).tls_certs_only([authority]);
    let client = client.timeout(TIMEOUT).build().expect("client");
    let url = format!("https://{HOST}:{}", addr.port());
    assert!(client.get(format!("{url}/healthz")).send().await.expect("answer").status().is_success());
    let review = async |pod: Value| {
        let review = json!({"request": {"uid": "u", "namespace": "jobs", "object": pod}});
        let reply = client.post(&url).json(&review).send().await.expect("answer");
        let response = reply.json::<Value>().await.expect("JSON")["response"].clone();
        assert!(response["uid"] == "u" && response["allowed"] == true, "{response}");
        response
    };
    let changes = |response: &Value| {
        let patch = response["patch"].as_str().map(|patch| STANDARD.decode(patch).expect("base64"));
        patch.map(|patch| serde_json::from_slice::<Value>(&patch).expect("JSON"))
    };

    let inline = json!({"name": "v", "csi": {"driver": "csi.efc.io", "volumeAttributes": {"sidecar": "true"}}});
    let claim = |name: &str| json!({"name": "v", "persistentVolumeClaim": {"claimName": name}});
    let container: Value = serde_json::from_str(container.as_str().expect("text")).expect("JSON");
    let with = |volumes: Value| json!({"metadata": {"name": "p"}, "spec": {"volumes": volumes}});
    let annotated = json!({"metadata": {"annotations": {"csi.efc.io/sidecar": "true"}}, "spec": {}});
    for pod in [with(json!([inline])), with(json!([claim("other"), claim("data")])), annotated] {
        let changes = changes(&review(pod).await).expect("a patch");
        assert_eq!(changes[0]["value"], json!([container]), "{changes}");
        assert!(changes[1]["path"].as_str().is_some_and(|path| path.starts_with("/spec/volumes")), "{changes}");
    }
    let mut has_one = with(json!([inline]));
    has_one["spec"]["initContainers"] = json!([container]);
    let others = json!([claim("other"), claim("unbound"), claim("missing"), claim("../../secrets/key")]);
    for pod in [with(others), has_one, json!({"spec": {}})] {
        let response = review(pod).await;
        assert!(changes(&response).is_none() && response["warnings"].is_null(), "{response}");
    }

    // Without the API server, the webhook cannot inspect claims. It still admits the pod.
    server.abort();
    let _ = server.await;
    let response = review(with(json!([claim("data")]))).await;
    assert!(changes(&response).is_none() && response["warnings"][0].as_str().is_some(), "{response}");
    webhook.signal(Signal::SIGTERM).expect("send SIGTERM");
    assert!(webhook.wait_exit(TIMEOUT).is_some_and(|status| status.success()), "{}", webhook.log_tail());
}

/// Users who copy the example must get the same sidecar that the webhook would add.
#[test]
fn the_example_sidecar_matches_the_chart() {
    let to_json = "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(open(sys.argv[1])))))";
    let example = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../k8s/examples/sidecar.yaml");
    let json = Command::new(python("python")).args(["-c", to_json]).arg(example).output().expect("run");
    let example: Vec<Value> = serde_json::from_slice(&json.stdout).expect("JSON");
    let job = example.iter().find(|m| m["kind"] == "Job").expect("a Job");
    let theirs = &job["spec"]["template"]["spec"]["initContainers"][0];
    let manifests = rendered(&["sidecars.webhook=true"]);
    let ours = manifests.iter().find_map(|m| m["data"]["sidecar.json"].as_str()).expect("the container");
    let ours: Value = serde_json::from_str(ours).expect("JSON");
    for field in ["name", "image", "args", "restartPolicy", "startupProbe", "livenessProbe", "volumeMounts"] {
        assert_eq!(theirs[field], ours[field], "{field}");
    }
}
