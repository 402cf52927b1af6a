//! Turns TLS errors into sentences that name the cause and the fix.

use std::fmt::Debug;

use rustls::{AlertDescription as Alert, CertificateError, Error, PeerIncompatible};

const CIPHERS: &str = "enable ECDHE with AES-GCM or ChaCha20 there, because CBC ciphers and RSA key exchange are not \
                       supported";
const VERSION_3: &str = "reissue it as version 3, for which `openssl x509 -req` needs `-extfile` with an \
                         extension such as subjectAltName";

/// The words for the two ends of a connection, and for the settings of this end.
#[derive(Clone, Copy, Debug)]
pub struct Terms<'a> {
    we: &'a str,
    peer: &'a str,
    ca_file: &'a str,
    certificate_file: &'a str,
    is_server: bool,
    min_version: Option<&'a str>,
}

impl<'a> Terms<'a> {
    /// `we` and `peer` are nouns with an article. The last two name where the user sets those files.
    pub const fn client(we: &'a str, peer: &'a str, ca_file: &'a str, certificate_file: &'a str) -> Self {
        Self { we, peer, ca_file, certificate_file, is_server: false, min_version: None }
    }

    /// Like [`client`](Self::client), for the end that accepts connections.
    pub const fn server(we: &'a str, peer: &'a str, ca_file: &'a str, certificate_file: &'a str) -> Self {
        Self { is_server: true, ..Self::client(we, peer, ca_file, certificate_file) }
    }

    /// Names the setting that rules out TLS 1.2, if one does.
    pub const fn with_min_version(self, min_version: Option<&'a str>) -> Self {
        Self { min_version, ..self }
    }

    /// Explains the TLS error among the causes of `error`. Returns `None` if there is none.
    pub fn explain_cause(&self, error: &(dyn std::error::Error + 'static)) -> Option<String> {
        if let Some(error) = error.downcast_ref() {
            return Some(self.explain(error));
        }
        // The `source` of an I/O error skips the error that it wraps.
        match error.downcast_ref().and_then(std::io::Error::get_ref) {
            // tokio-rustls has only this text for it.
            Some(wrapped) if !self.is_server && wrapped.to_string() == "tls handshake eof" => {
                Some(self.explain_close())
            }
            Some(wrapped) => self.explain_cause(wrapped),
            None => self.explain_cause(error.source()?),
        }
    }

    pub fn explain(&self, error: &Error) -> String {
        let Self { we, peer, ca_file, .. } = self;
        match error {
            Error::InvalidCertificate(error) => format!("{peer}'s certificate {}", self.certificate_fault(error)),
            Error::AlertReceived(alert) => self.alert(*alert),
            Error::PeerIncompatible(why) => self.incompatibility(why),
            Error::NoCertificatesPresented if self.is_server => {
                format!("{peer} sent no certificate, but {ca_file} requires one: give it one from a CA in that file")
            }
            Error::InvalidMessage(_) if !self.is_server => {
                "the server does not speak TLS: connect without TLS, or use the TLS port".to_owned()
            }
            Error::General(text) => text.clone(),
            error => format!(
                "{peer} broke the rules of TLS ({}): update its TLS library, and check for a device between it and \
                 {we} that changes the traffic",
                words(error)
            ),
        }
    }

    /// Explains a connection that a server closed during the handshake, without an alert.
    pub fn explain_close(&self) -> String {
        format!(
            "{} closed the connection during the TLS handshake: check that this port uses TLS 1.2 or later; if so, \
             {CIPHERS}",
            self.peer
        )
    }

    fn certificate_fault(&self, error: &CertificateError) -> String {
        use CertificateError::*;
        let Self { we, peer, ca_file, .. } = self;
        match error {
            UnknownIssuer => format!(
                "is signed by a CA that {we} does not trust: put that CA's certificate in {ca_file}, and let {peer} \
                 send its intermediate certificates"
            ),
            Expired | ExpiredContext { .. } => "has expired: renew it".to_owned(),
            NotValidYet | NotValidYetContext { .. } => "is not valid yet: check the clocks".to_owned(),
            NotValidForNameContext { expected, presented } if presented.is_empty() => format!(
                "has no subjectAltName, and its common name does not count: reissue it with {} as a subjectAltName",
                expected.to_str()
            ),
            NotValidForNameContext { expected, presented } => {
                // Each is written like `DnsName("a.example")` or `IpAddress(192.0.2.1)`.
                let names =
                    presented.iter().map(|name| name.split(['(', ')']).nth(1).unwrap_or(name).trim_matches('"'));
                format!(
                    "is for another name ({}) than {}: connect using a name in the certificate, or set that name as \
                     the server name",
                    Vec::from_iter(names).join(", ").escape_debug(),
                    expected.to_str()
                )
            }
            InvalidPurpose | InvalidPurposeContext { .. } => format!(
                "is for another purpose: reissue it with {} in extendedKeyUsage",
                if self.is_server { "clientAuth" } else { "serverAuth" }
            ),
            BadSignature => format!(
                "comes with a signature that does not verify: check that {peer} has the certificate's key, that \
                 {ca_file} has the current certificate of its CA, and that RSA keys have at least 2048 bits"
            ),
            UnsupportedSignatureAlgorithmContext { .. } | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
                "uses an unsupported algorithm, such as SHA-1: reissue it with SHA-256, and with keys of the type RSA, \
                 P-256, P-384 or Ed25519"
                    .to_owned()
            }
            error if is_old_version(error) => format!("is X.509 version 1: {VERSION_3}"),
            // `openssl req -x509` creates a CA certificate by default.
            Other(other) if other.to_string().contains("CaUsedAsEndEntity") => {
                "is a CA certificate: sign another certificate with it, or recreate it with basicConstraints=CA:FALSE"
                    .to_owned()
            }
            error => format!("was rejected ({}): inspect it with `openssl x509 -text`, and reissue it", words(error)),
        }
    }

