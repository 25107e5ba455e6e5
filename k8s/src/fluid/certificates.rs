//! Issues and renews the certificates of Fluid's runtimes.
//!
//! Each namespace has its own authority, and a Secret for each role. Whoever may create a pod in a
//! namespace can mount any of its Secrets, so an authority for each runtime would protect no more.

use crate::api::Api;
use base64::prelude::{BASE64_STANDARD, Engine};
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use efc_trust::Role;
use efc_trust::authority::{Authority, Certificate, Subject};
use efc_trust::files::{AUTHORITY_FILE, AUTHORITY_KEY_FILE, CERTIFICATE_FILE, KEY_FILE};
use serde_json::{Value, json};
use std::time::Duration;
use tracing::info;

const AUTHORITY_SECRET: &str = "efc-fluid-authority";
const ROLES: [Role; 4] = [Role::Master, Role::Worker, Role::Client, Role::Admin];
const VALIDITY: Duration = Duration::from_hours(365 * 24);
/// Leaves the operator eight months in which it may be down.
const RENEW_AFTER: Duration = Duration::from_hours(120 * 24);
/// The annotation with the time of issue, in microseconds since the epoch.
const ISSUED: &str = "efc.io/issued-us";

/// Returns the name of the Secret with the certificate for `role`.
pub(super) fn secret_name(role: Role) -> String {
    format!("efc-fluid-{}", role.name())
}

/// Creates the Secrets that `namespace` lacks, and replaces those that are due.
pub(super) async fn keep(api: &Api, namespace: &str) -> Result<()> {
    let path = |name: &str| format!("/api/v1/namespaces/{namespace}/secrets/{name}");
    let authority = authority(api, &path(AUTHORITY_SECRET)).await?;
    for role in ROLES {
        let name = secret_name(role);
        let current = api.get(&path(&name)).await?.unwrap_or_default();
        if !is_due(&current, authority.certificate(), now_us()) {
            continue;
        }
        let Certificate { authority, certificate, key } = authority.issue(&Subject::new(role, ""), VALIDITY)?;
        let mut new =
            secret(&name, &[(AUTHORITY_FILE, &authority), (CERTIFICATE_FILE, &certificate), (KEY_FILE, &key)]);
        new["metadata"]["annotations"] = json!({ISSUED: now_us().to_string()});
        api.apply(&path(&name), "efc", &new).await?;
        info!(namespace, secret = name, "issued a certificate");
    }
    Ok(())
}

/// Returns the authority in the Secret at `path`, which it creates if there is none.
async fn authority(api: &Api, path: &str) -> Result<Authority> {
    if let Some(stored) = api.get(path).await? {
        let incomplete = || Error::new(Kind::Invalid, "the Secret holds no authority; delete it to get a new one");
        let [certificate, key] = [AUTHORITY_FILE, AUTHORITY_KEY_FILE].map(|name| entry(&stored, name));
        let parsed = certificate.zip(key).and_then(|(certificate, key)| Authority::from_pem(certificate, &key).ok());
        return parsed.ok_or_else(|| incomplete().with("path", path));
    }
    let authority = Authority::new()?;
    let key = authority.key();
    let mut new = secret(AUTHORITY_SECRET, &[(AUTHORITY_FILE, authority.certificate()), (AUTHORITY_KEY_FILE, &key)]);
    // If two operators create one at once, the server then refuses the second.
    new["immutable"] = true.into();
    api.apply(path, "efc", &new).await?;
    Ok(authority)
}

fn is_due(secret: &Value, authority: &str, now_us: u64) -> bool {
    let issued = secret["metadata"]["annotations"][ISSUED].as_str().and_then(|text| text.parse::<u64>().ok());
    let is_fresh = issued.is_some_and(|issued| Duration::from_micros(now_us.saturating_sub(issued)) < RENEW_AFTER);
    !is_fresh || entry(secret, AUTHORITY_FILE).as_deref() != Some(authority)
}

fn secret(name: &str, entries: &[(&str, &str)]) -> Value {
    let data = Value::from_iter(entries.iter().map(|(file, text)| (*file, BASE64_STANDARD.encode(text))));
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data})
}

fn entry(secret: &Value, name: &str) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(secret["data"][name].as_str()?).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_replaced_when_it_is_old_or_of_another_authority() {
        let mut stored = secret("s", &[(AUTHORITY_FILE, "ours")]);
        stored["metadata"]["annotations"] = json!({ISSUED: "1000"});
        let old = 1000 + RENEW_AFTER.as_micros() as u64;
        assert!(!is_due(&stored, "ours", old - 1));
        assert!(is_due(&stored, "ours", old));
        assert!(is_due(&stored, "another", 1000));
        assert!(is_due(&Value::Null, "ours", 1000));
    }
}
