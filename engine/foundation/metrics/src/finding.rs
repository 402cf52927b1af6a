//! The report's list of active health conditions.

use serde::{Deserialize, Serialize};

/// The text that replaces a message which a client may not read.
pub const HIDDEN: &str = "Only users who may subscribe to the affected topics see the details.";

/// The urgency of a finding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Events are being lost or delayed.
    Problem,
    /// No events have been lost yet.
    #[default]
    #[serde(other)]
    Warning,
}

/// One occurrence of a health condition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    /// The condition's stable name, such as `disk_full`.
    pub condition: String,
    /// The affected part, such as an input or a consumer. Empty if the condition applies to the whole engine.
    pub subject: String,
    /// The urgency of this occurrence.
    pub severity: Severity,
    /// The `reason` that `/readyz` reports. Absent if the engine stays ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unready_reason: Option<String>,
    /// A short summary of the problem.
    pub title: String,
    /// The observed symptoms.
    pub detail: String,
    /// The suggested fix.
    pub remedy: String,
    /// The version for clients that may not see the event data in this finding. `None` if it has no such data.
    #[serde(skip)]
    pub redaction: Option<Redaction>,
}

/// Information that only the readers of certain events may see.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventData {
    /// A topic or a topic filter.
    Topics(String),
    /// A topic pattern of an input or of one of its summaries.
    Pattern {
        /// Name of the input.
        input: String,
        /// The pattern, with its placeholders unexpanded.
        pattern: String,
    },
    /// A sender of one input.
    InputSender {
        /// Name of the input.
        input: String,
        /// The IP address.
        address: String,
    },
    /// The IP address of a sender that may use any port.
    Sender(String),
    /// Free text, such as another system's error message, which can quote any topic, sender or event.
    Any,
}

impl EventData {
    /// Returns the sender at `address` of `input`.
    pub fn input_sender(input: &str, address: impl ToString) -> Self {
        Self::InputSender { input: input.to_owned(), address: address.to_string() }
    }

    /// Returns the pattern of a summary that the report lists as `INPUT: TOPIC`, and the name of its input.
    pub fn of_summary(summary: &str) -> (Self, &str) {
        let (input, pattern) = summary.split_once(": ").unwrap_or(("", summary));
        (Self::Pattern { input: input.to_owned(), pattern: pattern.to_owned() }, input)
    }
}

/// The texts of a finding without its event data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redaction {
    /// The data that a client must be allowed to see, to get the original texts.
    pub data: Vec<EventData>,
    /// The replacement for the subject.
    pub subject: String,
    /// The replacement for the title.
    pub title: String,
    /// The replacement for the detail.
    pub detail: String,
}

impl Finding {
    /// Declares that the detail contains `data`. If the subject or the title does too, replace it in the result.
    pub fn reveals(&mut self, data: impl IntoIterator<Item = EventData>) -> &mut Redaction {
        self.redaction.insert(Redaction {
            data: Vec::from_iter(data),
            subject: self.subject.clone(),
            title: self.title.clone(),
            detail: HIDDEN.to_owned(),
        })
    }
}

impl Redaction {
    /// Replaces the subject and the title.
    pub fn rename(&mut self, subject: &str, title: impl Into<String>) {
        self.subject = subject.to_owned();
        self.title = title.into();
    }
}
