//! Privilege settings for the `eventstream run` process.

use eventstream_settings::{Boolean, nullable, settings, text};

use super::document::shown;

settings! {
    /// Privileges of the `eventstream run` process. These settings do not affect a program that embeds the engine.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Process: Default, Serialize {
        /// User to run as when root starts the engine. The process switches to this user and its groups before it opens
        /// any file. The user needs access to the data directory, the configuration, the certificates and the --report
        /// file. null: do not switch users.
        pub user: Option<String> => nullable(text("a user name, or a numeric user id in quotes", user));
        /// Whether to block system calls that the engine never needs, such as ptrace and mount. Before Linux 5.16, this
        /// also makes the kernel disable speculative store bypass for the process, which can reduce performance.
        pub filter_system_calls: bool = true => Boolean;
    }
}

fn user(name: &str) -> Result<String, String> {
    let is_name =
        !name.is_empty() && !name.chars().any(|c| c.is_whitespace() || c.is_control() || c == ':' || c == '/');
    if is_name { Ok(name.to_owned()) } else { Err(format!("value `{}` is not a valid user name", shown(name))) }
}
