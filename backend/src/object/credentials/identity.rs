//! Exchanges the token of a workload for temporary access keys: IRSA on AWS, and RRSA on Alibaba
//! Cloud.
//!
//! Only this process's environment chooses the token service (STS), through `AWS_ENDPOINT_URL_STS`
//! and `ALIBABA_CLOUD_STS_ENDPOINT`. Whoever runs that service could use the token elsewhere.

use super::load::{aws, context, oss};
use efc_common::source::{Secret, StaticKeys};
use efc_common::{Error, Result};
use reqsign_aliyun_oss::AssumeRoleWithOidcCredentialProvider;
use reqsign_aws_v4::AssumeRoleWithWebIdentityCredentialProvider;
use reqsign_core::{FileRead, OsEnv, ProvideCredential};
use std::time::SystemTime;

/// A request for the keys of a role.
#[derive(Debug)]
pub struct WebIdentity {
    /// The ARN of the role.
    pub role: String,
    /// The ARN of the OIDC provider on Alibaba Cloud. `None` selects the protocol of AWS.
    pub provider: Option<String>,
    /// The name under which the cloud's audit log shows the requests.
    pub session: String,
    /// The workload's token.
    pub token: Secret,
}

/// The temporary keys of a role.
#[derive(Debug)]
pub struct AssumedRole {
    /// The keys to sign requests with.
    pub keys: StaticKeys,
    /// When the keys stop working.
    pub expires: SystemTime,
}

impl WebIdentity {
    /// Asks the token service for the role's keys.
    ///
    /// # Errors
    /// Fails if the service refuses the token or does not answer. The error never quotes the token.
    pub async fn assume(&self) -> Result<AssumedRole> {
        let context = context(OsEnv).with_file_read(Token(self.token.clone()));
        let role = self.role.clone();
        let session = self.session.clone();
        let none = "the token service returned no keys";
        let held = match &self.provider {
            Some(provider) => {
                let sts = AssumeRoleWithOidcCredentialProvider::new().with_oidc_provider_arn(provider);
                let sts = sts.with_role_arn(role).with_role_session_name(session).with_oidc_token_file("token");
                // This provider ignores the environment once all of the above are set.
                let sts = match context.env_var("ALIBABA_CLOUD_STS_ENDPOINT").filter(|url| !url.is_empty()) {
                    Some(url) => sts.with_sts_endpoint(url),
                    None => sts,
                };
                oss(sts.provide_credential(&context).await, none)
            }
            None => {
                let sts = AssumeRoleWithWebIdentityCredentialProvider::with_config(role, "token".into());
                aws(sts.with_role_session_name(session).provide_credential(&context).await, none)
            }
        };
        let held = held.map_err(|e| Error::new(e.kind(), e.to_string().replace(self.token.expose(), "***")))?;
        Ok(AssumedRole { expires: held.expires.unwrap_or(held.obtained), keys: held.keys })
    }
}

/// Stands in for the token's file, so that the token stays in memory.
#[derive(Debug)]
struct Token(Secret);

impl FileRead for Token {
    async fn file_read(&self, _: &str) -> reqsign_core::Result<Vec<u8>> {
        Ok(self.0.expose().into())
    }
}
