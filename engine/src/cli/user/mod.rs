//! `eventstream user`: edits and explains the file of users.

mod edit;

use std::io::Write as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::parse_filter;
use crate::config::{AdminRight, Config, Priority, User, Word, check_durable_name, check_name};
use crate::server::access::Token;
use crate::storage::TopicFilter;
use edit::UsersFile;

#[derive(Subcommand)]
pub enum UserCommand {
    /// Adds a user and prints its token, which is shown only this once.
    ///
    /// What is not given is not allowed. An engine that was started with access.users_file knows the user after
    /// `eventstream reload`. Any other engine needs a restart.
    Add(Box<NewUser>),
    /// Lists users and what they may do.
    List {
        /// Print every field, as JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        file: FileOptions,
    },
    /// Removes a user. A running engine closes its connections after `eventstream reload`.
    Remove {
        /// Name of the user.
        name: String,
        #[command(flatten)]
        file: FileOptions,
    },
    /// Checks the file, and answers what a user may do.
    ///
    /// Exit codes: 0, the file is valid, and all that was asked is allowed. 1, something of it is not. 2, the file is invalid, or has no such
    /// user.
    Check {
        /// Name of a user.
        name: Option<String>,
        /// Ask whether the user may publish to this topic. May be given several times.
        #[arg(long, value_name = "TOPIC", requires = "name")]
        publish: Vec<String>,
        /// Ask whether the user may subscribe to this filter. May be given several times.
        #[arg(long, value_name = "FILTER", requires = "name", value_parser = parse_filter)]
        subscribe: Vec<TopicFilter>,
        #[command(flatten)]
        file: FileOptions,
    },
}

/// Where the users are.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub struct FileOptions {
    /// The engine's configuration file, which names the file of users.
    #[arg(long, value_name = "PATH")]
    config: Option<PathBuf>,
    /// The file of users itself.
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
}

#[derive(Args)]
pub struct NewUser {
    /// Name of the user, for logs and messages.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Topics that it may publish to, such as press/7/#. May be given several times.
    #[arg(long, value_name = "FILTER", value_parser = parse_filter)]
    publish: Vec<TopicFilter>,
    /// Topics that it may subscribe to. May be given several times.
    #[arg(long, value_name = "FILTER", value_parser = parse_filter)]
    subscribe: Vec<TopicFilter>,
    /// Reserve this name of a durable subscription or group for the users who list it, such as billing or billing-*. May be given several times.
    #[arg(long, value_name = "NAME", value_parser = |name: &str| check_durable_name(name).map(|()| name.to_owned()))]
    durable_name: Vec<String>,
    /// Durable subscriptions and groups that it may create. Default: no more than remain free.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=65_536))]
    max_durable_names: Option<u32>,
    /// The highest priority of its events: batch, low, medium, high or critical. Higher ones are lowered to it.
    #[arg(long, value_name = "PRIORITY", default_value = "critical", value_parser = parse_word::<Priority>)]
    max_priority: Priority,
    /// Events a second that it may publish.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    events_per_s: Option<u64>,
    /// Bytes a second that it may publish.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1 << 40))]
    bytes_per_s: Option<u64>,
    /// What it may do over HTTP: health, metrics, report or control. May be given several times.
    #[arg(long, value_name = "ACTION", value_parser = parse_word::<AdminRight>)]
    admin: Vec<AdminRight>,
    /// Know the user by this name in its TLS certificate, instead of by a token.
    #[arg(long, value_name = "NAME")]
    certificate: Option<String>,
    #[command(flatten)]
    file: FileOptions,
}

fn parse_name(name: &str) -> Result<String, String> {
    check_name(name).map(|()| name.to_owned())
}

fn parse_word<W: Word>(text: &str) -> Result<W, String> {
    W::from_word(text).ok_or_else(|| format!("one of {}", W::allowed()))
}

impl FileOptions {
    fn path(&self) -> Result<PathBuf, String> {
        match (&self.file, &self.config) {
            (Some(path), _) => Ok(path.clone()),
            (None, None) => Err("name the file of users with --file, or the configuration with --config".to_owned()),
            (None, Some(path)) => {
                let (config, _) =
                    Config::load_keys(path, &[("access", "users_file")]).map_err(|errors| errors.to_string())?;
                let missing = || format!("{}: access.users_file is not set: the engine has no users", path.display());
                config.access.users_file.ok_or_else(missing)
            }
        }
    }

    fn open(&self, may_be_new: bool) -> Result<UsersFile, String> {
        UsersFile::open(&self.path()?, may_be_new)
    }
}

