//! Fetches access keys. The parent module caches them and decides when to refresh them.
//!
//! This module reads secret files and runs credential programs itself. For profiles, roles and OIDC
//! federation, `choose` picks one of reqsign's providers.
//!
//! The tests override the service endpoints with the SDKs' standard environment variables:
//! `AWS_EC2_METADATA_SERVICE_ENDPOINT`, `AWS_ENDPOINT_URL_STS`,
//! `ALIBABA_CLOUD_ECS_METADATA_SERVICE_ENDPOINT` and `ALIBABA_CLOUD_STS_ENDPOINT`.

use super::LoadedKeys;
use super::choose::{self, Provider};
use super::token::{BEARER, TokenChain, keys_with};
use crate::object::environment::{FileReader, Overridden};
use crate::outgoing::IdentityClient;
use bytes::Bytes;
use efc_common::passwd::PasswdFile;
use efc_common::source::{Secret, SecretRef, SourceKind, SourceSpec, StaticKeys};
use efc_common::text_file::TextFile;
use efc_common::{Error, Kind, Result, Retry};
use reqsign_core::time::Timestamp;
use reqsign_core::{CommandExecute, CommandOutput, Context, Env, HttpSend};
use reqsign_crypto_rustcrypto::RustCryptoProvider;
use reqsign_http_send_reqwest::ReqwestHttpSend;
use serde::Deserialize;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The maximum number of bytes read from a program's output.
const SECRET_BYTES_MAX: u64 = 64 << 10;
/// The maximum number of stderr characters quoted in an error. Stdout contains the secret and is
/// never quoted.
const QUOTE_CHARS: usize = 300;
/// The variable with which the AWS SDKs are told to use only Amazon's own endpoints.
const IGNORE_ENDPOINTS: &str = "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS";
/// The accepted file names for the id, secret and token in a secret directory. Fluid and the
/// Alibaba Cloud CSI driver use the first set.
const FILE_SETS: [[&str; 3]; 2] =
    [["akId", "akSecret", "securityToken"], ["access-key-id", "access-key-secret", "session-token"]];

/// The paths of the id, secret and token files. The token file is optional.
type FileSet = [PathBuf; 3];

/// A provider of access keys.
pub(super) enum Loader {
    /// Reads the first set whose id and secret files exist.
    Files(Arc<[FileSet]>),
    /// Reads the file of the option `passwd_file`.
    Passwd {
        path: String,
        bucket: String,
    },
    Program(Vec<String>),
    Aws(Provider<reqsign_aws_v4::Credential>),
    Oss(Provider<reqsign_aliyun_oss::Credential>),
    GoogleFederation(Provider<reqsign_google::Credential>),
    Token(TokenChain),
}

impl Loader {
    pub(super) fn new(spec: &SourceSpec, env: impl Env + Clone) -> Result<Loader> {
        Ok(match (&spec.secret, spec.kind) {
            (SecretRef::Dir(dir), _) => {
                Loader::Files(FILE_SETS.map(|set| set.map(|name| Path::new(dir).join(name))).into())
            }
            (SecretRef::Files(files), _) => Loader::Files([files.each_ref().map(PathBuf::from)].into()),
            (SecretRef::Passwd(path), _) => Loader::Passwd { path: path.clone(), bucket: spec.bucket.clone() },
            (SecretRef::Process(command), _) => {
                Loader::Program(command.split_whitespace().map(str::to_string).collect())
            }
            (_, SourceKind::Google) if let Some(provider) = choose::google_federation(env.clone()) => {
                Loader::GoogleFederation(provider)
            }
            (_, kind) if !kind.is_like_s3() => Loader::Token(TokenChain::new(kind)?),
            (SecretRef::Role(name), SourceKind::Oss) => Loader::Oss(choose::oss_role(name, env)),
            (SecretRef::Role(_), _) => Loader::Aws(choose::aws_role(env)),
            (SecretRef::Oidc, SourceKind::Oss) => Loader::Oss(choose::oss_oidc(env)),
            (SecretRef::Oidc, _) => Loader::Aws(choose::aws_oidc(env)),
            (SecretRef::Env, SourceKind::Oss) => Loader::Oss(choose::for_oss(env)?),
            (SecretRef::Env, _) => Loader::Aws(choose::for_aws(env)?),
            (other, _) => return Err(Error::new(Kind::Invalid, format!("credentials `{other}` cannot be fetched"))),
        })
    }

