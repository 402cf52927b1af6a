//! Command-line options for connecting to an engine over TCP, with TLS and a token.

use std::path::PathBuf;

use clap::Args;
use eventstream_client::Endpoint;

use super::tls::TlsOptions;

/// Environment variable for the token, which keeps it out of the process list and the shell history.
const TOKEN_VARIABLE: &str = "EVENTSTREAM_TOKEN";

#[derive(Args)]
pub(crate) struct EndpointOptions {
    #[command(flatten)]
    pub tls: TlsOptions,
    /// Token to authenticate with, if the engine requires one. Other users on this host can see command-line arguments,
    /// so prefer --token-file or the EVENTSTREAM_TOKEN environment variable.
    #[arg(long, value_name = "TOKEN", help_heading = "Identity")]
    token: Option<String>,
    /// Read the token from this file.
    #[arg(long, value_name = "PATH", conflicts_with = "token", help_heading = "Identity")]
    token_file: Option<PathBuf>,
}

impl EndpointOptions {
    /// Returns the endpoint for `address`, with the token and TLS settings applied.
    pub fn at(&self, address: &str) -> Endpoint {
        let endpoint = self.tls.tls().into_iter().fold(Endpoint::new(address), Endpoint::tls);
        if let Some(path) = &self.token_file {
            return endpoint.token_file(path);
        }
        let of_environment = || std::env::var(TOKEN_VARIABLE).ok().filter(|token| !token.is_empty());
        self.token.clone().or_else(of_environment).into_iter().fold(endpoint, Endpoint::token)
    }
}
