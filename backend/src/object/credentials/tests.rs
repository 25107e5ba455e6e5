//! Tests each credential provider, using environments, files, programs, and fake metadata and STS
//! services.

use super::*;
use efc_common::Retry;
use efc_common::source::{Secret, SourceKind};
use reqsign_core::StaticEnv;
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;

/// A fake metadata service or STS. It selects a response by `METHOD /path`, ignoring the query, and
/// records all requests. Each connection serves one request.
struct Service {
    addr: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Service {
    fn start(responses: &[(&str, String)]) -> Service {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("its address");
        let responses: HashMap<String, String> = responses.iter().map(|(k, v)| (k.to_string(), v.clone())).collect();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        let thread = std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if respond(stream, &responses, &log).is_none() {
                    return;
                }
            }
        });
        Service { addr, requests, thread: Some(thread) }
    }

    fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    fn requests(&self) -> String {
        self.requests.lock().join("\n")
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // A connection without a request stops the server thread.
        drop(TcpStream::connect(self.addr));
        if let Some(t) = self.thread.take() {
            let _ = t.join();
        }
    }
}

fn respond(mut stream: TcpStream, responses: &HashMap<String, String>, log: &Mutex<Vec<String>>) -> Option<()> {
    let mut reader = BufReader::new(stream.try_clone().ok()?);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head).ok()? == 0 {
            return None;
        }
    }
    let length =
        head.lines().find_map(|l| l.to_ascii_lowercase().strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0);
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    let mut words = head.split_whitespace();
    let target = format!("{} {}", words.next()?, words.next()?);
    log.lock().push(format!("{head}{}", String::from_utf8_lossy(&body)));
    let (status, body) = match responses.get(target.split('?').next()?) {
        Some(body) => ("200 OK", body.as_str()),
        None => ("404 Not Found", ""),
    };
    let length = body.len();
    write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}").ok()
}

fn spec(kind: SourceKind, secret: &str) -> SourceSpec {
    SourceSpec {
        kind,
        endpoint: "http://h".into(),
        bucket: "b".into(),
        path: String::new(),
        options: Default::default(),
        mirror: None,
        secret: secret.parse().expect("a secret reference"),
    }
}

fn env(vars: &[(&str, &str)]) -> StaticEnv {
    StaticEnv { home_dir: None, envs: vars.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect() }
}

fn make(kind: SourceKind, secret: &str, vars: &[(&str, &str)]) -> Result<Credentials> {
    Credentials::with_env(&spec(kind, secret), None, env(vars))
}

async fn triple(c: &Credentials) -> (String, String, String) {
    let keys = c.get().await.expect("keys").expect("not anonymous").keys.clone();
    (keys.id.clone(), keys.secret.expose().into(), keys.token.expose().into())
}

fn is(id: &str, secret: &str, token: &str) -> (String, String, String) {
    (id.into(), secret.into(), token.into())
}

/// Returns the time one hour from now, in RFC 3339 format.
fn soon() -> String {
    let now = SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970").as_secs();
    reqsign_core::time::Timestamp::from_second(now as i64 + 3600).expect("a time").format_rfc3339_zulu()
}

