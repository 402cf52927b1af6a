//! The interface through which the engine's commands use `eventstream-gateway`, which the engine does not link.
//!
//! A command starts a [`GatewayProcess`] with a [`Request`]. Each message is a line of JSON on the gateway's standard
//! input or output, and each response is a `Result` with a text as its error. A package upgrade can pair different
//! versions, so a new field needs a default.

#![forbid(unsafe_code)]

mod inputs;
mod link;
mod process;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::inputs::InputTopics;
pub use self::link::Link;
pub use self::process::{GatewayProcess, receive_output};

/// Time that a healthy bridge gets to deliver its backlog at a shutdown, or when it is removed. The engine waits for the
/// bridges that ack events within that time, and the gateway grants it to the others.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// The work that the gateway does for a request.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Responds with a [`Review`].
    #[default]
    Check,
    /// Responds once it is ready, and then to each [`Sample`] with lines of text.
    Preview,
    /// Runs the bridges until SIGTERM, or until standard input closes. Meanwhile, it sends [`Message`]s, and
    /// takes further requests to check or run.
    Run,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    pub task: Task,
    pub path: PathBuf,
    /// The text of the engine's file. `None` if `path` is one of the gateway's own files.
    pub text: Option<String>,
    pub engine: EngineSettings,
    /// Whether the bridges may run with environment variables that this process lacks.
    pub may_lack_variables: bool,
    /// Whether they run as another user, whose files this process cannot read.
    pub is_other_user: bool,
    /// The user for whom to check the paths that they write, if not this process's.
    pub writing_user: Option<String>,
    /// The Unix time at which the engine read the file, by which responses refer to the request.
    pub time_ns: u64,
    /// The checksum of the text, for a service, which reads the file itself.
    pub checksum: u32,
    pub plans: Vec<BridgePlan>,
    /// The groups of the removed bridges that keep running, because they have not reached their boundaries.
    pub finishing: Vec<String>,
    pub inputs: InputTopics,
}

/// The result of comparing a bridge with those that the file had before.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BridgePlan {
    /// The name as it is written, with any variables.
    pub name: String,
    /// The Unix time at which its filter, stream or `where` last changed, and the filter before that.
    pub since_ns: u64,
    pub former_filter: Option<String>,
    /// The latest filters that its group has had in this node's file.
    pub known_filters: Vec<String>,
    /// The reason why it must not start.
    pub wait_reason: Option<String>,
}

/// A message from a running gateway.
#[derive(Serialize, Deserialize)]
pub enum Message {
    /// The response to a check. An error refuses the reload.
    Verdict { time_ns: u64, review: Result<Review, String> },
    /// The bridges of the request from `applied_ns`. There are none while the gateway exits.
    States {
        applied_ns: u64,
        bridges: Vec<BridgeState>,
        /// The groups of the removed bridges that may still ack events.
        #[serde(default)]
        finishing: Vec<String>,
        /// The reason why its status port is not open.
        #[serde(default)]
        status_error: Option<String>,
        /// The entries for its certificates in the engine's report.
        #[serde(default)]
        certificates: Vec<serde_json::Value>,
    },
    /// The reason why no bridge can run.
    Err(String),
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct BridgeState {
    pub group: String,
    /// Its entry in the engine's report.
    pub report: serde_json::Value,
}

/// The engine's settings that affect its gateway.
#[derive(Clone, Default, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineSettings {
    pub address: String,
    pub needs_tls: bool,
    pub needs_credentials: bool,
    pub logs_json: bool,
    pub is_in_cluster: bool,
    /// The number for which this run of the engine reserves the bridges' groups. An older engine has none.
    pub holder: Option<u64>,
}

/// The environment variable with the path of the [`Notice`]. Without it, the engine starts the gateway as its child.
pub const NOTICE_VARIABLE: &str = "EVENTSTREAM_BRIDGES_NOTICE";

/// The file through which the engine controls a gateway that is a service of its own. It exists while there are bridges.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Notice {
    pub engine: EngineSettings,
    /// The Unix time at which the engine accepted the bridges.
    pub accepted_ns: u64,
    /// The checksum of the accepted file, which may have been edited since.
    pub checksum: u32,
    pub plans: Vec<BridgePlan>,
    pub finishing: Vec<String>,
    pub inputs: InputTopics,
}

impl Notice {
    /// Returns the path of the socket on which the engine sends checks, and receives [`Message`]s.
    pub fn socket_beside(notice: &Path) -> PathBuf {
        notice.with_extension("sock")
    }

    pub fn checksum_of(text: &str) -> u32 {
        crc32c::crc32c(text.as_bytes())
    }
}

/// The result of checking bridges that can start.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Review {
    pub bridges: Vec<BridgeOutline>,
    pub warnings: Vec<String>,
    /// Settings that cannot work. They fail a check, but not the start of the other bridges.
    pub mistakes: Vec<String>,
    /// The warnings about a file that cannot be opened.
    pub missing_files: Vec<String>,
    /// The ids of the groups that file targets give to their files.
    pub file_groups: Vec<u32>,
    /// The groups of the running bridges that a reload removes, and whose target a remaining bridge shares.
    pub merged: Vec<String>,
}

/// A description of a bridge, without its secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BridgeOutline {
    pub name: String,
    pub group: String,
    pub filter: String,
    pub condition: Option<String>,
    pub stream: Option<String>,
    /// The destination, in one or more lines.
    pub target: String,
    /// The hash of an HTTP target's path and index, which `target` leaves out.
    pub path_hash: Option<u64>,
    /// Whether it is in the engine's file, and so requests whole logs as their holder.
    pub reads_all_streams: bool,
    /// Its `time_zone`, as it is written.
    pub time_zone: Option<String>,
    /// Whether it writes files in one of syslog's formats.
    pub writes_syslog_lines: bool,
    /// Whether it relays syslog, and has not chosen a form for decoded records with the target's `raw`.
    pub relays_original: bool,
    /// Each key that refers to fields.
    pub uses: Vec<(String, FieldUse)>,
}

#[derive(Clone, Serialize, Deserialize)]
pub enum FieldUse {
    Condition(String),
    /// The text between a template's braces.
    Placeholder(String),
    Name(String),
    /// A syslog message as it was received, which a decoder keeps in `raw`.
    OriginalText,
    /// The same as the whole payload.
    OriginalPayload,
}

/// An event to preview.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sample {
    pub topic: String,
    pub payload: Vec<u8>,
    pub time_ns: u64,
    /// The priority, as on the wire.
    pub priority: u8,
    /// Whether the class is batch instead of transactional.
    pub is_batch: bool,
}
