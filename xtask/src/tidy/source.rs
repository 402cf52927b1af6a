//! Rules for source files.

/// Paths in which unsafe code is allowed: the kernel interface, memory management, the lock-free structures, the clock,
/// prefetching and vector instructions. Tests, benchmarks and the XDP program are not part of the engine, and are exempt.
const UNSAFE_ALLOWED: &[&str] = &[
    "clients/broadcast/src/file.rs",
    "clients/broadcast/src/prefetch.rs",
    "engine/pipeline/nic/",
    "engine/foundation/core/src/clock.rs",
    "engine/foundation/core/src/frame/append.rs",
    "engine/foundation/core/src/memory/",
    "engine/foundation/core/src/queue/",
    "engine/foundation/core/examples/",
    "engine/foundation/core/tests/",
    "engine/common/record/src/prefetch.rs",
    "engine/common/record/src/vector.rs",
    "engine/common/tcp-info/",
    "gateway/src/heap.rs",
    "tests/",
    "benches/",
    "ebpf/program/",
];

/// Soft limit on the number of lines per file. Exceeding it prints a warning, and exceeding `LINES_ALLOWED` is an
/// error.
const LINES_WANTED: usize = 500;
const LINES_ALLOWED: usize = 600;

pub fn length(name: &str, text: &str) -> Option<String> {
    let is_generated = text.starts_with("// This file is @generated");
    let lines = if is_generated { 0 } else { text.lines().count() };
    if lines > LINES_WANTED && lines <= LINES_ALLOWED {
        println!("tidy: {name} has {lines} lines; aim for at most {LINES_WANTED}");
    }
    (lines > LINES_ALLOWED).then(|| format!("{name}: {lines} lines; at most {LINES_ALLOWED} are allowed"))
}

pub fn unsafe_code(name: &str, text: &str) -> Vec<String> {
    if UNSAFE_ALLOWED.iter().any(|allowed| name.starts_with(allowed)) {
        return Vec::new();
    }
    let mut found = Vec::new();
    for (index, line) in code(text).lines().enumerate() {
        let mut words = line.split(|ch: char| !ch.is_alphanumeric() && ch != '_');
        if words.any(|word| word == "unsafe") {
            found.push(format!("{name}:{}: unsafe code outside the modules that allow it", index + 1));
        }
    }
    found
}

/// Replaces comments and string literals with spaces, preserving line numbers.
pub(crate) fn code(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let mut at = 0;
    while at < chars.len() {
        let end = match (chars[at], chars.get(at + 1)) {
            ('/', Some('/')) => until_newline(&chars, at),
            ('/', Some('*')) => after_block_comment(&chars, at),
            ('"', _) => after_string(&chars, at),
            ('r', Some('"' | '#')) if !continues_word(&chars, at) => after_raw_string(&chars, at),
            ('\'', _) => after_character(&chars, at),
            _ => at,
        };
        if end == at {
            out.push(chars[at]);
            at += 1;
        } else {
            out.extend(chars[at..end].iter().map(|ch| if *ch == '\n' { '\n' } else { ' ' }));
            at = end;
        }
    }
    out
}

fn continues_word(chars: &[char], at: usize) -> bool {
    // A preceding `b` does not count, because `br"` also starts a raw string.
    at > 0 && (chars[at - 1].is_alphanumeric() || chars[at - 1] == '_') && chars[at - 1] != 'b'
}

fn until_newline(chars: &[char], at: usize) -> usize {
    chars[at..].iter().position(|ch| *ch == '\n').map_or(chars.len(), |length| at + length)
}

fn after_block_comment(chars: &[char], mut at: usize) -> usize {
    let mut depth = 0;
    while at < chars.len() {
        match (chars[at], chars.get(at + 1)) {
            ('/', Some('*')) => {
                depth += 1;
                at += 2;
            }
            ('*', Some('/')) => {
                depth -= 1;
                at += 2;
                if depth == 0 {
                    return at;
                }
            }
            _ => at += 1,
        }
    }
    chars.len()
}

fn after_string(chars: &[char], at: usize) -> usize {
    let mut next = at + 1;
    while next < chars.len() {
        match chars[next] {
            '\\' => next += 2,
            '"' => return next + 1,
            _ => next += 1,
        }
    }
    chars.len()
}

fn after_raw_string(chars: &[char], at: usize) -> usize {
    let hashes = chars[at + 1..].iter().take_while(|ch| **ch == '#').count();
    let quote = at + 1 + hashes;
    if chars.get(quote) != Some(&'"') {
        // A raw identifier.
        return at;
    }
    let mut next = quote + 1;
    while next < chars.len() {
        let closed =
            chars[next] == '"' && chars[next + 1..].iter().take(hashes).filter(|ch| **ch == '#').count() == hashes;
        if closed {
            return next + 1 + hashes;
        }
        next += 1;
    }
    chars.len()
}

/// Skips a character literal, so that `'"'` is not mistaken for the start of a string. Lifetimes are not skipped.
fn after_character(chars: &[char], at: usize) -> usize {
    match chars.get(at + 1) {
        Some('\\') => chars[at + 2..].iter().skip(1).position(|ch| *ch == '\'').map_or(at, |length| at + 4 + length),
        Some(_) if chars.get(at + 2) == Some(&'\'') => at + 3,
        _ => at,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_is_seen_in_code_and_nowhere_else() {
        let text = "// unsafe here\nlet a = \"unsafe\"; /* unsafe */\n#![deny(unsafe_op_in_unsafe_fn)]\n\
                    let b = r#\"unsafe \" \"#; let c = '\"'; let d = '\\''; fn f<'a>() {}\nunsafe { g() }\n";
        assert_eq!(
            unsafe_code("engine/pipeline/worker/src/lib.rs", text),
            ["engine/pipeline/worker/src/lib.rs:5: unsafe code outside the modules that allow it"]
        );
        for name in [
            "engine/foundation/core/src/queue/mpsc.rs",
            "engine/foundation/core/src/clock.rs",
            "tests/src/lib.rs",
            "ebpf/program/src/main.rs",
        ] {
            assert!(unsafe_code(name, text).is_empty(), "{name}");
        }
        assert_eq!(unsafe_code("engine/foundation/core/src/runtime/idle.rs", text).len(), 1);
    }

    #[test]
    fn long_files_are_refused() {
        assert!(length("a.rs", &"x\n".repeat(LINES_ALLOWED)).is_none());
        assert!(length("a.rs", &"x\n".repeat(LINES_ALLOWED + 1)).is_some());
    }
}
