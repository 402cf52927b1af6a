//! The engine's address and the client's credentials.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::PathBuf;

use crate::connection::{Addresses, Target};
use crate::error::Error;
#[cfg(feature = "tls")]
use crate::tls::Tls;

/// The address of an engine's TCP port, with an optional token and client certificate for authentication.
///
/// ```no_run
/// use eventstream_client::{Endpoint, Options, Publisher, Subscriber, Subscription};
///
/// let engine = Endpoint::new("127.0.0.1:8081").token_file("/etc/press-7/token");
/// let publisher = Publisher::connect(&engine, Options::default())?;
/// let subscriber = Subscriber::connect(&engine, Subscription::new("press/7/#"), None)?;
/// # Ok::<(), eventstream_client::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Endpoint {
    address: String,
    token: Option<Token>,
    #[cfg(feature = "tls")]
    tls: Option<Tls>,
}

impl Endpoint {
    /// Creates an endpoint from an address such as `127.0.0.1:8081`.
    ///
    /// For a cluster, pass the addresses of all nodes, separated by commas. The client fails over to the next node if
    /// one does not respond or cannot serve the request.
    pub fn new(address: impl Into<String>) -> Self {
        Self {
            address: address.into(),
            token: None,
            #[cfg(feature = "tls")]
            tls: None,
        }
    }

    /// Sets the authentication token, as printed by `eventstream user add`. The token is ignored if the engine does not
    /// require authentication.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(Token::Text(Secret(token.into())));
        self
    }

    /// Reads the token from a file. The file is read for each connection, so the token can be rotated without a
    /// restart.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(Token::File(path.into()));
        self
    }

    /// Enables TLS. The engine's TCP port must be configured for TLS.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Validates the token and the TLS settings, so that mistakes are reported before the first connection.
    pub(crate) fn checked(&self) -> Result<(Target, Option<Token>), Error> {
        if let Some(token) = &self.token {
            token.read().map_err(Error::Usage)?;
        }
        let addresses = Addresses::new(&self.address);
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            addresses.iter().try_for_each(|address| tls.check(address))?;
            return Ok((Target::Tls(addresses, tls.clone()), self.token.clone()));
        }
        Ok((Target::Tcp(addresses), self.token.clone()))
    }
}

/// A token that is redacted from debug output and error messages.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a token")
    }
}

/// The source of the client's token.
#[derive(Clone, Debug)]
pub(crate) enum Token {
    Text(Secret),
    File(PathBuf),
}

const TOKEN_FILE_BYTES_MAX: u64 = 4096;

impl Token {
    pub fn read(&self) -> Result<Secret, String> {
        match self {
            Self::Text(Secret(text)) => match text.trim() {
                "" => Err("the token is empty".to_owned()),
                token => Ok(Secret(token.to_owned())),
            },
            Self::File(path) => {
                let text = File::open(path).and_then(|file| io::read_to_string(file.take(TOKEN_FILE_BYTES_MAX)));
                let text = text.map_err(|error| format!("{}: {error}", path.display()))?;
                // Editors may add a byte order mark and a trailing newline.
                match text.trim_start_matches('\u{feff}').trim() {
                    "" => Err(format!("{}: the token file is empty", path.display())),
                    _ if text.len() as u64 == TOKEN_FILE_BYTES_MAX => Err(format!(
                        "{}: a token file must be smaller than {TOKEN_FILE_BYTES_MAX} bytes",
                        path.display()
                    )),
                    token => Ok(Secret(token.to_owned())),
                }
            }
        }
    }
}