#[tokio::test]
async fn keys_come_from_the_variables_of_the_matching_store() {
    let oss = [
        ("ALIBABA_CLOUD_ACCESS_KEY_ID", "a"),
        ("ALIBABA_CLOUD_ACCESS_KEY_SECRET", "s"),
        ("ALIBABA_CLOUD_SECURITY_TOKEN", "t"),
    ];
    assert_eq!(triple(&make(SourceKind::Oss, "env", &oss).expect("oss")).await, is("a", "s", "t"));
    let both = [&oss[..], &[("OSS_ACCESS_KEY_ID", "b"), ("OSS_ACCESS_KEY_SECRET", "c")]].concat();
    assert_eq!(triple(&make(SourceKind::Oss, "env", &both).expect("oss")).await, is("b", "c", ""));
    let aws = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "s")];
    assert_eq!(triple(&make(SourceKind::S3, "env", &aws).expect("aws")).await, is("a", "s", ""));
    let others = [&oss[..], &[("AWS_EC2_METADATA_DISABLED", "true"), ("AWS_ACCESS_KEY_ID", "")]].concat();
    let e = make(SourceKind::S3, "env", &others)
        .expect("s3")
        .get()
        .await
        .expect_err("the other store's variables should be ignored");
    assert!(e.is(Kind::Invalid) && e.message().contains("AWS_ACCESS_KEY_ID"), "{e}");
    let typo = make(SourceKind::S3, "env", &[("AWS_EC2_METADATA_DISABLED", "true"), ("AWS_PROFILE", "typo")]);
    let e = typo.err().expect("no such profile");
    assert!(e.is(Kind::Invalid) && e.message().contains("`typo` (AWS_PROFILE)"), "{e}");
    assert!(make(SourceKind::S3, "keys", &aws).is_err(), "`keys` requires keys to be passed in");
    assert!(make(SourceKind::S3, "anonymous", &[]).expect("anonymous").get().await.expect("get").is_none());
}

#[tokio::test]
async fn secret_files_are_read_again_when_they_change() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().display().to_string();
    let c = make(SourceKind::Oss, &format!("dir:{path}"), &[]).expect("credentials");
    let e = c.get().await.expect_err("an empty directory");
    assert!(e.is(Kind::Invalid) && e.message().contains("access-key-id"), "{e}");
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).expect("write");
    write("access-key-id", "a\n");
    write("access-key-secret", " s\n");
    let first = c.get().await.expect("keys").expect("keys");
    assert_eq!(triple(&c).await, is("a", "s", ""));
    write("session-token", "t");
    let again = c.get().await.expect("keys").expect("keys");
    assert!(Arc::ptr_eq(&first, &again), "the files are not looked at again within a second");
    tokio::time::sleep(DIR_INTERVAL).await;
    assert_eq!(triple(&c).await, is("a", "s", "t"));
    write("akId", "b");
    write("akSecret", "u");
    tokio::time::sleep(DIR_INTERVAL).await;
    assert_eq!(triple(&c).await, is("b", "u", ""));
}

/// Writes a shell script and returns its secret reference. It runs through `/bin/sh`, so that it
/// can be rewritten while in use.
fn program(dir: &Path, script: &str) -> String {
    let path = dir.join("program");
    std::fs::write(&path, script).expect("write the program");
    format!("process:/bin/sh {}", path.display())
}

#[tokio::test]
async fn concurrent_callers_share_one_run_of_the_program() {
    let dir = tempfile::tempdir().expect("a directory");
    let runs = dir.path().join("runs");
    let json = format!(
        r#"{{"Version":1,"AccessKeyId":"a","SecretAccessKey":"s","SessionToken":"t","Expiration":"{}"}}"#,
        soon()
    );
    let script = format!("echo x >> {}; echo '{json}'", runs.display());
    let c = make(SourceKind::S3, &program(dir.path(), &script), &[]).expect("credentials");
    let all = futures::future::join_all((0..50).map(|_| c.get())).await;
    assert!(all.iter().all(|k| k.as_ref().is_ok_and(|k| k.as_ref().is_some_and(|k| k.keys.id == "a"))));
    let count = || std::fs::read_to_string(&runs).expect("runs").lines().count();
    assert_eq!((count(), c.label()), (1, "process:/bin/sh"));
    // Rejected keys trigger one more run. Further runs are rate-limited.
    let held = c.get().await.expect("keys").expect("keys");
    assert!(c.refused(&held, false) && c.refused(&held, false), "every rejected caller may retry");
    let renewed = c.get().await.expect("keys").expect("keys");
    assert_eq!(count(), 2);
    assert!(c.refused(&held, false), "should retry because the keys have been renewed");
    assert!(!c.refused(&renewed, false), "should not retry if the renewed keys are rejected too");
    assert!(c.refused(&renewed, true), "should retry if the keys have only expired");
    c.accepted(&renewed);
    assert!(c.refused(&renewed, false), "should retry if the keys were accepted before");
    assert_eq!((triple(&c).await.0.as_str(), count()), ("a", 2), "the program is not run for each request");
}

