//! `eventstream user`: edits and inspects the users file.

mod edit;

use std::io::Write as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use edit::UsersFile;
use eventstream_config::{AdminAction, Config, PRIORITY, Priority, User, check_durable_name, check_name};
use eventstream_data_cli::parse_filter;
use eventstream_server::access::Token;
use eventstream_storage::TopicFilter;

use crate::print_text;

#[derive(Subcommand)]
pub(crate) enum UserCommand {
    /// Adds a user and prints its token. The token is not shown again.
    ///
    /// The user only gets the permissions that you specify. If the engine was started with access.users_file, run
    /// `eventstream reload` to apply the change. Otherwise, set that key and restart the engine.
    Add(Box<NewUser>),
    /// Lists users and their permissions.
    List {
        /// Print all fields as JSON.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        file: FileOptions,
    },
    /// Removes a user. A running engine closes the user's connections on `eventstream reload`.
    Remove {
        /// Name of the user.
        name: String,
        #[command(flatten)]
        file: FileOptions,
    },
    /// Validates the users file, and checks a user's permissions.
    ///
    /// Exit codes: 0 if the file is valid and all the given actions are allowed, 1 if an action is denied, 2 if the
    /// file is invalid or the user does not exist.
    Check {
        /// Name of the user to check.
        name: Option<String>,
        /// Check whether the user may publish to this topic. May be given several times.
        #[arg(long, value_name = "TOPIC", requires = "name")]
        publish: Vec<String>,
        /// Check whether the user may subscribe to this filter. May be given several times.
        #[arg(long, value_name = "FILTER", requires = "name", value_parser = parse_filter)]
        subscribe: Vec<TopicFilter>,
        #[command(flatten)]
        file: FileOptions,
    },
}

/// The location of the users file.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct FileOptions {
    /// The engine's configuration file. The users file is taken from access.users_file.
    #[arg(long, value_name = "PATH")]
    config: Option<PathBuf>,
    /// Path of the users file.
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct NewUser {
    /// Name of the user, as shown in logs and messages.
    #[arg(value_parser = parse_name)]
    name: String,
    /// Topics that the user may publish to, such as press/7/#. May be given several times.
    #[arg(long, value_name = "FILTER", value_parser = parse_filter)]
    publish: Vec<TopicFilter>,
    /// Topics that the user may subscribe to. May be given several times.
    #[arg(long, value_name = "FILTER", value_parser = parse_filter)]
    subscribe: Vec<TopicFilter>,
    /// Give the user a durable subscription or consumer group name, such as billing or billing-*, whatever its owner.
    /// Only users that list the name can then use it. May be given several times.
    #[arg(long, value_name = "NAME", value_parser = |name: &str| check_durable_name(name).map(|()| name.to_owned()))]
    durable_name: Vec<String>,
    /// Maximum number of durable subscriptions and consumer groups that the user may create. By default, the user may
    /// not own more than the number that are still available.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=65_536))]
    max_durable_names: Option<u32>,
    /// Maximum priority of the user's events: batch, low, medium, high or critical. Higher priorities are lowered to
    /// this value.
    #[arg(long, value_name = "PRIORITY", default_value = "critical", value_parser = word(PRIORITY))]
    max_priority: Priority,
    /// Rate limit for publishing, in events per second.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    events_per_s: Option<u64>,
    /// Rate limit for publishing, in bytes per second.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1 << 40))]
    bytes_per_s: Option<u64>,
    /// Permission on the HTTP admin port: health, metrics, report or control. May be given several times.
    #[arg(long, value_name = "ACTION", value_parser = word(AdminAction::WORDS))]
    admin: Vec<AdminAction>,
    /// Authenticate the user by this name in its TLS client certificate, instead of by a token.
    #[arg(long, value_name = "NAME")]
    certificate: Option<String>,
    /// Give the permissions to all clients without credentials. The user's name must be `anonymous`.
    #[arg(long, conflicts_with = "certificate")]
    no_token: bool,
    #[command(flatten)]
    file: FileOptions,
}

fn parse_name(name: &str) -> Result<String, String> {
    check_name(name).map(|()| name.to_owned())
}

fn word<T: Copy>(words: eventstream_settings::Words<T>) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| words.parse(text).ok_or_else(|| format!("expected one of {words}"))
}

impl FileOptions {
    fn open(&self, may_be_new: bool) -> Result<UsersFile, String> {
        if let Some(file) = &self.file {
            return UsersFile::open(file, may_be_new);
        }
        let path = self
            .config
            .as_ref()
            .ok_or("specify the users file with --file, or the configuration file with --config")?;
        let (config, _) = Config::load_keys(path, &[("access", "users_file")]).map_err(|errors| errors.to_string())?;
        let missing = || format!("{}: access.users_file is not set, so the engine has no users", path.display());
        UsersFile::open(&config.access.users_file.ok_or_else(missing)?, may_be_new)
    }
}

