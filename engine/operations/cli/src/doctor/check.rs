//! The result of a `doctor` check.

use std::fmt;

use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    /// The engine works, but the setup could be improved.
    Advice,
    /// The engine will fail to start, lose events, or not behave as configured.
    Problem,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    pub check: &'static str,
    pub level: Level,
    pub found: String,
    /// The impact of the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub costs: Option<String>,
    /// A command or setting that fixes the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

impl Check {
    pub fn ok(check: &'static str, found: impl Into<String>) -> Self {
        Self { check, level: Level::Ok, found: found.into(), costs: None, fix: None }
    }

    pub fn advice(check: &'static str, found: impl Into<String>, costs: impl Into<String>) -> Self {
        Self { level: Level::Advice, costs: Some(costs.into()), ..Self::ok(check, found) }
    }

    pub fn problem(check: &'static str, found: impl Into<String>, costs: impl Into<String>) -> Self {
        Self { level: Level::Problem, ..Self::advice(check, found, costs) }
    }

    pub(crate) fn with_fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..self }
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Ok => "ok",
            Level::Advice => "advice",
            Level::Problem => "PROBLEM",
        };
        write!(f, "{level:<8} {:<14} {}", self.check, self.found)?;
        for (title, text) in [("costs", &self.costs), ("fix", &self.fix)] {
            if let Some(text) = text {
                write!(f, "\n{:23} {title}: {text}", "")?;
            }
        }
        Ok(())
    }
}
