//! Reads the selected profile of `~/.aws/config` and `~/.aws/credentials` as boto3 does.
//!
//! reqsign parses the files. It takes an unreadable one for absent, and keeps the `services`
//! sections to itself, so this module adds those two rules.

use super::environment::{FileReader, Overridden, variable};
use efc_common::text_file::TextFile;
use efc_common::{Error, Kind, Result};
use futures::FutureExt;
use reqsign_aws_v4::{Profile, SharedConfig};
use reqsign_core::{Context, Env};

const PROFILE: &str = "AWS_PROFILE";

/// Lets `AWS_DEFAULT_PROFILE` stand in for a missing `AWS_PROFILE`. boto3 and the AWS CLI read
/// both. reqsign would sign with the profile `default` instead.
pub(super) fn with_default_profile<E: Env>(env: E) -> Overridden<E> {
    let value = variable(&env, PROFILE).or_else(|| variable(&env, "AWS_DEFAULT_PROFILE"));
    Overridden { env, name: PROFILE, value }
}

/// A profile, which is empty if there is none.
pub(super) struct AwsProfile {
    pub(super) own: Profile,
    /// The `services` section that it names.
    services: Option<Profile>,
}

impl AwsProfile {
    pub(super) fn read(env: impl Env) -> Result<AwsProfile> {
        let context = Context::new().with_file_read(FileReader).with_env(with_default_profile(env));
        let path_of = |name: &str, usual: &str| context.expand_home_dir(&context.env_var(name).unwrap_or(usual.into()));
        let config_path = path_of("AWS_CONFIG_FILE", "~/.aws/config");
        let config = config_path.as_ref().map(TextFile::if_present).transpose()?.flatten();
        let credentials = path_of("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials").map(TextFile::if_present);
        for file in config.iter().chain(&credentials.transpose()?.flatten()) {
            file.text()?;
        }
        let own = load(&SharedConfig::new(), &context)?;
        let Some(name) = own.get("services").filter(|name| !name.is_empty()) else {
            return Ok(AwsProfile { own, services: None });
        };
        let is_heading = |line: &str| {
            let inside = line.strip_prefix('[').and_then(|rest| rest.split(']').next());
            inside.is_some_and(|inside| inside.split_whitespace().eq(["services", name]))
        };
        let has_section = config
            .as_ref()
            .map(TextFile::lines)
            .transpose()?
            .is_some_and(|mut all| all.any(|(_, line)| is_heading(line)));
        let Some(path) = config_path.filter(|_| has_section) else {
            let text = format!("the profile `{}` names [services {name}], which ~/.aws/config lacks", own.name());
            return Err(Error::new(Kind::Invalid, text));
        };
        // The sections of a credentials file go by their whole heading.
        let section = SharedConfig::new().with_credentials_file(path).with_profile(format!("services {name}"));
        Ok(AwsProfile { services: Some(load(&section, &context)?), own })
    }

    /// Returns the `endpoint_url` that the `services` section gives to `service`.
    pub(super) fn endpoint_of(&self, service: &str) -> Option<String> {
        nested(self.services.as_ref()?, service, "endpoint_url")
    }

    /// Returns a setting of S3, which may be indented below `s3 =`.
    pub(super) fn of_s3(&self, name: &str) -> Option<String> {
        nested(&self.own, "s3", name).or_else(|| self.own.get(name).map(Into::into))
    }
}

fn load(config: &SharedConfig, context: &Context) -> Result<Profile> {
    let invalid = || {
        let text = "the AWS configuration (~/.aws/config, ~/.aws/credentials) cannot be parsed: fix it, or set \
            endpoint=, region= and the keys";
        Error::new(Kind::Invalid, text)
    };
    // Files are read synchronously, so the future completes immediately.
    config.load(context).now_or_never().ok_or_else(invalid)?.map_err(|e| invalid().caused_by(e))
}

fn nested(section: &Profile, block: &str, name: &str) -> Option<String> {
    let mut settings = section.get(block)?.lines().filter_map(|line| line.split_once('='));
    let (_, value) = settings.rfind(|(key, _)| key.trim() == name)?;
    Some(value.trim().to_string()).filter(|value| !value.is_empty())
}