#[tokio::test]
async fn program_output_is_validated_without_leaking_secrets() {
    let dir = tempfile::tempdir().expect("a directory");
    for json in [
        r#"{"AccessKeyId":"a","AccessKeySecret":"s","SecurityToken":"t"}"#,
        r#"{"mode":"StsToken","access_key_id":"a","access_key_secret":"s","sts_token":"t"}"#,
    ] {
        let c = make(SourceKind::Oss, &program(dir.path(), &format!("echo '{json}'")), &[]).expect("credentials");
        assert_eq!(triple(&c).await, is("a", "s", "t"));
    }
    for (script, text) in [
        ("echo oops >&2; exit 3", "exit status: 3: oops"),
        ("echo not json", "did not print credentials"),
        (r#"echo '{"AccessKeyId":"","AccessKeySecret":"s"}'"#, "empty key"),
        (r#"echo '{"AccessKeyId":"a","AccessKeySecret":"hush","Expiration":"tomorrow"}'"#, "RFC 3339"),
        (
            r#"echo '{"AccessKeyId":"a","AccessKeySecret":"hush","Expiration":"2020-01-01T00:00:00Z"}'"#,
            "expired already",
        ),
        ("head -c 1000000 /dev/zero", "did not print credentials"),
    ] {
        let c = make(SourceKind::Oss, &program(dir.path(), script), &[]).expect("credentials");
        let e = c.get().await.expect_err(text).to_string();
        assert!(e.contains(text) && !e.contains("hush"), "`{e}` lacks `{text}`");
    }
    let c = make(SourceKind::Oss, "process:/nonexistent/program", &[]).expect("credentials");
    assert!(c.get().await.is_err_and(|e| e.is(Kind::Invalid)));
}

#[tokio::test]
async fn keys_are_renewed_early_and_stay_in_use_if_renewal_fails() {
    let keys = StaticKeys { id: "old".into(), secret: Secret::new("s"), token: Secret::default() };
    let now = SystemTime::now();
    let minute = Duration::from_secs(60);
    let held = |since: u32, left: u32| LoadedKeys {
        obtained: now - since * minute,
        expires: Some(now + left * minute),
        ..LoadedKeys::new(keys.clone(), None)
    };
    assert!(!held(54, 6).wants_renewal(now) && held(56, 4).wants_renewal(now));
    assert!(!held(7, 3).wants_renewal(now) && held(9, 1).wants_renewal(now));

    let dir = tempfile::tempdir().expect("a directory");
    let c = make(SourceKind::S3, &program(dir.path(), "exit 1"), &[]).expect("credentials");
    let KeySource::Renewed { state, .. } = &c.source else { panic!("keys from a program should be renewable") };
    state.lock().current = Some(Arc::new(held(56, 4)));
    assert_eq!(triple(&c).await.0, "old");
    assert!(state.lock().next_check.is_some(), "the next renewal attempt should be delayed");
    *state.lock() = RefreshState {
        current: Some(Arc::new(LoadedKeys { expires: Some(now - minute), ..held(56, 4) })),
        ..RefreshState::default()
    };
    let e = c.get().await.expect_err("expired keys are not used");
    assert_eq!(e.retry(), Retry::Later, "{e}");
}

#[tokio::test]
async fn instance_roles_provide_keys() {
    let keys = |secret: &str, token: &str| {
        format!(r#"{{"Code":"Success","AccessKeyId":"a","{secret}":"s","{token}":"t","Expiration":"{}"}}"#, soon())
    };
    let ram = keys("AccessKeySecret", "SecurityToken");
    let ecs = Service::start(&[
        ("PUT /latest/api/token", "TOKEN".into()),
        ("GET /latest/meta-data/ram/security-credentials/", "role-x".into()),
        ("GET /latest/meta-data/ram/security-credentials/role-x", ram.clone()),
        ("GET /latest/meta-data/ram/security-credentials/role-y", ram),
    ]);
    let vars = [("ALIBABA_CLOUD_ECS_METADATA_SERVICE_ENDPOINT", ecs.url())];
    let vars: Vec<(&str, &str)> = vars.iter().map(|(k, v)| (*k, v.as_str())).collect();
    assert_eq!(triple(&make(SourceKind::Oss, "role", &vars).expect("role")).await, is("a", "s", "t"));
    assert!(ecs.requests().to_ascii_lowercase().contains("x-aliyun-ecs-metadata-token: token"), "{}", ecs.requests());
    assert_eq!(triple(&make(SourceKind::Oss, "role:role-y", &vars).expect("role")).await, is("a", "s", "t"));

    let ec2 = Service::start(&[
        ("PUT /latest/api/token", "TOKEN".into()),
        ("GET /latest/meta-data/iam/security-credentials/", "role-x".into()),
        ("GET /latest/meta-data/iam/security-credentials/role-x", keys("SecretAccessKey", "Token")),
    ]);
    let c = make(SourceKind::S3, "role", &[("AWS_EC2_METADATA_SERVICE_ENDPOINT", &ec2.url())]).expect("role");
    assert_eq!(triple(&c).await, is("a", "s", "t"));
    assert!(ec2.requests().to_ascii_lowercase().contains("x-aws-ec2-metadata-token: token"), "{}", ec2.requests());
}

#[tokio::test]
async fn profiles_and_container_credentials_provide_keys() {
    let home = tempfile::tempdir().expect("a directory");
    std::fs::create_dir(home.path().join(".aws")).expect("mkdir");
    let file = "[default]\naws_access_key_id = a\naws_secret_access_key = s\n[lab]\naws_access_key_id = b\naws_secret_access_key = t\n";
    std::fs::write(home.path().join(".aws/credentials"), file).expect("write");
    let of_home = |vars: &[(&str, &str)]| {
        let env = StaticEnv { home_dir: Some(home.path().into()), ..env(vars) };
        Credentials::with_env(&spec(SourceKind::S3, "env"), None, env).expect("env")
    };
    assert_eq!(triple(&of_home(&[])).await, is("a", "s", ""));
    assert_eq!(triple(&of_home(&[("AWS_PROFILE", "lab")])).await, is("b", "t", ""));
    assert_eq!(triple(&of_home(&[("AWS_DEFAULT_PROFILE", "lab")])).await, is("b", "t", ""));
    let both = [("AWS_PROFILE", "default"), ("AWS_DEFAULT_PROFILE", "lab")];
    assert_eq!(triple(&of_home(&both)).await, is("a", "s", ""));
    let sent = of_home(&[]).keys_to_send().await.expect("keys").expect("profile keys should be sent to workers");
    assert_eq!(sent.id, "a");

    let keys = format!(r#"{{"AccessKeyId":"a","SecretAccessKey":"s","Token":"t","Expiration":"{}"}}"#, soon());
    let agent = Service::start(&[("GET /v1/credentials", keys)]);
    let token = home.path().join("token");
    std::fs::write(&token, "JWT").expect("write");
    let vars = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", format!("{}/v1/credentials", agent.url())),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.display().to_string()),
    ];
    let vars: Vec<(&str, &str)> = vars.iter().map(|(k, v)| (*k, v.as_str())).collect();
    assert_eq!(triple(&make(SourceKind::S3, "env", &vars).expect("EKS Pod Identity")).await, is("a", "s", "t"));
    assert!(agent.requests().to_ascii_lowercase().contains("authorization: jwt"), "{}", agent.requests());
}

#[tokio::test]
async fn oidc_federation_provides_keys() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("token");
    std::fs::write(&file, "JWT").expect("write");
    let file = file.display().to_string();
    let keys = format!(
        r#"{{"Credentials":{{"AccessKeyId":"a","AccessKeySecret":"s","SecurityToken":"t","Expiration":"{}"}}}}"#,
        soon()
    );
    let sts = Service::start(&[("GET /", keys)]);
    let c = make(
        SourceKind::Oss,
        "oidc",
        &[
            ("ALIBABA_CLOUD_ROLE_ARN", "acs:ram::1:role/r"),
            ("ALIBABA_CLOUD_OIDC_PROVIDER_ARN", "acs:ram::1:oidc-provider/p"),
            ("ALIBABA_CLOUD_OIDC_TOKEN_FILE", &file),
            ("ALIBABA_CLOUD_STS_ENDPOINT", &sts.url()),
        ],
    );
    assert_eq!(triple(&c.expect("oidc")).await, is("a", "s", "t"));
    assert!(sts.requests().contains("OIDCToken=JWT"), "{}", sts.requests());
    let unreachable = [
        ("ALIBABA_CLOUD_ROLE_ARN", "r"),
        ("ALIBABA_CLOUD_OIDC_PROVIDER_ARN", "p"),
        ("ALIBABA_CLOUD_OIDC_TOKEN_FILE", &file),
        ("ALIBABA_CLOUD_STS_ENDPOINT", "http://127.0.0.1:9"),
    ];
    let e = make(SourceKind::Oss, "oidc", &unreachable).expect("oidc").get().await.expect_err("no STS").to_string();
    assert!(e.contains("127.0.0.1:9") && !e.contains("JWT"), "{e}");

    let keys = format!(
        "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>a</AccessKeyId>\
         <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken><Expiration>{}</Expiration></Credentials>\
         </AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>",
        soon()
    );
    let sts = Service::start(&[("POST /", keys)]);
    let vars = [
        ("AWS_ROLE_ARN", "arn:aws:iam::1:role/r"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", file.as_str()),
        ("AWS_ENDPOINT_URL_STS", &sts.url()),
    ];
    assert_eq!(triple(&make(SourceKind::S3, "oidc", &vars).expect("oidc")).await, is("a", "s", "t"));
    assert!(sts.requests().contains("WebIdentityToken=JWT"), "{}", sts.requests());
    let e = make(SourceKind::S3, "oidc", &[]).expect("oidc").get().await.expect_err("nothing is set");
    assert!(e.to_string().contains("AWS_WEB_IDENTITY_TOKEN_FILE"), "{e}");
}

#[tokio::test]
async fn the_endpoint_of_the_store_never_gets_the_token_of_a_pod() {
    use reqsign_core::ProvideCredential;

    /// Stands in for the network, which a test must not reach. Its error names the host.
    #[derive(Debug)]
    struct Offline;

    impl reqsign_core::HttpSend for Offline {
        async fn http_send(
            &self,
            request: http::Request<bytes::Bytes>,
        ) -> reqsign_core::Result<http::Response<bytes::Bytes>> {
            Err(reqsign_core::Error::unexpected(format!("asked {}", request.uri())))
        }
    }

    let dir = tempfile::tempdir().expect("a directory");
    let config = dir.path().join("config").display().to_string();
    std::fs::write(&config, "[default]\nendpoint_url = http://store.test\n").expect("write");
    for (name, value) in [("AWS_ENDPOINT_URL", "http://store.test"), ("AWS_CONFIG_FILE", &config)] {
        let context = super::load::context(env(&[(name, value)])).with_http_send(Offline);
        let provider = reqsign_aws_v4::AssumeRoleWithWebIdentityCredentialProvider::new();
        let provider = provider.with_role_arn("arn:aws:iam::1:role/r").with_subject_token("JWT");
        let e = provider.provide_credential(&context).await.expect_err("there is no network");
        assert!(format!("{e:?}").contains("asked https://sts.amazonaws.com"), "{name}: {e:?}");
    }
}

#[tokio::test]
async fn a_pod_whose_token_service_fails_does_not_become_its_node() {
    let dir = tempfile::tempdir().expect("a directory");
    let token = dir.path().join("token").display().to_string();
    std::fs::write(&token, "JWT").expect("write");
    let node = Service::start(&[]);
    let vars = [
        ("AWS_ROLE_ARN", "arn:aws:iam::1:role/pod"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", &token),
        ("AWS_ENDPOINT_URL_STS", "http://127.0.0.1:9"),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &node.url()),
        ("ALIBABA_CLOUD_ROLE_ARN", "acs:ram::1:role/pod"),
        ("ALIBABA_CLOUD_OIDC_PROVIDER_ARN", "acs:ram::1:oidc-provider/p"),
        ("ALIBABA_CLOUD_OIDC_TOKEN_FILE", &token),
        ("ALIBABA_CLOUD_STS_ENDPOINT", "http://127.0.0.1:9"),
        ("ALIBABA_CLOUD_ECS_METADATA_SERVICE_ENDPOINT", &node.url()),
    ];
    for kind in [SourceKind::S3, SourceKind::Oss] {
        let credentials = make(kind, "env", &vars).expect("a provider");
        assert!(credentials.identity().ends_with("role/pod"), "{}", credentials.identity());
        assert_eq!(credentials.get().await.expect_err("no token service").retry(), Retry::Later);
    }
    assert_eq!(node.requests(), "");
    for mistake in [("AWS_PROFILE", "typo"), ("AWS_ACCESS_KEY_ID", "without a secret")] {
        assert!(make(SourceKind::S3, "env", &[mistake]).is_err_and(|e| e.to_string().contains(mistake.0)));
    }
}

#[tokio::test]
async fn a_profile_assumes_its_role_with_the_keys_of_its_credential_source() {
    let keys = format!(r#"{{"AccessKeyId":"node","SecretAccessKey":"s","Token":"t","Expiration":"{}"}}"#, soon());
    let agent = Service::start(&[("GET /keys", keys)]);
    let assumed = format!(
        "<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>guest</AccessKeyId>\
         <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken><Expiration>{}</Expiration></Credentials>\
         </AssumeRoleResult></AssumeRoleResponse>",
        soon()
    );
    let sts = Service::start(&[("GET /", assumed)]);
    let dir = tempfile::tempdir().expect("a directory");
    let config = dir.path().join("config").display().to_string();
    let profile = "[default]\nrole_arn = arn:aws:iam::111122223333:role/guest\ncredential_source = EcsContainer\n";
    std::fs::write(&config, profile).expect("write");
    let vars = [
        ("AWS_CONFIG_FILE", &config[..]),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &format!("{}/keys", agent.url())),
        ("AWS_ENDPOINT_URL_STS", &sts.url()),
    ];
    assert_eq!(triple(&make(SourceKind::S3, "env", &vars).expect("a provider")).await, is("guest", "s", "t"));
    assert!(sts.requests().contains("Credential=node/"), "{}", sts.requests());
}

#[tokio::test]
async fn a_failing_credential_process_is_quoted() {
    let dir = tempfile::tempdir().expect("a directory");
    let script = dir.path().join("keys.sh").display().to_string();
    std::fs::write(&script, "echo SECRET; echo please log in >&2; exit 3").expect("write");
    let config = dir.path().join("config").display().to_string();
    std::fs::write(&config, format!("[default]\ncredential_process = sh {script}\n")).expect("write");
    let credentials = make(SourceKind::S3, "env", &[("AWS_CONFIG_FILE", &config)]).expect("a provider");
    let e = credentials.get().await.expect_err("the program fails").to_string();
    assert!(e.contains("please log in") && !e.contains("SECRET"), "{e}");
}

#[tokio::test]
async fn google_exchanges_the_token_of_an_external_account() {
    let sts = Service::start(&[("POST /token", r#"{"access_token":"federated","expires_in":3600}"#.into())]);
    let dir = tempfile::tempdir().expect("a directory");
    let [token, file] = ["token", "account.json"].map(|name| dir.path().join(name).display().to_string());
    let account = serde_json::json!({
        "type": "external_account",
        "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/p/providers/k",
        "token_url": format!("{}/token", sts.url()),
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "credential_source": {"file": token},
    });
    std::fs::write(&token, "JWT").expect("write");
    std::fs::write(&file, account.to_string()).expect("write");
    let credentials = make(SourceKind::Google, "env", &[("GOOGLE_APPLICATION_CREDENTIALS", &file)]);
    assert_eq!(triple(&credentials.expect("a provider")).await, is(BEARER, "federated", ""));
}
