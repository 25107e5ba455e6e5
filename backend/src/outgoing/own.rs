//! The clients for the services that this process's own environment names.

use async_trait::async_trait;
use efc_common::{Error, Kind, Result};
use object_store::ClientOptions;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::gcp::GoogleCloudStorageBuilder;
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, ClientBuilder};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::sync::OnceLock;
use std::time::Duration;

/// The timeout for one request to a metadata service or a token service.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Creates a client for a service that only this process's environment names. It follows no
/// redirect, because its requests carry the process's own tokens.
///
/// # Errors
/// Fails if TLS cannot be set up.
#[cfg_attr(not(test), expect(clippy::disallowed_methods, reason = "this is the place that creates such clients"))]
pub fn own_client(settings: impl FnOnce(ClientBuilder) -> ClientBuilder) -> reqwest::Result<Client> {
    settings(Client::builder()).redirect(Policy::none()).build()
}

/// Returns the authorities in `AWS_CA_BUNDLE`, which Amazon's clients trust for all its services.
pub(super) fn aws_authorities() -> Result<Vec<CertificateDer<'static>>> {
    let Some(path) = std::env::var_os("AWS_CA_BUNDLE").filter(|path| !path.is_empty()) else { return Ok(Vec::new()) };
    CertificateDer::pem_file_iter(&path)
        .and_then(Iterator::collect)
        .map_err(|e| Error::new(Kind::Invalid, format!("AWS_CA_BUNDLE={} cannot be read as PEM: {e}", path.display())))
}

/// The HTTP client of the clouds' credential chains.
#[derive(Debug, Default)]
pub(crate) struct IdentityClient {
    plain: OnceLock<Client>,
    https: OnceLock<Client>,
}

impl IdentityClient {
    /// Returns the client for `uri`. Each is created on first use, because a host that only asks
    /// its metadata service needs no certificate authorities.
    pub(crate) fn to(&self, uri: &http::Uri) -> Result<&Client> {
        let is_plain = uri.scheme_str() == Some("http");
        let slot = if is_plain { &self.plain } else { &self.https };
        if let Some(client) = slot.get() {
            return Ok(client);
        }
        let extra = if is_plain { Vec::new() } else { aws_authorities()? };
        let extra = extra.iter().filter_map(|der| Certificate::from_der(der).ok());
        let client = own_client(|builder| {
            let builder = builder.connect_timeout(TIMEOUT / 4).timeout(TIMEOUT);
            // Metadata services are local and use plain http, so they must bypass any proxy.
            if is_plain { builder.no_proxy().tls_certs_only([]) } else { builder.tls_certs_merge(extra) }
        });
        let text = "TLS cannot be set up: are certificate authorities installed (ca-certificates)?";
        let client = client.map_err(|e| Error::new(Kind::Invalid, text).caused_by(e))?;
        Ok(slot.get_or_init(|| client))
    }
}

#[async_trait]
impl HttpService for IdentityClient {
    async fn call(&self, request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        let client = self.to(request.uri()).map_err(|e| HttpError::new(HttpErrorKind::InvalidRequest, e))?;
        HttpService::call(client, request).await
    }
}

impl HttpConnector for IdentityClient {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(IdentityClient::default()))
    }
}

/// Returns the builders of `object_store` for Azure and Google. Without our connector, they would
/// create HTTP clients of their own.
#[cfg_attr(not(test), expect(clippy::disallowed_methods, reason = "this gives them our client"))]
pub(crate) fn token_builders() -> (MicrosoftAzureBuilder, GoogleCloudStorageBuilder) {
    (
        MicrosoftAzureBuilder::from_env().with_http_connector(IdentityClient::default()),
        GoogleCloudStorageBuilder::from_env().with_http_connector(IdentityClient::default()),
    )
}
