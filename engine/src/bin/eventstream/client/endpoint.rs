//! Options by which commands reach an engine over TCP, with a token.

use std::path::PathBuf;

use clap::Args;
use eventstream_client::Endpoint;

use super::tls::TlsOptions;

/// Keeps a token out of the list of processes, and out of the shell's history.
const TOKEN_VARIABLE: &str = "EVENTSTREAM_TOKEN";

#[derive(Args)]
pub struct TokenOptions {
    /// Token of this client, for an engine that asks for one. Other users of this host can see it: use --token-file or the environment
    /// variable EVENTSTREAM_TOKEN where that matters.
    #[arg(long, value_name = "TOKEN", help_heading = "Identity")]
    token: Option<String>,
    /// Read the token from this file.
    #[arg(long, value_name = "PATH", conflicts_with = "token", help_heading = "Identity")]
    token_file: Option<PathBuf>,
}

impl TokenOptions {
    /// An engine's address, with what the command shows there.
    pub fn endpoint(&self, address: &str, tls: &TlsOptions) -> Endpoint {
        let endpoint = tls.tls().into_iter().fold(Endpoint::new(address), Endpoint::tls);
        if let Some(path) = &self.token_file {
            return endpoint.token_file(path);
        }
        let of_environment = || std::env::var(TOKEN_VARIABLE).ok().filter(|token| !token.is_empty());
        self.token.clone().or_else(of_environment).into_iter().fold(endpoint, Endpoint::token)
    }
}