impl UserCommand {
    /// Runs the command. Returns false if `check` finds that an action is denied.
    pub fn run(&self) -> Result<bool, String> {
        match self {
            Self::Add(new) => new.add().map(|()| true),
            Self::List { json, file } => {
                let users = file.open(false)?.users;
                let as_json = |user: &User| {
                    let mut fields = serde_json::json!(user);
                    fields["may_control"] = user.admin.contains(&AdminAction::Control).into();
                    fields
                };
                let all = serde_json::Value::from_iter(users.iter().map(as_json));
                print_text(&if *json { format!("{all:#}\n") } else { users.iter().map(described).collect() })?;
                Ok(true)
            }
            Self::Remove { name, file } => {
                file.open(false)?.remove(name)?;
                eprintln!("eventstream: removed `{name}`; run `eventstream reload` to close that user's connections");
                Ok(true)
            }
            Self::Check { name, publish, subscribe, file } => {
                let file = file.open(false)?;
                let Some(name) = name else {
                    print_text(&format!("{}: valid, {} users\n", file.path.display(), file.users.len()))?;
                    return Ok(true);
                };
                let user = file.users.iter().find(|user| *user.name == **name);
                let user = user.ok_or_else(|| format!("{}: there is no user `{name}`", file.path.display()))?;
                check(user, publish, subscribe)
            }
        }
    }
}

impl NewUser {
    fn add(&self) -> Result<(), String> {
        let token = (self.certificate.is_none() && !self.no_token).then(Token::random).transpose()?;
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
            admin: self.admin.clone(),
            line: 0,
        };
        if self.no_token && (!user.is_anonymous() || self.admin.contains(&AdminAction::Control)) {
            return Err("--no-token: the user must be named `anonymous`, and cannot have `--admin control`".to_owned());
        }
        let file = self.file.open(true)?;
        file.add(user)?;
        if let Some(token) = token {
            let printed = writeln!(std::io::stdout(), "{}", token.as_str());
            printed.map_err(|error| format!("cannot print the token ({error}): remove the user and add it again"))?;
        }
        let path = file.path.display();
        if file.is_new {
            eprintln!("eventstream: created {path}; make sure that the engine's user can read it");
        }
        eprintln!(
            "eventstream: added `{}` to {path}. If the engine was started with access.users_file, run \
             `eventstream reload` to apply the change. Otherwise set that key and restart the engine; until then, \
             the engine accepts clients without a token",
            self.name
        );
        Ok(())
    }
}

fn described(user: &User) -> String {
    let User { name, token_sha256, certificate, publish, subscribe, max_priority, events_per_s, bytes_per_s, .. } =
        user;
    let all = |words: Vec<&str>| if words.is_empty() { "nothing".to_owned() } else { words.join(", ") };
    let filters = |filters: &[TopicFilter]| all(filters.iter().map(TopicFilter::as_str).collect());
    let mut known_by = Vec::from_iter(user.is_anonymous().then(|| "the absence of credentials".to_owned()));
    known_by.extend(token_sha256.map(|_| "a token".to_owned()));
    known_by.extend(certificate.as_ref().map(|name| format!("certificate {name}")));
    let mut publishes = filters(publish);
    if *max_priority != Priority::Critical {
        publishes += &format!("; priority up to {}", max_priority.as_str());
    }
    for (rate, unit) in [(events_per_s, "events"), (bytes_per_s, "bytes")] {
        publishes += &rate.map(|rate| format!("; up to {rate} {unit} per second")).unwrap_or_default();
    }
    let mut subscribes = filters(subscribe);
    if !user.durable_names.is_empty() {
        subscribes += &format!("; reserves the durable subscription names {}", user.durable_names.join(", "));
    }
    subscribes +=
        &user.max_durable_names.map(|most| format!("; up to {most} durable subscription names")).unwrap_or_default();
    let admin = all(user.admin.iter().map(|action| action.as_str()).collect());
    format!(
        "{name} (by {})\n  publish    {publishes}\n  subscribe  {subscribes}\n  admin      {admin}\n",
        known_by.join(" and ")
    )
}

/// Prints whether each action is allowed, one per line. If no actions are given, prints the user's permissions.
fn check(user: &User, publish: &[String], subscribe: &[TopicFilter]) -> Result<bool, String> {
    if publish.is_empty() && subscribe.is_empty() {
        print_text(&described(user))?;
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
    print_text(&answers.iter().map(line).collect::<String>())?;
    Ok(answers.iter().all(|(_, is_allowed)| *is_allowed))
}
