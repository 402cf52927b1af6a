//! Credentials, encryption and conditional writes, against mocks. `tests/system` checks signatures with a real server.
//!
//! The mocks follow <https://docs.aws.amazon.com/AmazonS3/latest/API/> (`ListObjectsV2`, `PutObject` and the error
//! responses), <https://docs.aws.amazon.com/STS/latest/APIReference/API_AssumeRoleWithWebIdentity.html>, and
//! <https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/instance-metadata-security-credentials.html>.

use std::fs;
use std::sync::{Arc, Mutex};

use eventstream_tests::bridge::web::{Reply, Request, Server};
use eventstream_tests::bridge::{Gateway, engine, publish, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Engine;
use serde_json::json;

fn error(status: u16, code: &str) -> Reply {
    Reply { status, body: format!("<Error><Code>{code}</Code><Token-0>secret-token</Token-0></Error>") }
}

/// Starts a bridge to an empty bucket, which accepts what `refuse` does not. Also returns the accepted uploads.
fn bridge(
    engine: &Engine,
    keys: &str,
    refuse: impl Fn(&Request) -> Option<Reply> + Send + Sync + 'static,
) -> (Gateway, Arc<Mutex<Vec<Request>>>) {
    let (server, uploads) = (Server::new(), Arc::<Mutex<Vec<Request>>>::default());
    let target = format!("parquet: {{file_age_ms: 1, s3: {{endpoint: '{}', bucket: archive, {keys}}}}}", server.url());
    let accepted = uploads.clone();
    server.listen(move |request| {
        refuse(&request).unwrap_or_else(|| {
            if request.path.contains("list-type=2") {
                return Reply { status: 200, body: "<ListBucketResult></ListBucketResult>".to_owned() };
            }
            accepted.lock().unwrap().push(request);
            Reply { status: 200, body: String::new() }
        })
    });
    (Gateway::start(engine, &format!("group: g{}", fastrand::u64(..)), &target), uploads)
}

fn require_key(request: &Request, id: &str) -> Option<Reply> {
    (!request.head.contains(&format!("Credential={id}/"))).then(|| error(403, "InvalidAccessKeyId"))
}

#[test]
fn keys_rotate_and_a_server_without_conditional_writes_gets_plain_ones() {
    let (dir, files) = (DataDir::new(), tempfile::tempdir().unwrap());
    let (engine, id_file) = (engine(&dir), files.path().join("id"));
    fs::write(&id_file, "OLD").unwrap();
    publish(&engine, ["{}".to_owned()].into_iter());
    let keys = format!(
        "access_key_id_file: {0}, secret_access_key_file: {0}, encryption: kms, kms_key_id: my-key",
        id_file.display()
    );
    let (gateway, uploads) = bridge(&engine, &keys, |request| {
        require_key(request, "NEW").or(request.head.contains("if-none-match").then(|| error(501, "NotImplemented")))
    });
    wait_until("the cause", || gateway.readiness().contains("status 403: InvalidAccessKeyId; check the access key"));
    fs::write(&id_file, "NEW").unwrap();
    wait_until("the file", || gateway.metric("events_delivered_total") == 1);
    let (upload, log) = (uploads.lock().unwrap().remove(0), gateway.log());
    assert!(upload.path.starts_with("/archive/date%3D"), "{}", upload.path);
    assert!(upload.head.contains("x-amz-server-side-encryption-aws-kms-key-id: my-key"), "{}", upload.head);
    assert!(log.contains("no conditional writes") && !log.contains("secret-token"), "{log}");
    engine.drain().assert_balanced();
}

/// A bucket with Object Lock refuses uploads without a checksum: <https://github.com/apache/arrow-rs/issues/3725>.
#[test]
fn uploads_have_a_checksum_unless_the_server_refuses_it() {
    let (dir, secret) = (DataDir::new(), tempfile::NamedTempFile::new().unwrap());
    let (engine, keys) = (engine(&dir), format!("access_key_id: a, secret_access_key_file: {:?}", secret.path()));
    fs::write(&secret, "s").unwrap();
    publish(&engine, ["{}".to_owned()].into_iter());
    for (is_locked, status, code) in [(true, 400, "InvalidRequest"), (false, 501, "NotImplemented")] {
        let (gateway, uploads) = bridge(&engine, &keys, move |Request { head, .. }| {
            (head.starts_with("PUT") && head.contains("x-amz-checksum-sha256: ") != is_locked)
                .then(|| error(status, code))
        });
        wait_until("the file", || gateway.metric("events_delivered_total") == 1);
        assert!(uploads.lock().unwrap()[0].head.contains("if-none-match: *"));
    }
    engine.drain().assert_balanced();
}

#[test]
fn roles_get_their_credentials_from_a_token_or_metadata_service() {
    const EXPIRATION: &str = "2099-01-01T00:00:00Z";
    let (dir, token, service) = (DataDir::new(), tempfile::NamedTempFile::new().unwrap(), Server::new());
    let (engine, url) = (engine(&dir), service.url());
    fs::write(&token, "my-identity").unwrap();
    service.listen(|request| {
        let has_session = request.head.contains("x-aws-ec2-metadata-token: session");
        let body = match request.path.strip_prefix("/latest/meta-data/iam/security-credentials/") {
            None if request.path == "/latest/api/token" => "session".to_owned(),
            Some("") if has_session => "collector".to_owned(),
            Some("collector") if has_session => {
                json!({"AccessKeyId": "INSTANCE", "SecretAccessKey": "s", "Token": "t", "Expiration": EXPIRATION})
                    .to_string()
            }
            None if request.path.contains("WebIdentityToken=my-identity") => format!(
                "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
                 <AccessKeyId>WEB</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>\
                 <Expiration>{EXPIRATION}</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
                 </AssumeRoleWithWebIdentityResponse>"
            ),
            _ => return error(401, "Unauthorized"),
        };
        Reply { status: 200, body }
    });
    publish(&engine, ["{}".to_owned()].into_iter());
    for (id, keys) in [
        ("WEB", format!("role_arn: r, web_identity_token_file: {}, sts_endpoint: '{url}'", token.path().display())),
        ("INSTANCE", format!("metadata_credentials: true, metadata_endpoint: '{url}'")),
    ] {
        let (gateway, uploads) = bridge(&engine, &keys, move |request| require_key(request, id));
        wait_until(id, || gateway.metric("events_delivered_total") == 1);
        assert!(uploads.lock().unwrap()[0].head.contains("if-none-match: *"));
    }
    engine.drain().assert_balanced();
}
