//! Chooses the one provider of keys that the environment asks for.
//!
//! The libraries' chains try one provider after another at each renewal. When the token service is
//! busy, a pod would then go on as its node. So the choice is made once, from the settings alone,
//! and in the order of the clouds' own SDKs.

use super::load::context;
use crate::object::environment::{FileReader, Overridden, variable};
use crate::object::list::{Element, each_element};
use crate::object::profile::{AwsProfile, with_default_profile};
use crate::object::sign::encode_query;
use efc_common::source::amazon;
use efc_common::text_file::TextFile;
use efc_common::{Error, Kind, Result};
use futures::FutureExt;
use reqsign_aliyun_oss as oss;
use reqsign_aws_v4 as aws;
use reqsign_core::{Context, Env, ProvideCredential, ProvideCredentialDyn, Signer};
use std::collections::HashMap;

const AWS_KEYS_CURE: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, create a profile in \
    ~/.aws/credentials, or choose a credential source with secret=";
const OSS_KEYS_CURE: &str = "set OSS_ACCESS_KEY_ID and OSS_ACCESS_KEY_SECRET, create ~/.ossutilconfig, \
    or specify where the credentials come from with secret=";

/// A profile that has none of these counts as missing. reqsign does not tell whether it exists.
const PROFILE_SETTINGS: [&str; 9] = [
    "services",
    "aws_access_key_id",
    "role_arn",
    "credential_process",
    "sso_session",
    "sso_start_url",
    "region",
    "output",
    "endpoint_url",
];

/// The settings that ask for an identity, but give none without others.
const PARTS_OF_IDENTITIES: [&str; 9] = [
    "aws_secret_access_key",
    "aws_session_token",
    "credential_source",
    "login_session",
    "mfa_serial",
    "source_profile",
    "sso_account_id",
    "sso_role_name",
    "web_identity_token_file",
];
const STS_ENDPOINT: &str = "AWS_ENDPOINT_URL_STS";
/// The files of Alibaba Cloud's other tools, below the home directory.
const OSS_PROFILES: [&str; 3] = [".oss/credentials", ".alibabacloud/credentials", ".aliyun/config.json"];

/// One of reqsign's providers, whose credentials have the type `C`.
pub(super) struct Provider<C> {
    /// Describes the identity for people.
    pub(super) name: String,
    /// What to do if it has no keys.
    pub(super) cure: String,
    /// Whether nothing names this provider, so that its failure means that there are no
    /// credentials.
    is_last_resort: bool,
    fetch: Box<dyn ProvideCredentialDyn<Credential = C>>,
    context: Context,
}

impl<C: Send + Sync + Unpin + 'static> Provider<C> {
    fn new(name: &str, cure: &str, fetch: impl ProvideCredential<Credential = C>, env: impl Env + Clone) -> Self {
        let fetch = Box::new(fetch);
        Provider { name: name.into(), cure: cure.into(), is_last_resort: false, fetch, context: context(env) }
    }

    pub(super) async fn fetch(&self) -> reqsign_core::Result<Option<C>> {
        match self.fetch.provide_credential_dyn(&self.context).await {
            // Most machines without credentials have no metadata service either.
            Err(_) if self.is_last_resort => Ok(None),
            outcome => outcome,
        }
    }
}

pub(super) fn aws_role(env: impl Env + Clone) -> Provider<aws::Credential> {
    let cure = "this machine has no instance profile (IMDSv2)";
    Provider::new("the machine's role", cure, aws::IMDSv2CredentialProvider::new(), env)
}

pub(super) fn aws_oidc(env: impl Env + Clone) -> Provider<aws::Credential> {
    let name = format!("the web identity for {}", variable(&env, "AWS_ROLE_ARN").unwrap_or_default());
    let cure = "set AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE";
    Provider::new(&name, cure, aws::AssumeRoleWithWebIdentityCredentialProvider::new(), env)
}

