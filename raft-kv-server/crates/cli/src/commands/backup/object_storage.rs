//! Converts the arguments of `backup` that are URLs to locations in object storage. Credentials,
//! regions and endpoints come from the environment variables of each provider.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};
use raft_kv::backups::{Location, ObjectLocation};

use crate::failure::Failure;

/// How many times a failed request is retried, with backoff. The number is small, so that a wrong
/// endpoint is reported quickly.
const RETRIES: usize = 5;
/// No request is repeated after this time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// A request fails if the server sends nothing for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size up to which a request is sent well within [`SILENCE_TIMEOUT`], even on a slow link.
const SMALL_REQUEST_BYTES: usize = 64 * 1024;
/// The time for a larger request. It is enough for the parts of an upload at 100 kbit/s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Creates HTTP clients whose requests time out when no bytes move, rather than on a slow link.
#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let connect = |options| ReqwestConnector::default().connect(&options);
        let usual = options.clone().with_timeout_disabled().with_read_timeout(SILENCE_TIMEOUT);
        let uploads = options.clone().with_timeout(UPLOAD_TIMEOUT);
        Ok(HttpClient::new(Clients { usual: connect(usual)?, uploads: connect(uploads)? }))
    }
}

/// A server is silent while it receives an upload, so uploads need a client without a read timeout.
/// If an upload stops moving, Linux closes its connection after 30 seconds, because `reqwest` sets
/// `TCP_USER_TIMEOUT`. Other systems wait until TCP gives up, or for [`UPLOAD_TIMEOUT`].
#[derive(Debug)]
struct Clients {
    usual: HttpClient,
    uploads: HttpClient,
}

#[tonic::async_trait]
impl HttpService for Clients {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_upload = request.body().content_length() > SMALL_REQUEST_BYTES;
        let client = if is_upload { &self.uploads } else { &self.usual };
        client.execute(request).await
    }
}

/// The location of the URL `scheme://rest`. Makes no request.
pub fn object(scheme: &str, rest: &str) -> Result<Location, Failure> {
    let url = &format!("{scheme}://{rest}");
    let (bucket, name) = rest.split_once('/').unwrap_or((rest, ""));
    if bucket.contains(['@', ':']) || !["s3", "gs", "az"].contains(&scheme) {
        // Do not echo the URL, because it may contain a secret.
        return Err(Failure::usage(
            "the URL must be s3://BUCKET/NAME, gs://BUCKET/NAME or az://CONTAINER/NAME; set \
             credentials and endpoints in the environment",
        ));
    }

    let invalid = |why: &dyn std::fmt::Display| Failure::usage(format!("invalid URL {url}: {why}"));
    if bucket.is_empty() {
        return Err(invalid(&"it names no bucket"));
    }
    let path = object_store::path::Path::parse(name).map_err(|error| invalid(&error))?;

    let retry = RetryConfig {
        max_retries: RETRIES,
        retry_timeout: RETRY_TIMEOUT,
        ..RetryConfig::default()
    };
    let store = match scheme {
        "s3" => check_endpoint(AmazonS3Builder::from_env())?
            .with_bucket_name(bucket)
            .with_retry(retry)
            .with_http_connector(Connector)
            .build()
            .map(shared),
        "gs" => GoogleCloudStorageBuilder::from_env()
            .with_bucket_name(bucket)
            .with_retry(retry)
            .with_http_connector(Connector)
            .build()
            .map(shared),
        _ => MicrosoftAzureBuilder::from_env()
            .with_container_name(bucket)
            .with_retry(retry)
            .with_http_connector(Connector)
            .build()
            .map(shared),
    };

    let store = store.map_err(|error| {
        Failure::usage(format!(
            "the settings for {url} are invalid: {error}; see \"Use object storage\" in \
             docs/src/operate/backup.md"
        ))
    })?;
    Ok(Location::Object(ObjectLocation::new(store, path, url)))
}

/// Rejects an endpoint to which no request could be sent.
fn check_endpoint(settings: AmazonS3Builder) -> Result<AmazonS3Builder, Failure> {
    let value = |key| settings.get_config_value(&key);
    let endpoint =
        value(AmazonS3ConfigKey::S3Endpoint).or_else(|| value(AmazonS3ConfigKey::Endpoint));
    let Some(endpoint) = endpoint else { return Ok(settings) };

    let allows_http = value(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp));
    match endpoint.parse::<http::Uri>().ok().as_ref().and_then(http::Uri::scheme_str) {
        Some("http") if allows_http.is_none_or(|value| value == "false") => {
            Err(Failure::usage("AWS_ENDPOINT has no TLS; use https://, or set AWS_ALLOW_HTTP=true"))
        }
        Some("http" | "https") => Ok(settings),
        _ => Err(Failure::usage("AWS_ENDPOINT must be a URL such as https://HOST:PORT")),
    }
}

fn shared(store: impl ObjectStore) -> Arc<dyn ObjectStore> {
    Arc::new(store)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_need_a_scheme_and_tls() {
        for (endpoint, allows_http, is_valid) in [
            ("https://host:9000", false, true),
            ("http://host", true, true),
            ("http://host", false, false),
            ("host:9000", true, false),
            ("https://two words", true, false),
        ] {
            let settings =
                AmazonS3Builder::new().with_endpoint(endpoint).with_allow_http(allows_http);
            assert_eq!(check_endpoint(settings).is_ok(), is_valid, "{endpoint}");
        }
    }

    #[test]
    fn invalid_urls_are_rejected() {
        for (url, why) in [
            ("ftp://bucket/a", "must be s3://"),
            ("s3:///a", "no bucket"),
            ("s3://bucket/a/../b", "illegal character sequence"),
            ("s3://key:secret@bucket/a", "in the environment"),
        ] {
            let (scheme, rest) = url.split_once("://").unwrap();
            let message = object(scheme, rest).unwrap_err().message;
            assert!(message.contains(why) && !message.contains("secret"), "{url}: {message}");
        }
    }
}