impl UserCommand {
    /// Returns whether all that was asked is allowed.
    pub fn run(&self) -> Result<bool, String> {
        match self {
            Self::Add(new) => new.add().map(|()| true),
            Self::List { json, file } => {
                let users = file.open(false)?.users;
                let as_json = || serde_json::to_string_pretty(&users).map_err(|error| error.to_string());
                print(&if *json { as_json()? + "\n" } else { users.iter().map(described).collect() })?;
                Ok(true)
            }
            Self::Remove { name, file } => {
                let mut users = file.open(false)?;
                users.remove(name)?;
                eprintln!("eventstream: removed `{name}`; `eventstream reload` closes its connections");
                Ok(true)
            }
            Self::Check { name, publish, subscribe, file } => {
                let file = file.open(false)?;
                let Some(name) = name else {
                    print(&format!("{}: valid, {} users\n", file.path().display(), file.users.len()))?;
                    return Ok(true);
                };
                let user = file.users.iter().find(|user| *user.name == **name);
                let user = user.ok_or_else(|| format!("{}: there is no user `{name}`", file.path().display()))?;
                check(user, publish, subscribe)
            }
        }
    }
}

impl NewUser {
    fn add(&self) -> Result<(), String> {
        let token = match self.certificate {
            Some(_) => None,
            None => Some(Token::random()?),
        };
        let user = User {
            name: self.name.as_str().into(),
            token_sha256: token.as_ref().map(Token::hash),
            certificate: self.certificate.as_deref().map(Into::into),
            publish: self.publish.clone(),
            subscribe: self.subscribe.clone(),
            durable_names: self.durable_name.clone(),
            max_durable_names: self.max_durable_names,
            max_priority: self.max_priority,
            events_per_s: self.events_per_s,
            bytes_per_s: self.bytes_per_s,
            admin: Vec::new(),
            may_control: false,
            line: 0,
        };
        let mut file = self.file.open(true)?;
        file.add(user.with_admin(&self.admin))?;
        if let Some(token) = token {
            let told = writeln!(std::io::stdout(), "{}", token.as_str());
            told.map_err(|error| format!("the token could not be shown ({error}): remove the user and add it again"))?;
        }
        let path = file.path().display();
        if file.is_new() {
            eprintln!("eventstream: made {path}; the engine's own user has to be able to read it");
        }
        eprintln!(
            "eventstream: added `{}` to {path}; `eventstream reload` applies it if the engine was started with access.users_file. \
             Otherwise set that key and restart the engine, which accepts clients without a token until then",
            self.name
        );
        Ok(())
    }
}

/// Standard output. A reader that closes early, such as `head`, is no error.
fn print(text: &str) -> Result<(), String> {
    match std::io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(format!("standard output: {error}")),
        _ => Ok(()),
    }
}

fn described(user: &User) -> String {
    let User { name, token_sha256, certificate, publish, subscribe, max_priority, events_per_s, bytes_per_s, .. } =
        user;
    let all = |words: Vec<&str>| if words.is_empty() { "nothing".to_owned() } else { words.join(", ") };
    let filters = |filters: &[TopicFilter]| all(filters.iter().map(TopicFilter::as_str).collect());
    let mut known_by = Vec::new();
    known_by.extend(token_sha256.map(|_| "a token".to_owned()));
    known_by.extend(certificate.as_ref().map(|name| format!("certificate {name}")));
    let mut publishes = filters(publish);
    if *max_priority != Priority::Critical {
        publishes += &format!("; priority up to {}", max_priority.as_str());
    }
    for (rate, unit) in [(events_per_s, "events"), (bytes_per_s, "bytes")] {
        publishes += &rate.map(|rate| format!("; up to {rate} {unit} a second")).unwrap_or_default();
    }
    let mut subscribes = filters(subscribe);
    if !user.durable_names.is_empty() {
        subscribes += &format!("; reserves the durable names {}", user.durable_names.join(", "));
    }
    subscribes += &user.max_durable_names.map(|most| format!("; up to {most} durable names")).unwrap_or_default();
    let admin = all(user.admin_words());
    format!(
        "{name} (by {})\n  publish    {publishes}\n  subscribe  {subscribes}\n  admin      {admin}\n",
        known_by.join(" and ")
    )
}

/// Answers each question on a line; without any, says what the user may do.
fn check(user: &User, publish: &[String], subscribe: &[TopicFilter]) -> Result<bool, String> {
    if publish.is_empty() && subscribe.is_empty() {
        print(&described(user))?;
        return Ok(true);
    }
    let published = publish.iter().map(|topic| {
        let is_allowed = user.publish.iter().any(|filter| filter.matches(topic.as_bytes()));
        (format!("publish to {topic}"), is_allowed)
    });
    let subscribed = subscribe.iter().map(|filter| {
        let is_allowed = user.subscribe.iter().any(|own| own.covers(filter));
        (format!("subscribe to {filter}"), is_allowed)
    });
    let answers: Vec<(String, bool)> = published.chain(subscribed).collect();
    let line =
        |(what, is_allowed): &(String, bool)| format!("{} {what}\n", if *is_allowed { "may    " } else { "may not" });
    print(&answers.iter().map(line).collect::<String>())?;
    Ok(answers.iter().all(|(_, is_allowed)| *is_allowed))
}
