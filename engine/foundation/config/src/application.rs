//! The section of the file that belongs to an application. The engine never prints its values.

use eventstream_text::yaml;
use serde::de::DeserializeOwned;

use super::Config;
use super::document::{self, Node, Value};
use super::error::{ConfigErrors, Position};

pub(super) const KEY: &str = "application";

impl Config {
    /// Reads the section `application` as the type `T`, with its environment variables expanded.
    ///
    /// A missing section counts as an empty one. A key that a struct lacks is an error.
    pub fn application<T: DeserializeOwned>(&self) -> Result<T, ConfigErrors> {
        let refuse = |error| ConfigErrors::single(self.places.file.as_deref().unwrap_or("configuration"), error);
        let text = self.application.file_text().unwrap_or_default();
        let (mut document, _) = document::parse(text).map_err(refuse)?;
        yaml::expand(&mut document, &yaml::environment);
        let absent = Node::new(Position::START, Value::Null);
        yaml::typed(document.child(KEY).unwrap_or(&absent), KEY, text).map_err(refuse)
    }

    /// Adds a warning if the file has the section, for a program that does not read it.
    pub fn ignore_application(&mut self) {
        if self.application.file_text().is_some() {
            let warning = format!("{} is ignored, because this binary has no settings of its own", self.places.of(KEY));
            self.places.warnings.push(warning);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::SocketAddr;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default)]
    struct Settings {
        server: Option<SocketAddr>,
        symbols: Vec<String>,
        limits: BTreeMap<u16, (i8, f64)>,
        modes: Vec<Mode>,
        #[serde(alias = "major")]
        version: u32,
        token: Option<Token>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    enum Mode {
        Live,
        Replay { speed: u8 },
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(try_from = "String")]
    struct Token;

    impl TryFrom<String> for Token {
        type Error = String;

        fn try_from(text: String) -> Result<Self, String> {
            Err(format!("{text} has expired"))
        }
    }

    fn config(lines: &str) -> Config {
        Config::parse(&format!("\u{feff}dispatchers: 1\napplication:\n{lines}\n"), "c.yaml").unwrap()
    }

    #[test]
    fn values_get_the_applications_types() {
        let lines = "  symbols: [007, 1.50, AAPL]\n  limits: {7: [-3, 2]}\n  modes: [Live, {Replay: {speed: 2}}]\n  \
                     major: ${CARGO_PKG_VERSION_MINOR}";
        let expected = Settings {
            symbols: ["007", "1.50", "AAPL"].map(String::from).into(),
            limits: [(7, (-3, 2.0))].into(),
            modes: vec![Mode::Live, Mode::Replay { speed: 2 }],
            version: env!("CARGO_PKG_VERSION_MINOR").parse().unwrap(),
            ..Settings::default()
        };
        assert_eq!(config(lines).application(), Ok(expected));
        assert_eq!(
            [config(""), config("  symbols:\n  limits: null\n  server:"), Config::default()].map(|it| it.application()),
            [(); 3].map(|()| Ok(Settings::default()))
        );
    }

    #[test]
    fn a_mistake_has_its_line_and_not_its_value() {
        for (line, expected) in [
            ("sever: hunter2", "4:3: application.sever: unknown key"),
            ("server: hunter2", "4:11: application.server: invalid socket address syntax"),
            ("version: hunter2", "4:12: application.version: invalid u32"),
            ("version: ${NOT_SET_ANYWHERE}", "4:12: application.version: the environment variable NOT_SET_ANYWHERE"),
            ("limits: {7: [300, 1]}", "4:16: application.limits.7[0]: invalid i8"),
            ("limits: {7: [3, 1, 0]}", "4:12: application.limits.7: invalid length 3"),
            ("modes: [Live, hunter2]", "4:17: application.modes[1]: unknown variant <hidden>, expected `Live` or"),
            ("modes: [{Replay: {}}]", "4:20: application.modes[0].Replay: missing field `speed`"),
            ("modes: [{Replay: {sped: 1}}]", "4:21: application.modes[0].Replay.sped: unknown key"),
            ("limits: {7: [3, 1], 7: [4, 1]}", "4:23: application.limits.7: duplicate mapping key"),
            ("token: hunter2", "4:10: application.token: <hidden> has expired"),
        ] {
            let error = config(&format!("  symbols: []\n  {line}")).application::<Settings>().unwrap_err().to_string();
            assert!(error.starts_with(&format!("c.yaml:{expected}")) && !error.contains("hunter2"), "{line}: {error}");
        }
    }

    #[test]
    fn a_change_needs_a_restart_and_is_never_printed() {
        let mut running = config("  token: hunter2");
        assert_eq!(crate::diff_reload(&running, &config("  token: other")).restart, [KEY]);
        assert!(crate::diff_reload(&running, &config("  # A comment.\n  token: hunter2")).is_empty());
        running.ignore_application();
        let printed = format!("{running:?} {} {}", serde_json::json!(running), running.warnings().concat());
        assert!(printed.contains("application is ignored") && !printed.contains("hunter2"), "{printed}");
    }
}
