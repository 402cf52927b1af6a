//! Decides which receivers to trust: those with a certificate from a CA, and those whose own certificate is configured
//! (RFC 5425, sections 5.1 and 5.2).

use std::sync::Arc;

use eventstream_net::tls::{Pins, certificates, check_time, has_extensions};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConnection, Error};

use crate::config::{Fingerprint, Link, host_of};
use crate::targets::tls::client_files;

#[derive(Debug)]
struct KnownReceivers {
    fingerprints: Vec<Fingerprint>,
    /// The contents of `ca_file`. Path validation refuses a self-signed certificate that is marked as a CA, which is
    /// what `openssl req -x509` creates.
    certificates: Vec<CertificateDer<'static>>,
    uses_cas: bool,
}

impl Pins for KnownReceivers {
    fn verify(&self, certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Option<Result<(), Error>> {
        if self.fingerprints.iter().any(|fingerprint| fingerprint.matches(certificate)) {
            Some(Ok(()))
        } else if self.certificates.iter().any(|known| known == certificate) {
            let outdated = |why| Error::General(format!("{why}: renew it at the receiver, and in `ca_file`"));
            Some(check_time(certificate).map_err(outdated).and_then(|_| check_name(certificate, host)))
        } else {
            let reason = "the receiver's certificate matches none of the `fingerprints`: if it was renewed, add the \
                          new one, which `openssl x509 -noout -fingerprint -sha256` shows";
            (!self.uses_cas).then(|| Err(Error::General(reason.to_owned())))
        }
    }
}

/// Checks the name in a known certificate, unless it has no alternative names at all.
fn check_name(certificate: &CertificateDer<'_>, host: &ServerName<'_>) -> Result<(), Error> {
    let parsed = match ParsedCertificate::try_from(certificate) {
        // They are an extension, which only X.509 version 3 has.
        Err(_) if !has_extensions(certificate) => return Ok(()),
        parsed => parsed?,
    };
    match verify_server_name(&parsed, host) {
        Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }))
            if presented.is_empty() =>
        {
            Ok(())
        }
        result => result,
    }
}

/// Starts a TLS session, unless the connection is not encrypted. The files are read each time, so they can be renewed.
pub fn session(config: &Link) -> Result<Option<ClientConnection>, String> {
    let Some(files) = &config.tls else { return Ok(None) };
    let name = files.server_name.clone().unwrap_or_else(|| host_of(&config.address).to_owned());
    let name = ServerName::try_from(name).map_err(|error| format!("tls.server_name: {error}"))?;
    let read = |path: &std::path::Path| certificates(path).map_err(|error| format!("{}: {error}", path.display()));
    let certificates = files.ca_file.as_deref().map(read).transpose()?.unwrap_or_default();
    let known = KnownReceivers { fingerprints: config.fingerprints.clone(), certificates, uses_cas: config.uses_cas };
    let settings = client_files(files).config_with_pins(Box::new(known), config.uses_cas.then(|| name.clone()))?;
    let mut session = ClientConnection::new(Arc::new(settings), name).map_err(|error| error.to_string())?;
    session.set_buffer_limit(None);
    Ok(Some(session))
}

#[cfg(test)]
mod tests {
    use eventstream_net::tls::ClientFiles;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls::version::{TLS12, TLS13};
    use rustls::{Connection, ServerConfig, ServerConnection, SupportedProtocolVersion};

    use super::*;

    /// Returns a certificate without extensions. Changing its version breaks its own signature, which a pin ignores.
    fn certificate(key: &KeyPair, version: u8) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "receiver");
        let mut der = params.self_signed(key).unwrap().der().to_vec();
        let at = der.windows(5).position(|bytes| bytes == [0xa0, 3, 2, 1, 2]).unwrap();
        der[at + 4] = version - 1;
        if version == 1 {
            // The default is left out, which shortens the two sequences around it.
            assert_eq!((at, der[1], der[5]), (7, 0x82, 0x81));
            der.drain(at..at + 5);
            let length = der.len() as u16 - 4;
            der[2..4].copy_from_slice(&length.to_be_bytes());
            der[6] -= 5;
        }
        der.into()
    }

    fn shake(
        pin: &CertificateDer<'static>,
        key: &KeyPair,
        tls: &'static SupportedProtocolVersion,
    ) -> Result<(), Error> {
        let known = KnownReceivers { fingerprints: Vec::new(), certificates: vec![pin.clone()], uses_cas: false };
        let client = ClientFiles::new(None, None).config_with_pins(Box::new(known), None).unwrap();
        let provider = client.crypto_provider().clone();
        let key = provider.key_provider.load_private_key(key.serialize_der().try_into().unwrap())?;
        let identity = SingleCertAndKey::from(CertifiedKey::new(vec![pin.clone()], key));
        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[tls])?;
        let server = server.with_no_client_auth().with_cert_resolver(Arc::new(identity));
        let mut ends: [Connection; 2] = [
            ClientConnection::new(client.into(), "receiver.test".try_into().unwrap())?.into(),
            ServerConnection::new(server.into())?.into(),
        ];
        while ends.iter().any(|end| end.is_handshaking()) {
            let mut bytes = Vec::new();
            ends[0].write_tls(&mut bytes).unwrap();
            ends[1].read_tls(&mut &bytes[..]).unwrap();
            ends[1].process_new_packets()?;
            ends.reverse();
        }
        Ok(())
    }

    #[test]
    fn a_pinned_certificate_of_any_version_is_accepted_only_with_its_key() {
        let [key, other_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        for version in 1..=3 {
            let pin = certificate(&key, version);
            for tls in [&TLS12, &TLS13] {
                assert_eq!(shake(&pin, &key, tls), Ok(()), "{version} {tls:?}");
                assert_eq!(
                    shake(&pin, &other_key, tls),
                    Err(CertificateError::BadSignature.into()),
                    "{version} {tls:?}"
                );
            }
        }
    }
}
