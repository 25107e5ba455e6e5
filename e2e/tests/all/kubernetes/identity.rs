//! Tests volumes that have no stored key, because the pod's service account assumes a role.

use super::credentials::{assert_not_logged, device, write};
use super::kubelet::{Kubelet, PersistentVolume, TIMEOUT};
use super::sidecar::SidecarPod;
use super::{read, rig};
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use axum::extract::Query;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use efc_e2e::wait_for;
use efc_testkit::Minio;
use efc_testkit::oss::{Identity, OssServer};
use serde_json::json;
use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpListener;
use tokio::task::block_in_place;

const AWS: &str = "sts.amazonaws.com";
const ALIBABA: &str = "sts.aliyuncs.com";
/// The life of a short token in seconds. MinIO's keys expire with their token.
const SHORT: i64 = 16;

/// Serves the routes that `app` returns for the server's URL, and returns that URL.
async fn serve(app: impl FnOnce(&str) -> Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listen");
    let url = format!("http://{}", listener.local_addr().expect("address"));
    tokio::spawn(axum::serve(listener, app(&url)).into_future());
    url
}

/// An OIDC issuer, as the Kubernetes API server is one.
struct Issuer {
    url: String,
    key: EcdsaKeyPair,
}

impl Issuer {
    async fn start() -> Issuer {
        let key = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key");
        let (x, y) = key.public_key().as_ref()[1..].split_at(32);
        let keys = json!({"keys": [
            {"kty": "EC", "crv": "P-256", "alg": "ES256", "kid": "k", "x": BASE64.encode(x), "y": BASE64.encode(y)},
        ]});
        let url = serve(|url| {
            let about = json!({"issuer": url, "jwks_uri": format!("{url}/keys")});
            Router::new().route("/about", get(Json(about))).route("/keys", get(Json(keys)))
        });
        Issuer { url: url.await, key }
    }

    fn token(&self, account: &str, audience: &str, seconds: i64) -> String {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs() as i64;
        let subject = format!("system:serviceaccount:team:{account}");
        let claims = json!({"iss": self.url, "sub": subject, "aud": [audience], "exp": now + seconds});
        let signed =
            [json!({"alg": "ES256", "kid": "k"}), claims].map(|part| BASE64.encode(part.to_string())).join(".");
        format!("{signed}.{}", BASE64.encode(self.key.sign(&SystemRandom::new(), signed.as_bytes()).expect("sign")))
    }
}

/// Returns the volume as kubelet describes it for a pod of `account`.
fn of_pod(volume: &PersistentVolume, account: &str, audience: &str, token: &str) -> PersistentVolume {
    let tokens = json!({audience: {"token": token}}).to_string();
    let about = [("pod.namespace", "team"), ("serviceAccount.name", account), ("serviceAccount.tokens", &tokens)];
    let mut volume = volume.clone();
    volume.attributes.extend(about.map(|(name, value)| (format!("csi.storage.k8s.io/{name}"), value.into())));
    volume
}

