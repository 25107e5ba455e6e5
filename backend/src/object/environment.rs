//! Reads the environment variables and configuration files that each store's own tools use.
//!
//! [`options_from_env`] returns the endpoint and the region. The mount command reads them once and
//! stores them as mount options, because workers and later mount processes may have a different
//! environment.
//!
//! `keys` returns access keys that are available without a network request. The `credentials`
//! module tries these keys before it asks other providers.

use super::client::Dialect;
use super::credentials::{BEARER, NO_TOKEN, SAS, keys_with};
use super::ossutil::Ossutil;
use super::profile::AwsProfile;
use super::settings::{host_name, region_in, split_endpoint};
use efc_common::source::{Secret, SourceKind, StaticKeys, amazon};
use efc_common::text_file::{SETTINGS_BYTES_MAX, TextFile};
use efc_common::{Error, Kind, Result};
use reqsign_core::{Env, FileRead, OsEnv};
use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;

/// A field of Azure's connection string, and the variables that can hold the same.
type AzureSetting = (&'static str, &'static [&'static str]);
const AZURE_ENDPOINT: AzureSetting = ("BlobEndpoint", &["AZURE_STORAGE_ENDPOINT"]);
const AZURE_ACCOUNT: AzureSetting = ("AccountName", &["AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"]);
const AZURE_KEY: AzureSetting = ("AccountKey", &["AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"]);
const AZURE_SAS: AzureSetting = ("SharedAccessSignature", &["AZURE_STORAGE_SAS_TOKEN", "AZURE_STORAGE_SAS_KEY"]);

/// Returns the `endpoint`, `region` and `account` options that the environment sets for the URL
/// `source`. Options that are already in `given` are omitted.
///
/// # Errors
/// Returns [`Kind::Invalid`] if a configuration file cannot be parsed.
pub fn options_from_env(source: &str, given: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>> {
    options(source, given, OsEnv)
}

fn options(source: &str, given: &BTreeMap<String, String>, env: impl Env + Clone) -> Result<BTreeMap<String, String>> {
    let only = |found: &[(&str, Option<String>)]| {
        if given.contains_key("endpoint") || given.contains_key("account") {
            return Ok(BTreeMap::new());
        }
        Ok(found.iter().filter_map(|(name, value)| Some((name.to_string(), value.clone()?))).collect())
    };
    let (dialect, (endpoint, region)) = match source.split_once("://") {
        Some(("az", _)) => {
            return only(&[("endpoint", azure(&env, AZURE_ENDPOINT)), ("account", azure(&env, AZURE_ACCOUNT))]);
        }
        Some(("gs", _)) => {
            let with_scheme = |host: String| if host.contains("://") { host } else { format!("http://{host}") };
            return only(&[("endpoint", variable(&env, "STORAGE_EMULATOR_HOST").map(with_scheme))]);
        }
        Some(("hf", _)) => return only(&[("endpoint", variable(&env, "HF_ENDPOINT"))]),
        _ if given.contains_key("endpoint") && given.contains_key("region") => return Ok(BTreeMap::new()),
        Some(("s3", _)) => (Dialect::S3, of_aws(env, given.get("region"))?),
        Some(("oss", _)) if given.get("endpoint").is_some_and(|e| region_in(Dialect::Oss, host_of(e)).is_some()) => {
            return Ok(BTreeMap::new());
        }
        Some(("oss", _)) => (Dialect::Oss, of_oss(&env)?),
        _ => return Ok(BTreeMap::new()),
    };
    let endpoint = if given.contains_key("endpoint") { None } else { endpoint };
    // A region in the endpoint's host name takes precedence over the environment.
    let used = endpoint.as_ref().or(given.get("endpoint"));
    let is_known = given.contains_key("region") || used.is_some_and(|e| region_in(dialect, host_of(e)).is_some());
    let region = if is_known { None } else { region };
    let found = [("endpoint", endpoint), ("region", region)];
    Ok(found.into_iter().filter_map(|(name, value)| Some((name.to_string(), value?))).collect())
}

fn host_of(endpoint: &str) -> &str {
    host_name(split_endpoint(endpoint).1)
}

/// An environment in which one variable has another value, or none.
#[derive(Debug, Clone)]
pub(super) struct Overridden<E> {
    pub(super) env: E,
    pub(super) name: &'static str,
    pub(super) value: Option<String>,
}

impl<E: Env> Env for Overridden<E> {
    fn var(&self, name: &str) -> Option<String> {
        if name == self.name { self.value.clone() } else { self.env.var(name) }
    }

    fn vars(&self) -> HashMap<String, String> {
        let mut all = self.env.vars();
        all.remove(self.name);
        all.extend(self.value.clone().map(|value| (self.name.into(), value)));
        all
    }

    fn home_dir(&self) -> Option<PathBuf> {
        self.env.home_dir()
    }
}

/// Returns the endpoint and region for S3. A `given` region comes first.
fn of_aws(env: impl Env + Clone, given: Option<&String>) -> Result<(Option<String>, Option<String>)> {
    let profile = AwsProfile::read(env.clone())?;
    let text = |value: Option<&str>| value.filter(|v| !v.is_empty()).map(str::to_string);
    let is_on = |setting: &str| {
        let value = variable(&env, &format!("AWS_{}", setting.to_uppercase())).or_else(|| profile.of_s3(setting));
        value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
    };
    let region = text(profile.own.region());
    let in_variables = variable(&env, "AWS_ENDPOINT_URL_S3").or_else(|| variable(&env, "AWS_ENDPOINT_URL"));
    let configured =
        in_variables.or_else(|| profile.endpoint_of("s3")).or_else(|| text(profile.own.get("endpoint_url")));
    if configured.is_some() && !is_on("ignore_configured_endpoint_urls") {
        return Ok((configured, region));
    }
    let fips = if is_on("use_fips_endpoint") { "-fips" } else { "" };
    let dual_stack = if is_on("use_dualstack_endpoint") { ".dualstack" } else { "" };
    if fips.is_empty() && dual_stack.is_empty() {
        return Ok((None, region));
    }
    let place = given.or(region.as_ref()).map_or("us-east-1", String::as_str);
    Ok((Some(amazon::endpoint(&format!("s3{fips}{dual_stack}"), place)), region))
}

/// Returns the endpoint and region for OSS.
fn of_oss(env: &impl Env) -> Result<(Option<String>, Option<String>)> {
    let file = Ossutil::read(env)?;
    let value = |name, field| variable(env, name).or_else(|| file.as_ref()?.get(field));
    Ok((value("OSS_ENDPOINT", "endpoint"), value("OSS_REGION", "region")))
}

/// Returns the access keys in the store's usual environment variables. For S3 these are
/// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_SESSION_TOKEN`. For OSS they are
/// `OSS_ACCESS_KEY_ID`, `OSS_ACCESS_KEY_SECRET` and `OSS_SESSION_TOKEN`, or their `ALIBABA_CLOUD_`
/// counterparts, or else the keys in ossutil's file.
pub(super) fn keys(kind: SourceKind, env: &impl Env) -> Result<Option<StaticKeys>> {
    const AWS: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
    const OSS: [&str; 3] = ["OSS_ACCESS_KEY_ID", "OSS_ACCESS_KEY_SECRET", "OSS_SESSION_TOKEN"];
    const ALIBABA: [&str; 3] =
        ["ALIBABA_CLOUD_ACCESS_KEY_ID", "ALIBABA_CLOUD_ACCESS_KEY_SECRET", "ALIBABA_CLOUD_SECURITY_TOKEN"];
    let sets: &[[&str; 3]] = match kind {
        SourceKind::Oss => &[OSS, ALIBABA],
        SourceKind::Azure => {
            let key =
                azure(env, AZURE_ACCOUNT).zip(azure(env, AZURE_KEY)).map(|(account, key)| keys_with(&account, key));
            return Ok(key.or_else(|| Some(keys_with(SAS, azure(env, AZURE_SAS)?))));
        }
        SourceKind::Google => {
            return Ok(variable(env, "GOOGLE_OAUTH_ACCESS_TOKEN").map(|token| keys_with(BEARER, token)));
        }
        SourceKind::Hub => return Ok(Some(keys_with(BEARER, hub_token(env)?.unwrap_or(NO_TOKEN.into())))),
        _ => &[AWS],
    };
    let found = sets.iter().find_map(|set| complete(set.map(|name| variable(env, name))));
    if found.is_some() || kind != SourceKind::Oss {
        return Ok(found);
    }
    if let Some([id, secret, _]) = sets.iter().find(|set| set[..2].iter().any(|name| variable(env, name).is_some())) {
        return Err(Error::new(Kind::Invalid, format!("set both {id} and {secret}, or neither")));
    }
    Ossutil::read(env)?.map_or(Ok(None), |file| file.keys())
}

/// Returns the keys in this process's environment, if a server learns no secret from requests that
/// use them. That holds for lasting keys of S3 and OSS, which only sign. A token is sent as it is.
pub fn signing_keys_from_env(kind: SourceKind) -> Option<StaticKeys> {
    keys(kind, &OsEnv).ok()?.filter(|keys| kind.is_like_s3() && keys.token.expose().is_empty())
}

fn azure(env: &impl Env, (field, variables): AzureSetting) -> Option<String> {
    variables.iter().find_map(|name| variable(env, name)).or_else(|| {
        let fields = variable(env, "AZURE_STORAGE_CONNECTION_STRING")?;
        fields.split(';').find_map(|pair| pair.trim().strip_prefix(field)?.strip_prefix('=')).map(Into::into)
    })
}

/// Returns the token in `HF_TOKEN`, or the one that `hf auth login` has stored.
fn hub_token(env: &impl Env) -> Result<Option<String>> {
    if let Some(token) = variable(env, "HF_TOKEN") {
        return Ok(Some(token));
    }
    let home = variable(env, "HF_HOME").map(PathBuf::from).or_else(|| Some(env.home_dir()?.join(".cache/huggingface")));
    let path = variable(env, "HF_TOKEN_PATH").map(PathBuf::from).or_else(|| Some(home?.join("token")));
    let Some(file) = path.map(TextFile::if_present).transpose()?.flatten() else { return Ok(None) };
    Ok(Some(file.text()?.trim().to_string()).filter(|token| !token.is_empty()))
}

fn complete([id, secret, token]: [Option<String>; 3]) -> Option<StaticKeys> {
    Some(StaticKeys { id: id?, secret: Secret::new(secret?), token: Secret::new(token.unwrap_or_default()) })
}

pub(super) fn variable(env: &impl Env, name: &str) -> Option<String> {
    env.var(name).filter(|v| !v.is_empty())
}

/// Reads small local files without a runtime. Its errors name the path.
#[derive(Debug)]
pub(super) struct FileReader;

impl FileRead for FileReader {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        let bytes = TextFile::open(path, SETTINGS_BYTES_MAX).and_then(|file| Ok(file.text()?.into()));
        bytes.map_err(|e| reqsign_core::Error::unexpected("the file cannot be read").with_source(e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reqsign_core::StaticEnv;

    fn found(source: &str, given: &[(&str, &str)], home: Option<&std::path::Path>, vars: &[(&str, &str)]) -> String {
        let map = |pairs: &[(&str, &str)]| pairs.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
        let env = StaticEnv { home_dir: home.map(Into::into), envs: std::collections::HashMap::from_iter(map(vars)) };
        let all: BTreeMap<String, String> = options(source, &map(given), env).expect("options");
        all.iter().map(|(k, v)| format!("{k}={v}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn endpoint_and_region_are_read_from_the_environment() {
        let home = tempfile::tempdir().expect("a directory");
        let home_dir = Some(home.path());
        let all = [("AWS_ENDPOINT_URL", "http://all"), ("AWS_REGION", "eu-west-1")];
        let s3 = [&all[..], &[("AWS_ENDPOINT_URL_S3", "http://s3")]].concat();
        assert_eq!(found("s3://b", &[], home_dir, &[]), "");
        assert_eq!(found("s3://b", &[], home_dir, &all), "endpoint=http://all region=eu-west-1");
        assert_eq!(found("s3://b", &[], home_dir, &s3), "endpoint=http://s3 region=eu-west-1");
        assert_eq!(found("s3://b", &[("endpoint", "http://h"), ("region", "r")], home_dir, &s3), "");
        assert_eq!(found("s3://b", &[("endpoint", "https://s3.us-west-2.amazonaws.com")], home_dir, &s3), "");
        assert_eq!(found("nfs://h/x", &[], home_dir, &s3) + &found("oss://b", &[], home_dir, &s3), "");

        std::fs::create_dir(home.path().join(".aws")).expect("mkdir");
        let text = "[default]\nregion = us-east-2\n[profile lab]\nregion = ap-south-1\nendpoint_url = http://lab\n";
        std::fs::write(home.path().join(".aws/config"), text).expect("write");
        assert_eq!(found("s3://b", &[], home_dir, &[]), "region=us-east-2");
        for name in ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"] {
            assert_eq!(found("s3://b", &[], home_dir, &[(name, "lab")]), "endpoint=http://lab region=ap-south-1");
        }

        let profile = "[default]\nendpoint_url = http://any\nservices = own\n";
        let services = "[services own]\nsts =\n  endpoint_url = http://sts\ns3 =\n  endpoint_url = http://own\n";
        for text in [format!("{profile}{services}"), format!("\u{feff}{profile}\n{services}").replace('\n', " \r\n")] {
            std::fs::write(home.path().join(".aws/config"), text).expect("write");
            assert_eq!(found("s3://b", &[], home_dir, &[]), "endpoint=http://own");
            assert_eq!(found("s3://b", &[], home_dir, &all), "endpoint=http://all region=eu-west-1");
        }
        std::fs::write(home.path().join(".aws/config"), profile).expect("write");
        let env = StaticEnv { home_dir: home_dir.map(Into::into), envs: Default::default() };
        assert!(options("s3://b", &BTreeMap::new(), env).is_err_and(|e| e.message().contains("[services own]")));

        let text = "[Credentials]\nlanguage=EN\nendpoint=oss-cn-beijing.aliyuncs.com\naccessKeyID=a\naccessKeySecret=s\nstsToken=t\n";
        std::fs::write(home.path().join(".ossutilconfig"), text).expect("write");
        assert_eq!(found("oss://b", &[], home_dir, &[]), "endpoint=oss-cn-beijing.aliyuncs.com");
        assert_eq!(
            found("oss://b", &[], home_dir, &[("OSS_ENDPOINT", "http://h"), ("OSS_REGION", "r")]),
            "endpoint=http://h region=r"
        );
        let env = StaticEnv { home_dir: home_dir.map(Into::into), envs: Default::default() };
        let keys = keys(SourceKind::Oss, &env).unwrap().expect("keys");
        assert_eq!((keys.id.as_str(), keys.secret.expose(), keys.token.expose()), ("a", "s", "t"));
    }
}