    /// Describes the identity that the environment has chosen, if there was a choice.
    pub(super) fn identity(&self) -> Option<&str> {
        match self {
            Loader::Aws(provider) => Some(&provider.name),
            Loader::Oss(provider) => Some(&provider.name),
            Loader::GoogleFederation(provider) => Some(&provider.name),
            Loader::Token(TokenChain::Google(_)) => Some("Google's application default credentials"),
            Loader::Token(TokenChain::Azure(_)) => Some("the identity that Azure's variables or its machine give"),
            Loader::Files(_) | Loader::Passwd { .. } | Loader::Program(_) => None,
        }
    }

    /// Returns whether the keys come from files. Files are polled for changes, while other keys are
    /// refreshed when they near expiry.
    pub(super) fn is_files(&self) -> bool {
        matches!(self, Loader::Files(_) | Loader::Passwd { .. })
    }

    /// Fetches keys. Returns `previous` if the secret files have not changed.
    pub(super) async fn load(&self, previous: Option<Arc<LoadedKeys>>) -> Result<Arc<LoadedKeys>> {
        let held = match self {
            Loader::Files(sets) => {
                let sets = sets.clone();
                return blocking(move || read_files(&sets, previous.as_ref())).await;
            }
            Loader::Passwd { path, bucket } => {
                let path = path.clone();
                LoadedKeys::new(blocking(move || PasswdFile::open(&path)).await?.key_for(bucket)?, None)
            }
            Loader::Token(chain) => chain.load().await?,
            Loader::Program(command) => run_program(command).await?,
            Loader::Aws(provider) => aws(provider.fetch().await, &provider.cure)?,
            Loader::Oss(provider) => oss(provider.fetch().await, &provider.cure)?,
            Loader::GoogleFederation(provider) => {
                let credential = provider.fetch().await.map_err(provider_error)?;
                let token = credential.as_ref().and_then(|credential| credential.token());
                let token = token.ok_or_else(|| Error::new(Kind::Invalid, provider.cure.clone()))?;
                let expiry = token.expires_at().map(Timestamp::as_system_time);
                LoadedKeys::new(keys_with(BEARER, token.access_token()), expiry)
            }
        };
        if !held.is_valid(SystemTime::now()) {
            return Err(
                Error::new(Kind::PermissionDenied, "the fetched keys have expired already").with_retry(Retry::Later)
            );
        }
        Ok(Arc::new(held))
    }
}

async fn blocking<T: Send + 'static>(read: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let failed = |e| Error::new(Kind::Io, "reading the secret files failed").caused_by(e);
    tokio::task::spawn_blocking(read).await.map_err(failed)?
}

/// Builds the context through which reqsign accesses files, commands, the environment, HTTP and
/// cryptography.
///
/// It ignores `AWS_ENDPOINT_URL` and a profile's `endpoint_url`, which name the store. reqsign
/// would take them for the token service too, and so hand the store a token for a role on AWS.
pub(super) fn context(env: impl Env + Clone) -> Context {
    let aws_sts = env.var("AWS_ENDPOINT_URL_STS").filter(|u| !u.is_empty());
    Context::new()
        .with_file_read(FileReader)
        .with_command_execute(Commands)
        .with_env(Overridden { env, name: IGNORE_ENDPOINTS, value: Some("true".into()) })
        .with_http_send(Sender { client: IdentityClient::default(), aws_sts })
        .with_crypto(RustCryptoProvider)
}

/// The HTTP client for reqsign. It applies `AWS_ENDPOINT_URL_STS` to all requests for Amazon's STS.
#[derive(Debug)]
struct Sender {
    client: IdentityClient,
    aws_sts: Option<String>,
}

impl HttpSend for Sender {
    async fn http_send(&self, request: http::Request<Bytes>) -> reqsign_core::Result<http::Response<Bytes>> {
        // Errors quote the URL, and Alibaba Cloud's STS takes the token in the query.
        let Some(query) = request.uri().query().map(String::from) else { return self.send(request).await };
        self.send(request).await.map_err(|e| {
            let kind = e.kind();
            let whole = Error::new(Kind::Unavailable, "no answer").caused_by(e);
            reqsign_core::Error::new(kind, whole.to_string().replace(&query, "..."))
        })
    }
}