async fn restart_driver(kubelet: &mut Kubelet, env: Vec<(&'static str, String)>) {
    kubelet.driver_env = env;
    kubelet.replace_driver().expect("driver");
    // The first call may still use the connection to the previous driver.
    let _ = kubelet.identity.probe(efc_proto::csi::ProbeRequest {}).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn minio_gives_a_role_to_valid_tokens_for_as_long_as_they_are_renewed() {
    let (issuer, forger) = (Issuer::start().await, Issuer::start().await);
    let about = format!("{}/about", issuer.url);
    let settings = [
        ("MINIO_IDENTITY_OPENID_CONFIG_URL", about.as_str()),
        ("MINIO_IDENTITY_OPENID_CLIENT_ID", AWS),
        ("MINIO_IDENTITY_OPENID_ROLE_POLICY", "readwrite"),
    ];
    let minio = block_in_place(|| Minio::start_with(&settings)).expect("MinIO");
    let (store, (_cluster, _data, mut kubelet, _)) = (minio.target(), rig().await);
    restart_driver(&mut kubelet, vec![("AWS_ENDPOINT_URL_STS", store.endpoint.clone())]).await;
    let mut volume = PersistentVolume::new("v", "s3://bucket");
    volume.flags = vec![format!("endpoint={},retry_timeout=3s", store.endpoint)];
    // MinIO derives the role's name from the audience.
    let role = BASE64.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, AWS.as_bytes()));
    volume.attributes.insert("roleArn".into(), format!("arn:minio:iam:::role/{role}"));
    let mut by_sidecar = PersistentVolume { id: "s".into(), ..volume.clone() };
    by_sidecar.attributes.insert("sidecar".into(), "true".into());
    let publish = async |volume, pod, account, token: &str| {
        kubelet.publish(&of_pod(volume, account, AWS, token), pod, false).await
    };
    let valid = |account, seconds| issuer.token(account, AWS, seconds);

    let pod = SidecarPod::new(&kubelet, "job", 0);
    let first = publish(&volume, "first", "trainer", &valid("trainer", 3600)).await.expect("publish");
    let at = publish(&volume, "job", "trainer", &valid("trainer", SHORT)).await.expect("publish");
    let in_sidecar = publish(&by_sidecar, "job", "trainer", &valid("trainer", SHORT)).await.expect("publish");
    let half_time = tokio::time::sleep(Duration::from_secs(SHORT as u64 / 2));
    let lapsing = publish(&volume, "other", "guest", &valid("guest", SHORT)).await.expect("publish");
    assert!(device(&first) == device(&at) && device(&at) != device(&lapsing), "one mount for each account");

    // Even a running mount of the same account opens only for a valid token.
    let forged = Issuer { url: issuer.url.clone(), ..forger }.token("trainer", AWS, 3600);
    for token in [forged, valid("trainer", -3600), issuer.token("trainer", "csi.efc.io", 3600)] {
        let refusal = publish(&volume, "intruder", "trainer", &token).await.expect_err("a wrong token");
        assert!(refusal.message().contains("team/trainer cannot assume the role"), "{refusal:?}");
        assert!(!refusal.message().contains(&token) && !kubelet.target(&volume, "intruder").exists());
    }
    let tokenless = kubelet.publish(&volume, "intruder", false).await.expect_err("no token");
    assert!(tokenless.message().contains("tokenRequests"), "{tokenless:?}");

    half_time.await;
    publish(&volume, "job", "trainer", "broken").await.expect("a running pod keeps its volume");
    for volume in [&volume, &by_sidecar] {
        publish(volume, "job", "trainer", &valid("trainer", 3600)).await.expect("publish");
    }
    let sidecar = pod.start(kubelet.dir.path());
    let has_lapsed = || Ok(write(&lapsing.join("late")).is_err());
    wait_for("the end of the keys that were not renewed", TIMEOUT, has_lapsed).expect("expired");
    for (at, name) in [(&at, "node"), (&in_sidecar, "sidecar")] {
        write(&at.join(name)).expect("renewed keys");
        assert_eq!(store.get("bucket", name.as_bytes()).expect("stored"), b"written");
    }

    // Every token and session token starts with an encoded `{"`.
    assert_not_logged(&kubelet, "eyJ");
    drop(sidecar);
    for (volume, pod) in [(&volume, "first"), (&volume, "job"), (&by_sidecar, "job"), (&volume, "other")] {
        kubelet.unpublish(volume, pod).await.expect("unpublish");
    }
    kubelet.wait_unmounted().expect("nothing is left");
}

/// Alibaba Cloud's STS does not run locally. This one knows one token, and quotes any other.
fn alibaba_sts(provider: &'static str) -> Router {
    let assume = async move |Query(query): Query<HashMap<String, String>>| {
        let asked = ["Action", "RoleArn", "OIDCProviderArn", "OIDCToken"].map(|name| query[name].as_str());
        if asked != ["AssumeRoleWithOIDC", "acs:ram::7:role/reader", provider, "token-valid"] {
            return Err((StatusCode::BAD_REQUEST, format!("AuthenticationFail.OIDCToken.Invalid: {asked:?}")));
        }
        Ok(Json(json!({"Credentials": {
            "AccessKeyId": "STS.a", "AccessKeySecret": "s", "SecurityToken": "t", "Expiration": "2100-01-01T00:00:00Z",
        }})))
    };
    Router::new().route("/", get(assume))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_of_alibabas_driver_uses_rrsa() {
    let store = block_in_place(OssServer::start).expect("server");
    store.put("bucket", "f", "content");
    store.set_identities(vec![Identity { token: Some("t".into()), ..Identity::new("STS.a", "s") }]);
    let (provider, (_cluster, _data, mut kubelet, _)) = ("acs:ram::7:oidc-provider/ack-rrsa-c", rig().await);
    let sts = serve(|_| alibaba_sts(provider)).await;
    let env = vec![("ALIBABA_CLOUD_STS_ENDPOINT", sts), ("ALIBABA_CLOUD_OIDC_PROVIDER_ARN", provider.into())];
    restart_driver(&mut kubelet, env).await;
    let (url, region) = (store.endpoint(), store.target().region);
    let attributes =
        [("bucket", "bucket"), ("url", &url), ("region", &region), ("authType", "rrsa"), ("roleName", "reader")];
    let attributes = attributes.map(|(name, value)| (name.into(), value.into())).into();
    let volume = PersistentVolume { attributes, ..PersistentVolume::new("v", "") };

    let at = kubelet.publish(&of_pod(&volume, "a", ALIBABA, "token-valid"), "pod", false).await.expect("publish");
    assert_eq!(read(&at.join("f")), "content");
    let refusal = kubelet.publish(&of_pod(&volume, "a", ALIBABA, "token-wrong"), "intruder", false).await;
    let refusal = refusal.expect_err("a wrong token");
    assert!(refusal.message().contains("OIDCToken.Invalid") && !refusal.message().contains("token-"), "{refusal:?}");
    assert_not_logged(&kubelet, "token-");
    kubelet.unpublish(&volume, "pod").await.expect("unpublish");
    kubelet.wait_unmounted().expect("nothing is left");
}
