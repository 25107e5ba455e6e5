//! Workload identity: a volume names a cloud role, and a pod's service account token opens it.
//!
//! The token service (STS) decides which service accounts may assume a role, so anyone may name
//! one. Only the driver sees the token. Mounts, sidecars and workers get the role's temporary keys.

use crate::pod::Pod;
use efc_backend::object::{AssumedRole, WebIdentity};
use efc_common::error::Context;
use efc_common::source::Secret;
use efc_common::{Error, Kind, Result};
use std::time::Duration;

/// The attributes that name a role.
pub(crate) const ROLE: &str = "roleArn";
pub(crate) const PROVIDER: &str = "oidcProviderArn";
/// The provider of volumes that name none. The chart sets it.
const PROVIDER_VARIABLE: &str = "ALIBABA_CLOUD_OIDC_PROVIDER_ARN";
/// The maximum length of a session's name in both clouds.
const SESSION_CHARS_MAX: usize = 64;
const STS_TIMEOUT: Duration = Duration::from_secs(20);

/// A role of AWS (IRSA), of a store that imitates its STS, or of Alibaba Cloud (RRSA).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CloudRole {
    /// The role's ARN. On Alibaba Cloud, its name is enough.
    pub(crate) name: String,
    /// The ARN of the OIDC provider on Alibaba Cloud.
    pub(crate) provider: Option<String>,
}

impl CloudRole {
    /// Returns the role in a volume's attributes, if `value` finds one there.
    pub(crate) fn of<'a>(value: impl Fn(&str) -> Option<&'a str>) -> Option<CloudRole> {
        Some(CloudRole { name: value(ROLE)?.into(), provider: value(PROVIDER).map(String::from) })
    }

    /// Returns the attributes from which [`CloudRole::of`] reads this role.
    pub(crate) fn attributes(self) -> impl Iterator<Item = (String, String)> {
        [(ROLE.into(), self.name)].into_iter().chain(self.provider.map(|arn| (PROVIDER.into(), arn)))
    }

    /// Exchanges the token of `pod` for the role's keys.
    ///
    /// # Errors
    /// Fails if kubelet has sent no token, or if the token service refuses it or does not answer.
    pub(crate) async fn assume(&self, pod: Pod<'_>) -> Result<AssumedRole> {
        let (role, provider) = self.arns(std::env::var(PROVIDER_VARIABLE).ok())?;
        let audience = if provider.is_some() { "sts.aliyuncs.com" } else { "sts.amazonaws.com" };
        let token = Secret::new(pod.token(audience)?);
        let namespace = pod.namespace();
        let account = pod.account();
        let session = format!("efc-{namespace}-{account}").chars().take(SESSION_CHARS_MAX).collect();
        let failure = format!("the service account {namespace}/{account} cannot assume the role {role}");
        let identity = WebIdentity { role, provider, session, token };
        let late = |_| Err(Error::new(Kind::Timeout, "the token service does not answer"));
        tokio::time::timeout(STS_TIMEOUT, identity.assume()).await.unwrap_or_else(late).context(failure)
    }

    /// Returns the ARN of the role and, on Alibaba Cloud, that of the provider.
    fn arns(&self, default_provider: Option<String>) -> Result<(String, Option<String>)> {
        if self.name.starts_with("arn:") {
            return Ok((self.name.clone(), None));
        }
        let provider = self.provider.clone().or(default_provider).unwrap_or_default();
        let Some((account, _)) = provider.split_once(":oidc-provider/") else {
            let text = format!(
                "the role `{}` is not an ARN of AWS, and Alibaba Cloud needs an OIDC provider: set `{PROVIDER}` in \
                 the volume, or workloadIdentity.{PROVIDER} in the chart, to acs:ram::ACCOUNT:oidc-provider/NAME",
                self.name
            );
            return Err(Error::new(Kind::Invalid, text));
        };
        let role = if self.name.contains(':') { self.name.clone() } else { format!("{account}:role/{}", self.name) };
        Ok((role, Some(provider)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_role_selects_its_cloud_and_account() {
        let own = "acs:ram::1:oidc-provider/own";
        let usual = "acs:ram::2:oidc-provider/usual";
        for (name, provider, expected) in [
            ("arn:aws:iam::3:role/r", None, ("arn:aws:iam::3:role/r", None)),
            ("r", None, ("acs:ram::2:role/r", Some(usual))),
            ("r", Some(own), ("acs:ram::1:role/r", Some(own))),
            ("acs:ram::3:role/r", None, ("acs:ram::3:role/r", Some(usual))),
        ] {
            let role = CloudRole { name: name.into(), provider: provider.map(String::from) };
            let (role, provider) = role.arns(Some(usual.into())).expect(name);
            assert_eq!((role.as_str(), provider.as_deref()), expected);
        }
        let e = CloudRole { name: "r".into(), provider: None }.arns(None).expect_err("no provider");
        assert!(e.message().contains("workloadIdentity.oidcProviderArn"), "{e}");
    }
}
