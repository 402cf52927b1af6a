//! The message text that releases up to 14370c36 use in place of codes. No other module may match on a reply's text.
//!
//! Released peers look for the constants in our replies, so they must not change. The functions recognize the replies
//! of released engines. Use them only if a reply has no code that settles the question.

/// Start of the error for a control request that cannot be parsed. A released `run --take-over` matches on it.
pub const INVALID_REQUEST: &str = "invalid request: ";
/// Precedes the keys that a reload could not apply. A released `reload --strict` matches on it.
pub const NEEDS_RESTART: &str = "these changes need a restart: ";
/// Start of the error from a node whose log is closed. A released `cluster status` matches on it.
pub const OUT_OF_SERVICE: &str = "out of service: ";
/// The failure of a node that has lost the end of its log. A released `top` compares the whole text.
pub const CATCHING_UP: &str = "the end of this node's replicated log is missing or corrupt, so the node \
    does not vote until it has fetched the lost entries from a leader. Start all other nodes; if they can never \
    form a majority, run `eventstream cluster recover`";
/// The error at a cluster's limit of consumers. Without the words "more names", clients would retry forever.
pub const TOO_MANY_NAMES: &str =
    "the cluster cannot store more names of durable subscriptions; delete unused durable subscriptions";

/// Returns whether a control socket's error means that the engine does not know the command.
pub fn is_unknown_command(error: &str) -> bool {
    // Before 14370c36, the word "invalid" is missing.
    error.contains("request: unknown variant `")
}

/// Returns whether the response to a reload lists changes that were not applied.
pub fn needs_restart(response: &str) -> bool {
    response.contains(NEEDS_RESTART)
}

/// Returns whether a node's error means that its log is closed.
pub fn is_out_of_service(error: &str) -> bool {
    error.starts_with(OUT_OF_SERVICE)
}

/// Returns whether a node's failure is that it has lost the end of its log.
pub fn is_catching_up(failure: &str) -> bool {
    failure == CATCHING_UP
}

/// Returns whether 5ce5b31 has refused a subscription because of a leader change. Later engines send `not_leader`.
pub fn is_leader_change(code: &str, message: &str) -> bool {
    code == "not_kept" && message.contains("cluster's log") && !message.contains("more names")
}

/// Returns whether an engine before 14370c36 has refused a subscription with unlimited deliveries.
pub fn limits_deliveries(code: &str, message: &str) -> bool {
    code == "bad_request" && message.starts_with("max_deliveries: 0 ")
}

/// Returns the JSON that releases produce in a case of `recorded.txt`, for tests. Panics if there is none.
#[doc(hidden)]
pub fn recorded(case: &str) -> Vec<&'static str> {
    let json = |line: &'static str| Some(line.strip_prefix(case)?.strip_prefix(' ')?.split_once(' ')?.1);
    let found: Vec<_> = include_str!("../recorded.txt").lines().filter_map(json).collect();
    assert!(!found.is_empty(), "nothing is recorded for `{case}`");
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first string with this key. The recorded replies have no escapes.
    fn text<'a>(json: &'a str, key: &str) -> &'a str {
        json.split_once(&format!("\"{key}\":\"")).and_then(|(_, rest)| rest.split('"').next()).unwrap_or_default()
    }

    #[test]
    fn each_released_reply_is_recognized_as_its_own_case_only() {
        let classify = |json| {
            [
                ("unknown_command", is_unknown_command(text(json, "error"))),
                ("needs_restart", needs_restart(text(json, "ok"))),
                ("out_of_service", is_out_of_service(text(json, "trouble"))),
                ("catching_up", is_catching_up(text(json, "failure"))),
                ("leader_change", is_leader_change(text(json, "code"), text(json, "message"))),
                ("limited_deliveries", limits_deliveries(text(json, "code"), text(json, "message"))),
            ]
        };
        for case in classify("").map(|(case, _)| case).into_iter().chain(["other_error", "other_refusal", "reloaded"]) {
            for json in recorded(case) {
                classify(json).into_iter().for_each(|(name, is_it)| assert_eq!(is_it, name == case, "{name}: {json}"));
            }
        }
    }

    #[test]
    fn text_that_is_only_sent_equals_that_of_a_release() {
        assert!(recorded("unknown_command").iter().any(|json| text(json, "error").starts_with(INVALID_REQUEST)));
        assert!(recorded("other_refusal").iter().any(|json| text(json, "message").ends_with(TOO_MANY_NAMES)));
    }
}
