//! Stores files in an S3-compatible bucket, through `object_store`.
//!
//! Each file is one `PutObject` request, which is atomic and leaves no parts behind if it is interrupted. The library
//! does not retry, because the failure policy does.

use std::cell::Cell;
use std::error::Error as StdError;
use std::ops::Range;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _, PutMode, RetryConfig};
use tokio::runtime::{Builder, Runtime};

use super::Store;
use super::credentials::{self, variable};
use super::transport::{Refusal, Transport};
use crate::config::{Encryption, S3};
use crate::targets::read_secret;

const LOG_TARGET: &str = "eventstream_gateway::target::parquet::s3";

pub struct Bucket {
    config: Arc<S3>,
    store: AmazonS3,
    /// The same without checksums. Object Lock requires them, but some servers refuse their header.
    plain_store: AmazonS3,
    sends_checksums: Cell<bool>,
    /// Always `Some`, until the bucket is dropped.
    runtime: Option<Runtime>,
    /// The start of every key: empty, or ending with a slash.
    prefix: String,
    /// Whether the server accepts `If-None-Match`, as far as is known.
    is_conditional: Cell<bool>,
}

impl Bucket {
    pub fn new(config: &Arc<S3>) -> Result<Self, String> {
        let region = config.region.clone().or_else(|| variable("AWS_REGION")).unwrap_or_else(|| "us-east-1".to_owned());
        let uri = config.uri(&region)?;
        let builder = AmazonS3Builder::new()
            .with_bucket_name(&config.bucket)
            .with_region(region)
            // In this mode the library uses the address as it is. It already has the bucket, in either style.
            .with_virtual_hosted_style_request(true)
            .with_endpoint(uri.to_string().trim_end_matches('/'))
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_http_connector(Transport::new(config, uri)?);
        let builder = encrypted(credentials::configure(builder, config), config)?;
        let runtime = Builder::new_current_thread().enable_time().build();
        let build = |builder: AmazonS3Builder| builder.build().map_err(|error| format!("s3: {error}"));
        Ok(Self {
            config: config.clone(),
            store: build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?,
            plain_store: build(builder)?,
            sends_checksums: Cell::new(true),
            runtime: Some(runtime.map_err(|error| format!("cannot create the client's runtime: {error}"))?),
            prefix: config.prefix.split('/').filter(|part| !part.is_empty()).flat_map(|part| [part, "/"]).collect(),
            is_conditional: Cell::new(true),
        })
    }

    fn run<T>(&self, request: impl Future<Output = T>) -> T {
        self.runtime.as_ref().expect("the runtime lives as long as the bucket").block_on(request)
    }

    fn key(&self, path: &str) -> Result<Path, String> {
        Path::parse(format!("{}{path}", self.prefix)).map_err(|error| format!("s3.prefix: {error}"))
    }

    /// Uploads a file with or without a checksum, whichever the server accepts.
    fn put(&self, key: &Path, content: &Bytes, mode: &PutMode) -> object_store::Result<()> {
        let put = |has_checksum| {
            let store = if has_checksum { &self.store } else { &self.plain_store };
            let result = self.run(store.put_opts(key, content.clone().into(), mode.clone().into()));
            if result.is_ok() && self.sends_checksums.replace(has_checksum) && !has_checksum {
                tracing::warn!(target: LOG_TARGET, bucket = self.config.bucket, "the server refuses checksums; uploading without them");
            }
            result.map(drop)
        };
        let is_invalid = |error: &_| refusal(error).is_some_and(Refusal::is_invalid_request);
        match put(self.sends_checksums.get()) {
            Err(first) if is_invalid(&first) => {
                put(!self.sends_checksums.get()).map_err(|second| if is_invalid(&second) { first } else { second })
            }
            result => result,
        }
    }

    fn describe(&self, action: &str, error: &object_store::Error) -> String {
        let cause = causes(error).last().unwrap_or(error);
        format!("cannot {action} in bucket {}: {cause}", self.config.bucket)
    }
}

impl Drop for Bucket {
    /// Stops the runtime without blocking, which would panic if the gateway fails during startup, in async code.
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

fn encrypted(mut builder: AmazonS3Builder, config: &S3) -> Result<AmazonS3Builder, String> {
    if let Some(path) = &config.customer_key_file {
        let key = Some(read_secret(path)?).filter(|key| STANDARD.decode(key).is_ok_and(|key| key.len() == 32));
        return Ok(builder.with_ssec_encryption(key.ok_or("s3.customer_key_file: expected 32 bytes in Base64")?));
    }
    let kind = config.encryption.map(|encryption| match encryption {
        Encryption::S3 => "AES256",
        Encryption::Kms => "aws:kms",
        Encryption::DualLayerKms => "aws:kms:dsse",
    });
    for (key, value) in [("aws_server_side_encryption", kind), ("aws_sse_kms_key_id", config.kms_key_id.as_deref())] {
        if let Some(value) = value {
            builder = builder.with_config(key.parse().map_err(|error| format!("s3.encryption: {error}"))?, value);
        }
    }
    Ok(builder)
}

fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

fn refusal(error: &object_store::Error) -> Option<&Refusal> {
    causes(error).find_map(|cause| cause.downcast_ref()).filter(|refusal: &&Refusal| refusal.is_from_bucket)
}

impl Store for Bucket {
    fn list(&self, directory: &str, prefix: &str) -> Result<Vec<(String, u64)>, String> {
        let (start, mut files, mut page_token) = (format!("{}{directory}/{prefix}", self.prefix), Vec::new(), None);
        loop {
            let options = PaginatedListOptions { page_token: page_token.clone(), ..PaginatedListOptions::default() };
            let page = self.run(self.store.list_paginated(Some(&start), options));
            let page = page.map_err(|error| self.describe(&format!("list {}{directory}/", self.prefix), &error))?;
            let objects = page.result.objects.iter();
            files.extend(objects.filter_map(|object| Some((object.location.filename()?.to_owned(), object.size))));
            match page.page_token {
                None => return Ok(files),
                next if next == page_token => {
                    return Err(format!("bucket {}: the listing of {start} does not advance", self.config.bucket));
                }
                next => page_token = next,
            }
        }
    }

    fn read(&self, path: &str, range: Range<u64>) -> Result<Bytes, String> {
        let content = self.run(self.store.get_range(&self.key(path)?, range));
        content.map_err(|error| self.describe(&format!("read {path}"), &error))
    }

    fn create(&self, path: &str, content: &Bytes) -> Result<bool, String> {
        let key = self.key(path)?;
        let put = |mode: PutMode| self.put(&key, content, &mode);
        let mut result = put(if self.is_conditional.get() { PutMode::Create } else { PutMode::Overwrite });
        match result.as_ref().err().and_then(refusal).filter(|_| self.is_conditional.get()) {
            Some(Refusal { status: 304 | 412, .. }) => return Ok(false),
            // Only a successful plain write proves that the condition was the cause.
            Some(refusal) if refusal.may_be_about_a_header() => {
                result = put(PutMode::Overwrite).inspect(|()| {
                    self.is_conditional.set(false);
                    tracing::warn!(
                        target: LOG_TARGET,
                        bucket = self.config.bucket,
                        "the server has no conditional writes, so a killed gateway's late upload can replace a file"
                    );
                });
            }
            _ => {}
        }
        result.map(|()| true).map_err(|error| self.describe(&format!("write {path}"), &error))
    }
}
