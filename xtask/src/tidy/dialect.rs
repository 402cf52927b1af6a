//! Rejects nonstandard words in prose and identifiers where an established technical term exists.
//!
//! Only words with no ordinary use in this project are listed. Others, such as "answer" or "room", are left to code
//! review.

use super::code;

const EXTENSIONS: &[&str] = &["rs", "md", "yaml", "yml", "proto"];
const THIS_FILE: &str = "xtask/src/tidy/dialect.rs";

/// Rejected words and phrases, and the terms to use instead.
const REJECTED: &[(&[&str], &str)] = &[
    (&["agenda"], "schedule"),
    (&["anew"], "again"),
    (&["anybody", "somebody", "whoever"], "the actor, such as the client or the operator"),
    (&["bury", "buries", "buried", "burial"], "dead-letter"),
    (&["contestant", "contestants"], "baseline or candidate"),
    (&["convoy", "convoys"], "shared reader"),
    (&["damage", "damaged"], "corruption or corrupt"),
    (&["errand", "errands"], "task"),
    (&["folder", "folders"], "directory"),
    (&["founded", "founder", "founders", "founding"], "bootstrap"),
    (&["in vain"], "without success"),
    (&["mend", "mends", "mended", "mending"], "fix or repair"),
    (&["patience", "impatient"], "timeout"),
    (&["rights"], "permissions, privileges or capabilities"),
    (&["stand still", "stands still", "standing still", "stood still"], "stall or hang"),
    (&["stranger", "strangers"], "unauthenticated client"),
    (&["trouble", "troubles"], "error or fault"),
];

/// Names that have been released and cannot change. They are allowed in code and in quotes, but not as words in a
/// sentence.
const RELEASED: &[&str] = &[
    // The library.
    "ClusterTrouble",
    "Damaged",
    "DiskTrouble",
    "DiskTroubles",
    "existing_private_folder",
    "is_damage",
    "missing_rights",
    "pins_anew",
    "private_folder",
    "with_patience",
    "with_troubles",
    // The kernel's SCM_RIGHTS, in rustix.
    "ScmRights",
    // The cluster's protocol, and file names.
    "Founding",
    "damaged",
    "founded",
    "founding",
    // JSON, metrics, log targets and fields, and the output of `log verify`.
    "DAMAGE",
    "disk_troubles",
    "eventstream_disk_troubles",
    "folder",
    "rights",
    "trouble",
    "troubles",
];

/// Released names that are too common to allow everywhere. Each is paired with the Rust files that may use it.
const CONFINED: &[(&str, &[&str])] = &[
    ("damaged", &["engine/store/subscribe/src/durable/store.rs", "engine/store/storage/src/backup/"]),
    ("folder", &["engine/operations/control/src/engine/wiring/logging.rs"]),
    ("rights", &["engine/operations/cli/src/doctor/", "tests/engine/doctor.rs"]),
    ("troubles", &["engine/pipeline/server/src/tls/refusals.rs"]),
];

/// Reports every rejected word in the file `name`.
pub fn check(name: &str, text: &str) -> Vec<String> {
    let extension = name.rsplit('.').next().unwrap_or_default();
    if !EXTENSIONS.contains(&extension) || name == THIS_FILE {
        return Vec::new();
    }
    let code = if matches!(extension, "rs" | "proto") { code(text) } else { String::new() };
    let mut code_lines = code.lines();
    let mut found = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let words = words(name, line, code_lines.next().unwrap_or_default());
        for (phrases, usual) in REJECTED {
            let occurs = |phrase: &&&str| words.contains(**phrase) && words.contains(&format!(" {phrase} "));
            for phrase in phrases.iter().filter(occurs) {
                found.push(format!("{name}:{}: instead of `{phrase}`, write {usual}", index + 1));
            }
        }
    }
    found
}

/// Returns the words of `line` in lowercase, each between spaces. Splits identifiers into words, and omits released
/// names. `code` is the same line with its comments and strings blanked out.
fn words(file: &str, line: &str, code: &str) -> String {
    let mut words = String::from(" ");
    let mut before = ' ';
    for piece in line.split_inclusive(|ch| !is_in_identifier(ch)) {
        let token = piece.trim_end_matches(|ch| !is_in_identifier(ch));
        if !is_released(file, token, before, code) {
            let mut follows_lowercase = false;
            for ch in token.chars() {
                if follows_lowercase && ch.is_uppercase() {
                    words.push(' ');
                }
                words.push(if ch.is_alphabetic() { ch.to_ascii_lowercase() } else { ' ' });
                follows_lowercase = ch.is_lowercase();
            }
        }
        words.push(' ');
        before = piece.chars().next_back().unwrap_or(' ');
    }
    words
}

fn is_in_identifier(ch: char) -> bool {
    ch.is_alphanumeric() || ch == '_'
}

/// Returns whether `token`, which follows the character `before`, is an allowed use of a released name.
fn is_released(file: &str, token: &str, before: char, code: &str) -> bool {
    if !RELEASED.contains(&token) {
        return false;
    }
    let confined = CONFINED.iter().find(|(name, _)| *name == token && file.ends_with(".rs"));
    let could_be_prose = before == ' ' && token.chars().skip(1).all(char::is_lowercase);
    confined.is_none_or(|(_, paths)| paths.iter().any(|path| file.starts_with(path)))
        && (!could_be_prose || code.contains(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_rejected_in_prose_and_inside_identifiers() {
        assert_eq!(check("a.md", "Fine.\nThis mends it."), ["a.md:2: instead of `mends`, write fix or repair"]);
        for (name, text) in [
            ("a.rs", "const READ_PATIENCE: u64 = 1;"),
            ("a.rs", "struct LogConvoy;"),
            ("a.rs", "fn a_thread_stands_still() {}"),
            ("a.yaml", "# Whoever connects"),
            ("a.proto", "// It tried in vain."),
        ] {
            assert_eq!(check(name, text).len(), 1, "{text}");
        }
        assert!(check("a.md", "Troubleshooting: we recommend a new amendment in vainglory.").is_empty());
        assert!(check("a.py", "PATIENCE = 1").is_empty());
    }

    #[test]
    fn released_names_are_allowed_only_as_names() {
        assert!(check("a.rs", "let trouble = report[\"trouble\"].with_patience(); // See `trouble`.").is_empty());
        assert!(check("a.md", "The gauge eventstream_disk_troubles, and the file `damaged-N`.").is_empty());
        for (name, text) in [
            ("a.md", "The disk has trouble."),
            ("a.rs", "fail(\"the log is damaged\");"),
            ("a.rs", "fn with_more_patience() {}"),
            ("a.rs", "let folder = 1;"),
        ] {
            assert_eq!(check(name, text).len(), 1, "{text}");
        }
    }
}
