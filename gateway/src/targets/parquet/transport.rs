//! Sends the requests of `object_store` through the gateway's HTTP client, which has the TLS and proxy settings.
//!
//! - **Thread**: the bridge's writer thread. A request blocks, which is harmless because its runtime has no other task.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use http_body_util::BodyExt as _;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use ureq::http::header::EXPECT;
use ureq::http::{Request, Response, Uri};

use crate::config::{S3, TlsFiles};
use crate::targets::web::Client;

/// Maximum size of a response. The largest are the position columns of one row group.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
/// Size above which an upload waits for the server's consent. A server that refuses a large body closes the connection,
/// and its reason would be lost.
const UNANNOUNCED_BYTES_MAX: usize = 64 << 10;
const CREDENTIALS_TIMEOUT_MS: u64 = 10_000;

#[derive(Clone)]
pub struct Transport {
    config: Arc<S3>,
    bucket: Uri,
    client: Arc<Client>,
}

impl Transport {
    pub fn new(config: &Arc<S3>, bucket: Uri) -> Result<Self, String> {
        let client = Client::new(&bucket, &config.tls.clone().unwrap_or_default(), config.timeout_ms)?;
        Ok(Self { config: config.clone(), bucket, client: Arc::new(client) })
    }

    fn send(&self, request: Request<&[u8]>) -> Result<Response<Vec<u8>>, Box<dyn std::error::Error + Send + Sync>> {
        let (uri, body) = (request.uri(), request.body());
        let is_bucket = (uri.scheme(), uri.authority()) == (self.bucket.scheme(), self.bucket.authority());
        let service = if is_bucket {
            String::new()
        } else {
            format!("cannot get credentials from {}: ", uri.authority().map_or("", |authority| authority.as_str()))
        };
        let other;
        let client = if is_bucket {
            &*self.client
        } else {
            other = self.credentials_client(uri)?;
            &other
        };
        let mut address = client.uri().clone().into_parts();
        address.path_and_query = uri.path_and_query().cloned();
        let mut builder = Request::builder().method(request.method()).uri(address);
        for (name, value) in request.headers() {
            builder = builder.header(name, value);
        }
        if body.len() > UNANNOUNCED_BYTES_MAX {
            builder = builder.header(EXPECT, "100-continue");
        }
        let response =
            client.send(builder, body, RESPONSE_BYTES_MAX).map_err(|failure| service.clone() + &failure.reason)?;
        if response.status().is_success() { Ok(response) } else { Err(Refusal::new(&response, service).into()) }
    }

    fn credentials_client(&self, uri: &Uri) -> Result<Client, String> {
        // A private CA is for a private token service, not for Amazon's.
        let ca_file = self.config.tls.as_ref().and_then(|tls| tls.ca_file.clone());
        let files = TlsFiles { ca_file: ca_file.filter(|_| self.config.sts_endpoint.is_some()), ..TlsFiles::default() };
        // A proxy would see the credentials, and would reach its own metadata service.
        if self.config.metadata_credentials {
            return Client::with_proxy(uri, &files, CREDENTIALS_TIMEOUT_MS, None);
        }
        Client::new(uri, &files, CREDENTIALS_TIMEOUT_MS)
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bucket.fmt(out)
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let response = self.send(Request::from_parts(head, &body));
        response
            .map(|response| response.map(Into::into))
            .map_err(|error| HttpError::new_boxed(HttpErrorKind::Unknown, error))
    }
}

/// An error response: <https://docs.aws.amazon.com/AmazonS3/latest/API/ErrorResponses.html>. Only its code and message
/// are kept, because the rest can include the session token.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    pub status: u16,
    pub is_from_bucket: bool,
    code: String,
    text: String,
}

impl Refusal {
    /// Returns whether the server refuses the form of the request, so that repeating it cannot help.
    pub fn is_invalid_request(&self) -> bool {
        const TRANSIENT: [&str; 5] =
            ["BadDigest", "ExpiredToken", "IncompleteBody", "RequestTimeout", "TokenRefreshRequired"];
        matches!(self.status, 400 | 501) && !TRANSIENT.contains(&self.code.as_str())
    }

    /// Reads a response. `service` introduces the message, and is empty for the bucket itself.
    fn new(response: &Response<Vec<u8>>, service: String) -> Self {
        let (status, body) = (response.status().as_u16(), String::from_utf8_lossy(response.body()));
        let element = |tag| Some(body.split_once(&format!("<{tag}>"))?.1.split_once('<')?.0);
        let code = element("Code").unwrap_or_default();
        let details = [Some(code), element("Message")].into_iter().flatten().filter(|text| !text.is_empty());
        let details: String = details.flat_map(|text| ": ".chars().chain(text.chars())).take(300).collect();
        let region = response.headers().get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
        let advice = match (code, region.or_else(|| element("Region"))) {
            _ if !service.is_empty() => String::new(),
            (_, Some(region)) if matches!(status, 301 | 307 | 400) => format!("; the bucket is in the region {region}"),
            ("InvalidAccessKeyId" | "SignatureDoesNotMatch", _) => "; check the access key and its secret".to_owned(),
            ("ExpiredToken" | "InvalidToken", _) => "; renew the temporary credentials".to_owned(),
            ("AccessDenied", _) => "; the bridge needs s3:ListBucket, s3:GetObject and s3:PutObject".to_owned(),
            ("NoSuchBucket", _) => "; create the bucket, or check `addressing`".to_owned(),
            ("RequestTimeTooSkewed", _) => "; correct this host's clock".to_owned(),
            _ => String::new(),
        };
        let text = format!("{service}status {status}{details}{advice}");
        Self { status, is_from_bucket: service.is_empty(), code: code.to_owned(), text }
    }

    /// Returns whether the server may have refused a header that it does not support.
    pub fn may_be_about_a_header(&self) -> bool {
        let starts = ["NotImplemented", "NotSupported", "Unsupported", "InvalidArgument", "InvalidRequest"];
        self.status == 501 || starts.iter().any(|start| self.code.starts_with(start))
    }
}