impl Sender {
    async fn send(&self, mut request: http::Request<Bytes>) -> reqsign_core::Result<http::Response<Bytes>> {
        let invalid = |text: &str| reqsign_core::Error::config_invalid(text);
        let host = request.uri().host().unwrap_or_default();
        if let Some(url) = &self.aws_sts
            && host.starts_with("sts.")
            && host.contains(".amazonaws.com")
        {
            let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
            let url = format!("{}/{query}", url.trim_end_matches('/')).parse();
            *request.uri_mut() = url.map_err(|e| invalid("AWS_ENDPOINT_URL_STS is not a valid URL").with_source(e))?;
        }
        let client = self.client.to(request.uri()).map_err(|e| invalid(e.message()).with_source(e))?;
        ReqwestHttpSend::new(client.clone()).http_send(request).await
    }
}

/// Runs the `credential_process` of a profile.
#[derive(Debug)]
struct Commands;

impl CommandExecute for Commands {
    async fn command_execute<'a>(
        &'a self,
        program: &'a str,
        args: &'a [&'a str],
    ) -> reqsign_core::Result<CommandOutput> {
        let run = tokio::process::Command::new(program).args(args).stdin(Stdio::null()).kill_on_drop(true).output();
        let done = run.await.map_err(|e| {
            reqsign_core::Error::config_invalid(format!("credential_process: {program} cannot be run")).with_source(e)
        })?;
        // reqsign would report only the status, but the cure is usually in what the program says.
        if !done.status.success() {
            let text = format!("credential_process: {program} exited with {}: {}", done.status, quote(&done.stderr));
            return Err(reqsign_core::Error::unexpected(text));
        }
        Ok(CommandOutput { status: 0, stdout: done.stdout, stderr: done.stderr })
    }
}

/// Returns the start of what a program has written to stderr, for an error.
fn quote(stderr: &[u8]) -> String {
    String::from_utf8_lossy(stderr).trim().chars().take(QUOTE_CHARS).collect()
}

pub(super) fn aws(outcome: reqsign_core::Result<Option<reqsign_aws_v4::Credential>>, cure: &str) -> Result<LoadedKeys> {
    let c = outcome.map_err(provider_error)?.ok_or_else(|| Error::new(Kind::Invalid, cure))?;
    Ok(loaded_keys(c.access_key_id, c.secret_access_key, c.session_token, c.expires_in))
}

pub(super) fn oss(
    outcome: reqsign_core::Result<Option<reqsign_aliyun_oss::Credential>>,
    cure: &str,
) -> Result<LoadedKeys> {
    let c = outcome.map_err(provider_error)?.ok_or_else(|| Error::new(Kind::Invalid, cure))?;
    Ok(loaded_keys(c.access_key_id, c.access_key_secret, c.security_token, c.expires_in))
}

fn loaded_keys(id: String, secret: String, token: Option<String>, expires: Option<Timestamp>) -> LoadedKeys {
    let keys = StaticKeys { id, secret: Secret::new(secret), token: Secret::new(token.unwrap_or_default()) };
    LoadedKeys::new(keys, expires.map(Timestamp::as_system_time))
}

fn provider_error(e: reqsign_core::Error) -> Error {
    use reqsign_core::ErrorKind as K;
    let (kind, retry) = match e.kind() {
        K::PermissionDenied | K::CredentialInvalid => (Kind::PermissionDenied, Retry::Never),
        K::ConfigInvalid | K::RequestInvalid => (Kind::Invalid, Retry::Never),
        _ => (Kind::Unavailable, Retry::Later),
    };
    Error::new(kind, "the credentials service did not return keys").with_retry(retry).caused_by(e)
}

