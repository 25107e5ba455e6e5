//! The credentials of Azure, Google and the Hugging Face Hub.
//!
//! `object_store` has the two clouds' credential chains. What they yield travels to the workers as
//! [`StaticKeys`], whose id tells its kind: [`BEARER`], [`SAS`], or the account of an Azure key.

use super::LoadedKeys;
use crate::outgoing::token_builders;
use efc_common::source::{Secret, SourceKind, StaticKeys};
use efc_common::{Error, Kind, Result};
use http::HeaderValue;
use object_store::RetryConfig;
use object_store::azure::{AzureCredential, AzureCredentialProvider};
use object_store::gcp::GcpCredentialProvider;
use std::time::{Duration, SystemTime};

/// The id of an OAuth access token, or of a token of the Hub.
pub const BEARER: &str = "bearer";
/// Stands for a token of the Hub where the user has none. Workers refuse a caller without any keys.
pub(crate) const NO_TOKEN: &str = "none";
/// The id of an Azure shared access signature.
pub(crate) const SAS: &str = "sas";
/// The chains do not tell when a token expires, but return none with less than four minutes left.
const TOKEN_LIFETIME: Duration = Duration::from_secs(200);

pub(crate) fn keys_with(id: &str, secret: impl Into<String>) -> StaticKeys {
    StaticKeys { id: id.into(), secret: Secret::new(secret), token: Secret::default() }
}

/// Returns the `Authorization` header for a token.
pub(crate) fn bearer(keys: &StaticKeys) -> Result<HeaderValue> {
    let value = HeaderValue::try_from(format!("Bearer {}", keys.secret.expose()));
    let mut value =
        value.map_err(|_| Error::new(Kind::Invalid, "the token has characters that HTTP does not allow"))?;
    value.set_sensitive(true);
    Ok(value)
}

pub(crate) enum TokenChain {
    Azure(AzureCredentialProvider),
    Google(GcpCredentialProvider),
}

impl TokenChain {
    pub(super) fn new(kind: SourceKind) -> Result<TokenChain> {
        // The stores that are built here send no request, so their names do not matter.
        let retry = RetryConfig { max_retries: 1, ..RetryConfig::default() };
        let (azure, google) = token_builders();
        let chain = match kind {
            SourceKind::Azure => {
                let store = azure.with_account("efc").with_container_name("efc");
                store.with_retry(retry).build().map(|store| TokenChain::Azure(store.credentials().clone()))
            }
            SourceKind::Google => {
                let store = google.with_bucket_name("efc");
                store.with_retry(retry).build().map(|store| TokenChain::Google(store.credentials().clone()))
            }
            _ => return Err(Error::new(Kind::Invalid, "the Hub has no roles; set HF_TOKEN, or use secret=dir:/path")),
        };
        chain.map_err(|e| Error::new(Kind::Invalid, "the credentials in the environment are invalid").caused_by(e))
    }

    pub(super) async fn load(&self) -> Result<LoadedKeys> {
        let failed = |cure: &'static str| move |e| Error::new(Kind::PermissionDenied, cure).caused_by(e);
        let token = match self {
            TokenChain::Google(chain) => {
                let cure = "set GOOGLE_APPLICATION_CREDENTIALS, run `gcloud auth application-default login`, or pass \
                    secret=anonymous";
                chain.get_credential().await.map_err(failed(cure))?.bearer.clone()
            }
            TokenChain::Azure(chain) => {
                let cure = "set AZURE_STORAGE_KEY, AZURE_STORAGE_SAS_TOKEN, AZURE_CLIENT_ID with its secret, or \
                    AZURE_USE_AZURE_CLI=true, or pass secret=anonymous";
                match &*chain.get_credential().await.map_err(failed(cure))? {
                    AzureCredential::BearerToken(token) => token.clone(),
                    _ => return Err(Error::new(Kind::Invalid, "an account key needs AZURE_STORAGE_ACCOUNT beside it")),
                }
            }
        };
        Ok(LoadedKeys::new(keys_with(BEARER, token), Some(SystemTime::now() + TOKEN_LIFETIME)))
    }
}