    fn alert(&self, alert: Alert) -> String {
        let Self { we, peer, certificate_file, .. } = self;
        let why = match alert {
            Alert::CertificateRequired => {
                format!("a client certificate is required: provide it as {certificate_file}, with its private key")
            }
            Alert::CertificateExpired => format!("{we}'s certificate has expired: renew {certificate_file}"),
            Alert::UnknownCA => format!(
                "{we}'s certificate is signed by a CA that {peer} does not trust: configure {peer} with the \
                 certificate of the CA that issued {certificate_file}"
            ),
            Alert::BadCertificate | Alert::CertificateUnknown | Alert::UnsupportedCertificate | Alert::DecryptError => {
                format!(
                    "it does not accept {we}'s certificate: check that {certificate_file} is set, has the name that \
                     {peer} expects, and is from a CA that it trusts"
                )
            }
            Alert::ProtocolVersion => return self.versions(),
            // Before TLS 1.3, one alert stands for both.
            Alert::HandshakeFailure | Alert::InsufficientSecurity if !self.is_server => {
                format!("if it requires a client certificate, provide it as {certificate_file}; otherwise, {CIPHERS}")
            }
            alert => format!("it sent the TLS alert \"{}\": see its log for the reason", words(&alert)),
        };
        format!("{peer} refused the connection: {why}")
    }

    fn incompatibility(&self, why: &PeerIncompatible) -> String {
        use PeerIncompatible::*;
        let Self { we, peer, certificate_file, .. } = self;
        match why {
            // The signature algorithms came with TLS 1.2.
            SignatureAlgorithmsExtensionRequired | Tls12NotOffered | ServerDoesNotSupportTls12Or13 => {
                self.with_min_version(None).versions()
            }
            SupportedVersionsExtensionRequired | Tls12NotOfferedOrEnabled | ServerTlsVersionIsDisabledByOurConfig => {
                self.versions()
            }
            NoCipherSuitesInCommon | NoKxGroupsInCommon | NamedGroupsExtensionRequired => format!(
                "{peer} has no cipher in common with {we}: {CIPHERS}; the cipher must suit the key type of \
                 {certificate_file}, and the curve must be X25519, P-256 or P-384"
            ),
            NoSignatureSchemesInCommon | NoCertificateRequestSignatureSchemesInCommon => format!(
                "{peer} cannot verify signatures by the key of {certificate_file}: enable SHA-256 signatures there, \
                 or use a certificate with an RSA key"
            ),
            why => format!("{peer} lacks a feature that {we} requires ({}): update its TLS library", words(why)),
        }
    }

    fn versions(&self) -> String {
        let Self { we, peer, .. } = self;
        let fix = match self.min_version {
            Some(setting) => format!("enable TLS 1.3 there, or set {setting} to TLSv1.2"),
            None => "enable TLS 1.2 or 1.3 there".to_owned(),
        };
        format!("{peer} has no TLS version in common with {we}: {fix}")
    }
}

/// Explains why a certificate cannot be presented to peers.
pub(crate) fn own_certificate_fault(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(error) if is_old_version(error) => {
            format!("the certificate is X.509 version 1: {VERSION_3}")
        }
        error => format!("the certificate cannot be used ({}): inspect it with `openssl x509 -text`", words(error)),
    }
}

fn is_old_version(error: &CertificateError) -> bool {
    matches!(error, CertificateError::Other(other) if other.to_string().contains("UnsupportedCertVersion"))
}

/// Spells out the innermost variant of an error for which rustls has no text: `Other(BadDer)` becomes "bad der".
fn words(error: &impl Debug) -> String {
    let text = format!("{error:?}");
    let path = text.split([' ', ')']).next().unwrap_or_default();
    let name = path.rsplit('(').find(|name| name.starts_with(char::is_uppercase)).unwrap_or_default();
    let spaced = name.chars().flat_map(|letter| [letter.is_uppercase().then_some(' '), Some(letter)]).flatten();
    String::from_iter(spaced).trim_start().to_lowercase()
}

#[cfg(test)]
mod tests {
    use rustls::{InvalidMessage, OtherError, PeerMisbehaved};

    use super::*;

    #[test]
    fn every_error_is_a_sentence_without_identifiers() {
        let other = |error: webpki::Error| CertificateError::Other(OtherError(std::sync::Arc::new(error))).into();
        let mut errors = vec![
            other(webpki::Error::UnsupportedCertVersion),
            other(webpki::Error::UnsupportedCriticalExtension),
            CertificateError::BadEncoding.into(),
            PeerIncompatible::NullCompressionRequired.into(),
            PeerMisbehaved::SelectedUnofferedCipherSuite.into(),
            InvalidMessage::MissingData("x").into(),
            Error::DecryptError,
        ];
        errors.extend((0..=u8::MAX).map(|code| Error::AlertReceived(code.into())));
        let client = Terms::client("the gateway", "the receiver", "`ca_file`", "`cert_file`");
        for error in errors {
            let wrapped = std::io::Error::other(std::io::Error::other(error));
            for terms in [client, Terms { is_server: true, ..client }] {
                let text = terms.explain_cause(&wrapped).unwrap();
                assert!(text.starts_with("the ") && text.contains(": "), "{text}");
                assert!(!["Other", "Error", "Cert", "()", "\"\""].iter().any(|debris| text.contains(debris)), "{text}");
            }
        }
        assert_eq!(client.explain_cause(&std::io::Error::other("no TLS")), None);
    }
}
