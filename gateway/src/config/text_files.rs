//! Configuration of the file target.

use std::path::PathBuf;

use eventstream_record::PayloadFilter;
use eventstream_settings::{
    Boolean, Item, Kind, Settings as _, Shape, Text, Written, list, optional, section, settings, text_with, words,
};
use eventstream_text::yaml::Value;

use super::check_rules;
use super::kinds::{PATH, STRING, TEMPLATE};
use super::shape::{FIELDS_MAX, in_order};
use crate::template::{Part, Template};

const RULES_MAX: usize = 1000;
const STANDARD_OUTPUT: [&str; 3] = ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];
pub const STANDARD_ERROR: [&str; 3] = ["/dev/stderr", "/dev/fd/2", "/proc/self/fd/2"];

const FILE_PATH: Text<Template> = text_with("a template", file_path, |_| Written::Absent);
const MODE: Text<u32> = text_with("an octal number", mode, |mode| Written::plain(&format!("{mode:04o}")));
const CONDITION: Text<(String, PayloadFilter)> = text_with(
    "a filter",
    |text| Ok((text.to_owned(), PayloadFilter::new(text).map_err(|error| error.to_string())?)),
    |_| Written::Absent,
);

settings! {
    #[derive(Clone, Debug)]
    pub struct FileTarget {
        /// The absolute path for the events that match no rule. Without it, they are discarded.
        path: Option<Template> => optional(FILE_PATH);
        /// The format of a line.
        format: Option<LineFormat> => optional(LineFormat::WORDS), defaults_to("`traditional`");
        /// A template for the line, instead of `format`.
        line: Option<Template> => optional(TEMPLATE);
        /// The columns of the format `csv`: a list of fields, or a mapping from headings to templates.
        pub columns: Vec<(String, Template)> => Columns;
        /// Whether a new CSV file starts with the headings.
        pub header: bool = true => Boolean;
        /// Whether CSV text that a spreadsheet would run as a formula gets a leading apostrophe.
        pub escape_formulas: bool = true => Boolean;
        /// Exceptions to `path`. The first rule that matches an event applies, and the next too if it has `continue`.
        rules: Vec<FileRule> => list(RULES_MAX, "rules", section());
        /// Whether tabs are escaped like other control characters.
        pub escape_tabs: bool = true => Boolean;
        /// Whether a syslog message without a host gets its sender's DNS name instead of its address.
        pub reverse_dns: bool => Boolean;
        /// The permissions of new files, regardless of the umask.
        pub mode: u32 = 0o640 => MODE;
        /// The permissions of new directories.
        pub directory_mode: u32 = 0o750 => MODE;
        /// The name or number of the user who owns new files and directories. Only root can set it.
        pub owner: Option<String> => optional(STRING), defaults_to("the gateway's");
        /// The name or number of their group. The gateway's user must be a member.
        pub group: Option<String> => optional(STRING), defaults_to("the gateway's");
        /// Directory for the journal that prevents doubled and partial lines after a crash. For a gateway that it starts,
        /// the engine sets `$STATE_DIRECTORY` to `bridges` in its data directory, if the gateway can write there.
        pub state_directory: Option<PathBuf>
            => optional(PATH), defaults_to("`$STATE_DIRECTORY`, or `.eventstream` in the fixed part of the last path");
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct FileRule {
        /// The condition. See docs/filters.md.
        pub condition as "where": Option<(String, PayloadFilter)> => optional(CONDITION), defaults_to("all events");
        /// The absolute path for the matching events.
        pub path: Option<Template> => optional(FILE_PATH);
        /// Whether the matching events are discarded instead.
        discard: bool => Boolean;
        /// Whether the matching events also reach the later rules and the target's `path`.
        pub continues as "continue": bool => Boolean;
        /// The format of a line.
        pub format: Option<LineFormat> => optional(LineFormat::WORDS), defaults_to("the target's");
        /// A template for the line, instead of `format`.
        pub line: Option<Template> => optional(TEMPLATE);
    }
}

words! {
    LineFormat {
        /// `Mar 14 09:26:53 host app[7]: text`
        Traditional = "traditional",
        /// The same with an RFC 3339 time, which is rsyslog's default.
        Rfc3339 = "rfc3339",
        Rfc5424 = "rfc5424",
        Raw = "raw",
        Json = "json",
        Csv = "csv",
    }
}

struct Columns;

impl Kind<Vec<(String, Template)>> for Columns {
    fn read(&self, item: &Item<'_>, _: Option<&Vec<(String, Template)>>) -> Option<Vec<(String, Template)>> {
        if !matches!(item.value(), Value::List(_)) {
            return in_order(TEMPLATE).read(item, None);
        }
        let column = |name: String| item.accept(format!("{{{name}}}").try_into()).map(|template| (name, template));
        list(FIELDS_MAX, "fields", STRING).read(item, None)?.into_iter().map(column).collect()
    }

    fn write(&self, _: &Vec<(String, Template)>) -> Written {
        Written::Absent
    }

    fn shape(&self, _: Option<&Vec<(String, Template)>>) -> Shape {
        list(FIELDS_MAX, "fields", STRING).shape(None).or(in_order(TEMPLATE).shape(None))
    }
}

fn mode(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text.trim_start_matches("0o"), 8).ok().filter(|mode| mode & !0o2777 == 0);
    let rule = "expected an octal mode such as 0640, in which the owner can read and write";
    mode.filter(|mode| mode & 0o600 == 0o600).ok_or_else(|| rule.to_owned())
}