/// Chooses for S3, if the variables hold no keys.
pub(super) fn for_aws(env: impl Env + Clone) -> Result<Provider<aws::Credential>> {
    let read = AwsProfile::read(env.clone())?;
    let sts = variable(&env, STS_ENDPOINT).or_else(|| read.endpoint_of("sts"));
    let env = with_default_profile(Overridden { env, name: STS_ENDPOINT, value: sts });
    let profile = read.own;
    let has = |key: &str| profile.get(key).is_some();
    let is_set = |name: &str| variable(&env, name).is_some();
    let name = format!("the profile `{}`", profile.name());
    let cure = match is_set("AWS_PROFILE") {
        true => format!("{name} (AWS_PROFILE) gives no credentials: {AWS_KEYS_CURE}"),
        false => AWS_KEYS_CURE.into(),
    };
    // A mistake in the settings must not lead to the next identity, which may be the node's.
    if is_set("AWS_PROFILE") && !PROFILE_SETTINGS.into_iter().any(has) {
        return Err(Error::new(Kind::Invalid, cure));
    }
    if is_set("AWS_ACCESS_KEY_ID") || is_set("AWS_SECRET_ACCESS_KEY") {
        return Err(Error::new(Kind::Invalid, "set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or neither"));
    }
    if let Some(role) = profile.get("role_arn") {
        if let Some(file) = profile.get("web_identity_token_file") {
            let fetch = aws::AssumeRoleWithWebIdentityCredentialProvider::with_config(role.into(), file.into());
            return Ok(Provider::new(&name, &cure, fetch, env));
        }
        if has("credential_source") {
            return Ok(Provider::new(&name, &cure, AssumeRole::new(&profile, role, env.clone())?, env));
        }
    }
    if has("role_arn") || has("aws_access_key_id") || has("sso_session") || has("sso_start_url") {
        let only_files = aws::DefaultCredentialProvider::builder().no_env().no_web_identity().no_process();
        return Ok(Provider::new(&name, &cure, only_files.no_ecs().no_imds().build(), env));
    }
    if is_set("AWS_WEB_IDENTITY_TOKEN_FILE") {
        return Ok(aws_oidc(env));
    }
    if has("credential_process") {
        return Ok(Provider::new(&name, &cure, aws::ProcessCredentialProvider::new(), env));
    }
    if let Some(setting) = PARTS_OF_IDENTITIES.into_iter().find(|setting| has(setting)) {
        return Err(Error::new(
            Kind::Invalid,
            format!("EFC gets no credentials from `{setting}` in {name}: {AWS_KEYS_CURE}"),
        ));
    }
    if is_set("AWS_CONTAINER_CREDENTIALS_FULL_URI") || is_set("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
        return Ok(Provider::new("the container's role", &cure, aws::ECSCredentialProvider::new(), env));
    }
    Ok(Provider { cure, is_last_resort: true, ..aws_role(env) })
}

/// Assumes the role of a profile with the keys of its `credential_source`.
///
/// reqsign signs the request. Its own provider for this refuses keys whose ids are not shaped like
/// Amazon's, and `AWS_ENDPOINT_URL_STS` may name any token service.
#[derive(Debug)]
struct AssumeRole {
    url: String,
    signer: Signer<aws::Credential>,
}

impl AssumeRole {
    fn new(profile: &aws::Profile, role: &str, env: impl Env + Clone) -> Result<AssumeRole> {
        let region = profile.region().unwrap_or("us-east-1");
        let sts = aws::RequestSigner::new("sts", region);
        let endpoint = variable(&env, STS_ENDPOINT).unwrap_or_else(|| amazon::endpoint("sts", region));
        let signer = match profile.get("credential_source").unwrap_or_default() {
            "Ec2InstanceMetadata" => Signer::new(context(env), aws::IMDSv2CredentialProvider::new(), sts),
            "EcsContainer" => Signer::new(context(env), aws::ECSCredentialProvider::new(), sts),
            "Environment" => Signer::new(context(env), aws::EnvCredentialProvider::new(), sts),
            other => {
                let name = profile.name();
                let cure = "use Ec2InstanceMetadata, EcsContainer or Environment";
                return Err(Error::new(
                    Kind::Invalid,
                    format!("the profile `{name}` has credential_source = {other}; {cure}"),
                ));
            }
        };
        let mut url = format!("{}/?Action=AssumeRole&Version=2011-06-15", endpoint.trim_end_matches('/'));
        for (name, value) in [
            ("RoleArn", Some(role)),
            ("RoleSessionName", profile.get("role_session_name").or(Some("efc"))),
            ("ExternalId", profile.get("external_id")),
            ("DurationSeconds", profile.get("duration_seconds")),
        ] {
            if let Some(value) = value {
                url += &format!("&{name}={}", encode_query(value.as_bytes()));
            }
        }
        Ok(AssumeRole { url, signer })
    }
}

impl ProvideCredential for AssumeRole {
    type Credential = aws::Credential;

