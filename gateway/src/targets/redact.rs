//! Removes a request's credentials from its response. Error pages often repeat them, and errors appear in the log, at
//! `/readyz` and in dead letters.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use ureq::http::{HeaderMap, Uri};

/// Shorter texts are common in other words, whose loss would change how an error is classified.
const SECRET_BYTES_MIN: usize = 6;
/// Length from which a run of letters and digits in a URL or a secret is hidden, unless it is a lowercase word.
const TOKEN_BYTES_MIN: usize = 8;
/// Parts of the names of headers and parameters that hold credentials.
const SECRET_NAMES: [&str; 7] = ["auth", "cookie", "key", "pass", "secret", "sig", "token"];

/// `uri` is the configured address.
pub fn without_secrets(body: &[u8], uri: &Uri, headers: &HeaderMap) -> String {
    let parameters = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    let named =
        headers.iter().filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?))).chain(parameters);
    // `p` is the password of InfluxDB 1.
    let is_secret = |name: &str| name == "p" || SECRET_NAMES.iter().any(|part| name.to_lowercase().contains(part));
    let login = uri.authority().and_then(|authority| authority.as_str().rsplit_once('@'));
    let login = login.map(|(login, _)| format!("Basic {}", STANDARD.encode(login)));
    let mut text = String::from_utf8_lossy(body).into_owned();
    for value in named.filter(|(name, _)| is_secret(name)).map(|(_, value)| value).chain(login.as_deref()) {
        let basic = value.strip_prefix("Basic ").and_then(|pair| String::from_utf8(STANDARD.decode(pair).ok()?).ok());
        let password = basic.as_deref().and_then(|pair| Some(pair.split_once(':')?.1));
        for secret in [Some(value), value.split_once(' ').map(|(_, token)| token), password].into_iter().flatten() {
            let spellings = [secret.into(), percent_decode_str(secret).decode_utf8_lossy()];
            for spelling in spellings.iter().filter(|spelling| spelling.len() >= SECRET_BYTES_MIN) {
                text = text.replace(&**spelling, "[redacted]");
            }
            // The server may have escaped the punctuation.
            text = without_tokens(text, secret);
        }
    }
    // A webhook's address is its credential.
    without_tokens(text, uri.path_and_query().map_or("", |path| path.as_str()))
}

fn without_tokens(text: String, secret: &str) -> String {
    let is_token = |run: &&str| run.len() >= TOKEN_BYTES_MIN && !run.bytes().all(|byte| byte.is_ascii_lowercase());
    let tokens = secret.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(is_token);
    tokens.fold(text, |text, token| text.replace(token, "[redacted]"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_echo_has_no_credentials() {
        let request = ureq::http::Request::post("http://user:first-one@a/T0kenInPath?db=metrics&p=second%20one");
        let request = request.header("authorization", "Bearer third-one").body(()).unwrap();
        let text = without_secrets(
            b"metrics first-one second%20one second one third-one T0kenInPath",
            request.uri(),
            request.headers(),
        );
        assert_eq!(text, format!("metrics{}", " [redacted]".repeat(5)));
    }
}