fn file_path(text: &str) -> Result<Template, String> {
    let template = Template::try_from(text.to_owned())?;
    let literal = template.parts().iter().map(|part| if let Part::Text(text) = part { text.as_str() } else { "x" });
    match literal.collect::<String>() {
        path if !path.starts_with('/') => Err("the path must be absolute".to_owned()),
        path if path.ends_with('/') => Err("the path must end with a file name".to_owned()),
        path if path.contains(char::is_control) || path.split('/').any(|level| [".", ".."].contains(&level)) => {
            Err("`.`, `..` and control characters are not allowed in the path".to_owned())
        }
        _ => Ok(template),
    }
}

pub fn is_standard_stream(path: &str) -> bool {
    STANDARD_OUTPUT.contains(&path) || STANDARD_ERROR.contains(&path)
}

impl FileRule {
    /// Returns the path, if it has no placeholders.
    pub fn fixed_path(&self) -> Option<&str> {
        self.path.as_ref().filter(|path| path.placeholders().next().is_none()).map(Template::prefix)
    }

    /// Returns the directory that all of the rule's files are in, with a trailing slash.
    pub fn root(&self) -> Option<&str> {
        let prefix = self.path.as_ref()?.prefix();
        Some(&prefix[..=prefix.rfind('/')?])
    }

    pub fn has_format(&self, format: LineFormat) -> bool {
        self.path.is_some() && self.format == Some(format)
    }
}

impl FileTarget {
    /// Returns the rules with the target's defaults, followed by one for all other events.
    pub fn all_rules(&self) -> Vec<FileRule> {
        let last = FileRule { path: self.path.clone(), ..FileRule::initial() };
        let complete = |rule: FileRule| match rule.format.is_some() || rule.line.is_some() {
            true => rule,
            false => FileRule { format: self.format, line: self.line.clone(), ..rule },
        };
        self.rules.iter().cloned().chain([last]).map(complete).collect()
    }

    pub fn state_directory(&self) -> PathBuf {
        // systemd separates several directories with colons.
        let of_service = || Some(std::env::var("STATE_DIRECTORY").ok()?.split(':').next()?.into());
        self.state_directory.clone().or_else(of_service).unwrap_or_else(|| {
            let mut rules = self.all_rules();
            rules.retain(|rule| rule.root() != Some("/dev/") && !rule.fixed_path().is_some_and(is_standard_stream));
            PathBuf::from(rules.iter().rev().find_map(FileRule::root).unwrap_or("/")).join(".eventstream")
        })
    }

    pub(super) fn check(&self) -> Result<(), String> {
        for (index, rule) in self.rules.iter().enumerate() {
            let is_last = index + 1 == self.rules.len() && self.path.is_none();
            let checked = check_rules(&[
                (rule.discard == rule.path.is_some(), "set either `path` or `discard: true`"),
                (rule.format.is_some() && rule.line.is_some(), "set either `format` or `line`"),
                (rule.discard && rule.continues, "set either `discard` or `continue`"),
                (
                    rule.condition.is_none() && !is_last && !rule.continues,
                    "a rule without `where` or `continue` hides the later rules and `path`",
                ),
            ]);
            checked.map_err(|mistake| format!("rules[{index}]: {mistake}"))?;
        }
        let rules = self.all_rules();
        let has_csv = rules.iter().any(|rule| rule.has_format(LineFormat::Csv));
        check_rules(&[
            (rules.iter().all(|rule| rule.path.is_none()), "path: set this key, or add a rule with a path"),
            (self.format.is_some() && self.line.is_some(), "line: set either this key or `format`"),
            (has_csv == self.columns.is_empty(), "columns: this key and `format: csv` require each other"),
            (self.directory_mode & 0o100 == 0, "directory_mode: the owner needs the execute permission, as in 0750"),
        ])
    }
}
