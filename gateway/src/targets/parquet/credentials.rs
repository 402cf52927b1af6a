//! Selects the source of a bucket's credentials. The configuration takes precedence over the environment.
//!
//! **Invariant**: a metadata service is contacted only if `metadata_credentials` is set. The library would use one
//! whenever it has no other source.

use std::sync::Arc;

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential};

use crate::config::S3;
use crate::targets::read_secret;

const MISSING: &str = "no S3 credentials: set access_key_id and secret_access_key_file, the environment variables \
                       AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, role_arn, or metadata_credentials";

pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the library's settings for a role, or `None` if the credentials are keys.
fn role_settings(config: &S3) -> Option<Vec<(Key, Option<String>)>> {
    let web_identity = |role, token_file| {
        let endpoint = config.sts_endpoint.clone().or_else(|| variable("AWS_ENDPOINT_URL_STS"));
        let session = variable("AWS_ROLE_SESSION_NAME").or(Some("eventstream-gateway".to_owned()));
        vec![
            (Key::RoleArn, Some(role)),
            (Key::WebIdentityTokenFile, Some(token_file)),
            (Key::StsEndpoint, endpoint),
            (Key::RoleSessionName, session),
        ]
    };
    if let Some((role, path)) = config.role_arn.clone().zip(config.web_identity_token_file.as_ref()) {
        Some(web_identity(role, path.display().to_string()))
    } else if config.metadata_credentials {
        Some(match &config.metadata_endpoint {
            Some(endpoint) => vec![(Key::MetadataEndpoint, Some(endpoint.trim_end_matches('/').to_owned()))],
            None => vec![
                (Key::ContainerCredentialsRelativeUri, variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")),
                (Key::ContainerCredentialsFullUri, variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")),
                (Key::ContainerAuthorizationTokenFile, variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")),
                (Key::MetadataEndpoint, variable("AWS_EC2_METADATA_SERVICE_ENDPOINT")),
            ],
        })
    } else if config.secret_access_key_file.is_some() || keys(config).is_ok() {
        None
    } else {
        Some(web_identity(variable("AWS_ROLE_ARN")?, variable("AWS_WEB_IDENTITY_TOKEN_FILE")?))
    }
}

pub fn configure(builder: AmazonS3Builder, config: &Arc<S3>) -> AmazonS3Builder {
    let Some(settings) = role_settings(config) else { return builder.with_credentials(Arc::new(Keys(config.clone()))) };
    let settings = settings.into_iter().filter_map(|(key, value)| Some((key, value?)));
    settings.fold(builder, |builder, (key, value)| builder.with_config(key, value))
}

/// Returns an error message if the credentials must come from the environment, but are not there.
pub fn missing(config: &S3) -> Option<String> {
    (config.secret_access_key_file.is_none() && role_settings(config).is_none()).then(|| keys(config).err())?
}

fn keys(config: &S3) -> Result<AwsCredential, String> {
    let Some(secret_file) = &config.secret_access_key_file else {
        let (key_id, secret_key) =
            variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY")).ok_or(MISSING)?;
        return Ok(AwsCredential { key_id, secret_key, token: variable("AWS_SESSION_TOKEN") });
    };
    let key_id = config.access_key_id_file.as_deref().map(read_secret).transpose()?;
    let key_id = key_id.or_else(|| config.access_key_id.clone()).ok_or(MISSING)?;
    let token = config.session_token_file.as_deref().map(read_secret).transpose()?;
    // The library panics on a value that is not valid in a header.
    if [Some(&key_id), token.as_ref()].into_iter().flatten().any(|text| text.contains(char::is_control)) {
        return Err("the access key id and the session token must each be a single line".to_owned());
    }
    Ok(AwsCredential { key_id, secret_key: read_secret(secret_file)?, token })
}

/// Reads the keys for each request, so that they can be rotated.
#[derive(Debug)]
struct Keys(Arc<S3>);

#[async_trait]
impl CredentialProvider for Keys {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        keys(&self.0)
            .map(Arc::new)
            .map_err(|reason| object_store::Error::Generic { store: "S3", source: reason.into() })
    }
}