fn read_files(sets: &[FileSet], previous: Option<&Arc<LoadedKeys>>) -> Result<Arc<LoadedKeys>> {
    let missing = || {
        let pairs: Vec<String> =
            sets.iter().map(|[id, secret, _]| format!("{} and {}", id.display(), secret.display())).collect();
        Error::new(Kind::Invalid, format!("there are no keys in {}", pairs.join(", nor in "))).with_retry(Retry::Later)
    };
    // Kubernetes can swap the directory between our reads, so retry if the files changed while we
    // read them.
    for _ in 0..5 {
        let (set, stamp) = sets.iter().find_map(|set| Some((set, stamp(set)?))).ok_or_else(missing)?;
        if let Some(same) = previous.filter(|p| p.stamp == stamp) {
            return Ok(Arc::clone(same));
        }
        let [id, secret, token] = set.each_ref().map(|path| read_file(path));
        if self::stamp(set).is_some_and(|now| now == stamp) {
            let id = id?.unwrap_or_default();
            let secret = secret?.unwrap_or_default();
            if id.is_empty() || secret.is_empty() {
                return Err(missing());
            }
            let keys = StaticKeys { id, secret: Secret::new(secret), token: Secret::new(token?.unwrap_or_default()) };
            return Ok(Arc::new(LoadedKeys { stamp, ..LoadedKeys::new(keys, None) }));
        }
    }
    let [id, ..] = &sets[0];
    Err(Error::new(Kind::Unavailable, format!("{} and the other secret files keep changing", id.display())))
}

/// Returns a fingerprint of the files' inodes, times and sizes, or `None` if the id or secret file
/// is missing.
fn stamp(set: &FileSet) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    for (i, path) in set.iter().enumerate() {
        match fs_err::metadata(path) {
            Ok(m) => {
                for number in
                    [m.ino(), m.mtime() as u64, m.mtime_nsec() as u64, m.ctime() as u64, m.ctime_nsec() as u64, m.len()]
                {
                    out.extend_from_slice(&number.to_le_bytes());
                }
            }
            Err(_) if i == 2 => {}
            Err(_) => return None,
        }
    }
    Some(out)
}

/// Returns a file's trimmed text, or `None` if the file does not exist.
fn read_file(path: &Path) -> Result<Option<String>> {
    TextFile::if_present(path)?.map(|file| Ok(file.text()?.trim().to_string())).transpose()
}

/// The JSON output of a credential program, in the AWS `credential_process`, OSS STS or Alibaba
/// Cloud CLI format.
#[derive(Deserialize)]
struct ProgramOutput {
    #[serde(rename = "AccessKeyId", alias = "access_key_id")]
    id: String,
    #[serde(rename = "SecretAccessKey", alias = "AccessKeySecret", alias = "access_key_secret")]
    secret: String,
    #[serde(rename = "SessionToken", alias = "SecurityToken", alias = "sts_token")]
    token: Option<String>,
    #[serde(rename = "Expiration", alias = "expiration")]
    expiration: Option<String>,
}

async fn run_program(command: &[String]) -> Result<LoadedKeys> {
    let (program, arguments) =
        command.split_first().ok_or_else(|| Error::new(Kind::Invalid, "`process:` must be followed by a program"))?;
    let failed = |what: String| Error::new(Kind::Unavailable, format!("{program} {what}"));
    let mut child = tokio::process::Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| Error::new(Kind::Invalid, format!("{program} cannot be run: check the path")).caused_by(e))?;
    let (out, err) = tokio::join!(drain(child.stdout.take()), drain(child.stderr.take()));
    let out = out?;
    let err = err?;
    let status = child.wait().await?;
    if !status.success() {
        return Err(failed(format!("exited with {status}: {}", quote(&err))));
    }
    // Discard the parser's message, which could quote the secret.
    let printed: ProgramOutput = serde_json::from_slice(&out).map_err(|_| {
        failed("did not print credentials as JSON with AccessKeyId, and SecretAccessKey or AccessKeySecret".into())
    })?;
    let expires = match printed.expiration.as_deref().filter(|t| !t.is_empty()) {
        None => None,
        Some(t) => Some(t.parse().map_err(|_| failed("printed an Expiration that is not an RFC 3339 time".into()))?),
    };
    if printed.id.is_empty() || printed.secret.is_empty() {
        return Err(failed("printed an empty key".into()));
    }
    Ok(loaded_keys(printed.id, printed.secret, printed.token, expires))
}

/// Returns the first [`SECRET_BYTES_MAX`] bytes of a pipe. Discards the rest, so that the program
/// does not block.
async fn drain(pipe: Option<impl AsyncRead + Unpin>) -> Result<Vec<u8>> {
    let mut kept = Vec::new();
    if let Some(mut pipe) = pipe {
        (&mut pipe).take(SECRET_BYTES_MAX).read_to_end(&mut kept).await?;
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    }
    Ok(kept)
}
