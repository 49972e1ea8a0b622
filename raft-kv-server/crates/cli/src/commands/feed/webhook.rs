//! Posts JSON to a webhook, with the headers and the signature of the Standard Webhooks specification
//! (standardwebhooks.com). The URL may contain a token, so it is never printed.

use std::time::{Duration, SystemTime};

use aws_lc_rs::{digest, hmac};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use raft_kv::unix_time::to_seconds;
use reqwest::header::CONTENT_TYPE;
use reqwest::redirect::Policy;
use reqwest::{Client, Url};

use crate::failure::{Failure, Kind};

/// How long the receiver may take for one request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The shortest secret that the specification allows, in bytes.
const MIN_SECRET_BYTES: usize = 24;

pub struct Webhook {
    client: Client,
    url: Url,
    key: Option<hmac::Key>,
}

impl Webhook {
    /// Checks the URL and the secret. Makes no request.
    pub fn new(url: &str, secret: Option<&str>) -> Result<Self, Failure> {
        let url = Url::parse(url).ok().filter(|url| matches!(url.scheme(), "https" | "http"));
        let url = url.ok_or_else(|| Failure::usage("the webhook must be a URL such as https://HOST/PATH"))?;
        let key = secret.map(signing_key).transpose()?;
        // After a redirect, the request would be a GET, and its success would acknowledge lost changes.
        let builder = Client::builder().redirect(Policy::none()).timeout(TIMEOUT);
        // Without TLS, the machine needs no CA certificates.
        let builder = if url.scheme() == "http" { builder.tls_certs_only([]) } else { builder };
        let client = builder.user_agent(concat!("raft-kv/", env!("CARGO_PKG_VERSION"))).build();
        let client =
            client.map_err(|error| Failure::new(Kind::Stopped, format!("stopped: {}", cause(error))))?;
        Ok(Self { client, url, key })
    }

    /// Posts `body` once. Succeeds only if the response has a status from 200 to 299.
    pub async fn post(&self, body: Bytes) -> Result<(), String> {
        let id = URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, &body));
        let time = to_seconds(SystemTime::now());
        let mut request = self.client.post(self.url.clone()).header(CONTENT_TYPE, "application/json");
        if let Some(key) = &self.key {
            request = request.header("webhook-signature", signature(key, &id, time, &body));
        }
        let request = request.header("webhook-id", id).header("webhook-timestamp", time).body(body);
        let status = request.send().await.map_err(cause)?.status();
        if status.is_success() { Ok(()) } else { Err(format!("it responded with {status}")) }
    }
}

/// The innermost error, which says why a request has failed.
fn cause(error: reqwest::Error) -> String {
    let error: &dyn std::error::Error = &error.without_url();
    std::iter::successors(Some(error), |error| (*error).source()).last().unwrap_or(error).to_string()
}

fn signing_key(secret: &str) -> Result<hmac::Key, Failure> {
    match STANDARD.decode(secret.strip_prefix("whsec_").unwrap_or(secret)) {
        Ok(bytes) if bytes.len() >= MIN_SECRET_BYTES => Ok(hmac::Key::new(hmac::HMAC_SHA256, &bytes)),
        _ => Err(Failure::usage(format!(
            "the webhook secret must be at least {MIN_SECRET_BYTES} bytes in Base64; create one with `openssl \
             rand -base64 32`"
        ))),
    }
}

fn signature(key: &hmac::Key, id: &str, time: i64, body: &[u8]) -> String {
    let signed = [format!("{id}.{time}.").as_bytes(), body].concat();
    format!("v1,{}", STANDARD.encode(hmac::sign(key, &signed)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example in the tests of the specification's libraries.
    #[test]
    fn signature_is_that_of_the_specification() {
        let key = signing_key("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let signed =
            signature(&key, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, br#"{"test": 2432232314}"#);
        assert_eq!(signed, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
    }

    #[test]
    fn invalid_urls_and_secrets_are_not_repeated() {
        for (url, secret) in [("ftp://host/s3cret", None), ("s3cret", None), ("http://host", Some("s3cret"))]
        {
            let failure = Webhook::new(url, secret).err().unwrap();
            assert!(failure.kind == Kind::Usage && !failure.message.contains("s3cret"), "{failure}");
        }
    }
}