    async fn provide_credential(&self, context: &Context) -> reqsign_core::Result<Option<aws::Credential>> {
        let request = http::Request::get(&self.url).header("x-amz-content-sha256", aws::EMPTY_STRING_SHA256);
        let (mut head, body) = request.body(bytes::Bytes::new())?.into_parts();
        self.signer.sign(&mut head, None).await?;
        let answer = context.http_send_as_string(http::Request::from_parts(head, body)).await?;
        let mut fields = HashMap::new();
        // A document that is cut short lacks one of the fields.
        let _ = each_element(answer.body(), |element| {
            if let Element::End([.., name], value) = element {
                fields.insert(name.clone(), value.trim().to_string());
            }
            Ok(())
        });
        let mut field = |name: &str| fields.remove(name).unwrap_or_default();
        let keys = aws::Credential {
            access_key_id: field("AccessKeyId"),
            secret_access_key: field("SecretAccessKey"),
            session_token: Some(field("SessionToken")),
            expires_in: field("Expiration").parse().ok(),
        };
        if keys.expires_in.is_some() && !keys.access_key_id.is_empty() && !keys.secret_access_key.is_empty() {
            return Ok(Some(keys));
        }
        let refusal = format!("AssumeRole got status {}: {} {}", answer.status(), field("Code"), field("Message"));
        Err(match answer.status() {
            http::StatusCode::FORBIDDEN => reqsign_core::Error::permission_denied(refusal),
            _ => reqsign_core::Error::unexpected(refusal),
        })
    }
}

/// `name` may be empty, and the metadata service then tells it.
pub(super) fn oss_role(name: &str, env: impl Env + Clone) -> Provider<oss::Credential> {
    let fetch = oss::EcsRamRoleCredentialProvider::new();
    let fetch = if name.is_empty() { fetch } else { fetch.with_role_name(name) };
    Provider::new("the machine's role", "this machine has no RAM role", fetch, env)
}

pub(super) fn oss_oidc(env: impl Env + Clone) -> Provider<oss::Credential> {
    let name = format!("the web identity for {}", variable(&env, "ALIBABA_CLOUD_ROLE_ARN").unwrap_or_default());
    let cure = "set ALIBABA_CLOUD_ROLE_ARN, ALIBABA_CLOUD_OIDC_PROVIDER_ARN and ALIBABA_CLOUD_OIDC_TOKEN_FILE";
    Provider::new(&name, cure, oss::AssumeRoleWithOidcCredentialProvider::new(), env)
}

/// Chooses for OSS, if neither the variables nor ossutil's file hold keys.
pub(super) fn for_oss(env: impl Env + Clone) -> Result<Provider<oss::Credential>> {
    if variable(&env, "ALIBABA_CLOUD_OIDC_TOKEN_FILE").is_some() {
        return Ok(oss_oidc(env));
    }
    let only_files =
        || oss::DefaultCredentialProvider::builder().no_env().no_oidc().no_credentials_uri().no_ecs_ram_role();
    // This context has no network, and reads files synchronously.
    let offline = Context::new().with_file_read(FileReader).with_env(env.clone());
    let in_files = only_files().no_assume_role().build().provide_credential(&offline).now_or_never();
    if matches!(in_files, Some(Ok(Some(_)))) {
        return Ok(Provider::new("the profile of Alibaba Cloud's tools", OSS_KEYS_CURE, only_files().build(), env));
    }
    if variable(&env, "ALIBABA_CLOUD_CREDENTIALS_URI").is_some() {
        let fetch = oss::CredentialsUriCredentialProvider::new();
        return Ok(Provider::new("ALIBABA_CLOUD_CREDENTIALS_URI", OSS_KEYS_CURE, fetch, env));
    }
    let mut profiles = env.home_dir().into_iter().flat_map(|home| OSS_PROFILES.map(|path| home.join(path)));
    if let Some(path) = profiles.find(|path| path.exists()) {
        let text = format!(
            "EFC finds no access key in {}; fix it, or take the machine's role with secret=role",
            path.display()
        );
        return Err(Error::new(Kind::Invalid, text));
    }
    Ok(Provider { cure: OSS_KEYS_CURE.into(), is_last_resort: true, ..oss_role("", env) })
}

/// Returns the provider for Google's workload identity federation, if the environment asks for
/// that. `object_store` has all other ways to a token of Google's.
pub(super) fn google_federation(env: impl Env + Clone) -> Option<Provider<reqsign_google::Credential>> {
    let path = variable(&env, "GOOGLE_APPLICATION_CREDENTIALS")?;
    let file: serde_json::Value = serde_json::from_str(TextFile::if_present(&path).ok()??.text().ok()?).ok()?;
    if file["type"] != "external_account" {
        return None;
    }
    let name = format!("the workload identity federation of {path}");
    let cure = "check the file that GOOGLE_APPLICATION_CREDENTIALS names";
    Some(Provider::new(&name, cure, reqsign_google::FileCredentialProvider::new(path), env))
}
