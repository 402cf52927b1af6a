//! Checks the manual, which consists of README.md, the pages under docs/ and all other Markdown files.
//!
//! `cargo xtask` commands in code blocks must parse, links must point to an existing file and heading, and
//! configuration keys must exist in `configs/default.yaml`. Every page must be reachable from the README.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::configuration;

/// Path of the README. Its size is limited, so that it stays a short overview and index.
const README: &str = "README.md";
const README_LINES_MAX: usize = 150;
const README_BYTES_MAX: usize = 12 * 1024;

/// Checks all pages, keyed by their paths relative to `root`, against each other and the default configuration.
pub fn check(
    pages: &BTreeMap<String, String>,
    default_configuration: &str,
    root: &Path,
    xtask: &clap::Command,
) -> Vec<String> {
    let keys = configuration::keys(default_configuration);
    let mut found = Vec::new();
    for (name, text) in pages {
        for (number, line) in lines(text) {
            let violations = match line {
                Line::Code(line) => command(line, root, xtask),
                Line::Prose(line) => {
                    let broken = links(line).filter_map(|link| broken(name, link, pages, root));
                    broken.chain(unknown_keys(line, &keys)).collect()
                }
            };
            found.extend(violations.into_iter().map(|violation| format!("{name}:{number}: {violation}")));
        }
    }
    let reached = reached(pages);
    let lost = pages.keys().filter(|name| !reached.contains(*name));
    found.extend(lost.map(|name| format!("{name}: not reachable by links from {README}")));
    if let Some(readme) = pages.get(README) {
        found.extend(too_long(readme));
    }
    found
}

/// Returns the pages that are reachable by following links from the README.
fn reached(pages: &BTreeMap<String, String>) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    let mut next = vec![README.to_owned()];
    while let Some(name) = next.pop() {
        let Some(text) = pages.get(&name) else { continue };
        if !reached.insert(name.clone()) {
            continue;
        }
        for (_, line) in lines(text) {
            if let Line::Prose(line) = line {
                next.extend(links(line).filter_map(|link| Some(target(&name, link)?.0)));
            }
        }
    }
    reached
}

fn too_long(readme: &str) -> Option<String> {
    let (lines, bytes) = (readme.lines().count(), readme.len());
    (lines > README_LINES_MAX || bytes > README_BYTES_MAX).then(|| {
        format!(
            "{README}: {lines} lines and {bytes} bytes; the limits are {README_LINES_MAX} lines and \
             {README_BYTES_MAX} bytes"
        )
    })
}

enum Line<'a> {
    Code(&'a str),
    Prose(&'a str),
}

/// Returns a page's lines with their line numbers, omitting code fences.
fn lines(text: &str) -> impl Iterator<Item = (usize, Line<'_>)> {
    let mut in_block = false;
    text.lines().enumerate().filter_map(move |(index, line)| {
        if line.trim_start().starts_with("```") {
            in_block = !in_block;
            return None;
        }
        Some((index + 1, if in_block { Line::Code(line) } else { Line::Prose(line) }))
    })
}

/// Checks a line of a code block for invalid `cargo xtask` commands and missing configuration files.
fn command(line: &str, root: &Path, xtask: &clap::Command) -> Vec<String> {
    let line = line.trim().trim_start_matches("$ ").trim_start_matches("sudo ");
    let command = line.split(" #").next().unwrap_or(line);
    let words: Vec<&str> = command.split_whitespace().collect();
    let mut found = Vec::new();
    if let ["cargo", "xtask", arguments @ ..] = words.as_slice()
        && let Err(error) = xtask.clone().try_get_matches_from(["cargo xtask"].iter().chain(arguments))
        && error.use_stderr()
    {
        let reason = error.to_string();
        found.push(format!("`{command}`: {}", reason.lines().next().unwrap_or_default()));
    }
    let missing = words.iter().filter(|word| word.starts_with("configs/") && !root.join(word).exists());
    found.extend(missing.map(|word| format!("{word} does not exist")));
    found
}

/// Returns the targets of all `[text](target)` links in a line.
fn links(line: &str) -> impl Iterator<Item = &str> {
    line.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0))
}

/// Resolves a link on `page` to a path relative to the root and an anchor. Returns `None` for external links.
fn target<'a>(page: &str, link: &'a str) -> Option<(String, &'a str)> {
    if link.contains("://") {
        return None;
    }
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    if file.is_empty() {
        return Some((page.to_owned(), anchor));
    }
    let mut path: Vec<&str> = page.split('/').collect();
    path.pop();
    for part in file.split('/') {
        match part {
            ".." => drop(path.pop()),
            "." => {}
            part => path.push(part),
        }
    }
    Some((path.join("/"), anchor))
}

fn broken(page: &str, link: &str, pages: &BTreeMap<String, String>, root: &Path) -> Option<String> {
    let (file, anchor) = target(page, link)?;
    let Some(text) = pages.get(&file) else {
        return (!root.join(&file).exists()).then(|| format!("link to {link}: {file} does not exist"));
    };
    let has_anchor = || headings(text).any(|heading| heading == anchor);
    (!anchor.is_empty() && !has_anchor()).then(|| format!("link to {link}: {file} has no such heading"))
}

/// Returns the anchors of a page's headings, which are lowercased, with punctuation removed and spaces replaced by
/// hyphens.
fn headings(text: &str) -> impl Iterator<Item = String> {
    let titles = lines(text).filter_map(|(_, line)| match line {
        Line::Prose(line) if line.starts_with('#') => Some(line.trim_start_matches('#').trim()),
        _ => None,
    });
    titles.map(|title| {
        let chars = title.chars().filter(|ch| ch.is_alphanumeric() || " -_".contains(*ch));
        chars.flat_map(char::to_lowercase).map(|ch| if ch == ' ' { '-' } else { ch }).collect()
    })
}

/// Reports code spans such as `xdp.frames` that start with a configuration section but are not a known key.
fn unknown_keys(line: &str, keys: &BTreeSet<String>) -> Vec<String> {
    let spans = line.split('`').skip(1).step_by(2);
    let names = spans.map(|span| span.split(':').next().unwrap_or(span));
    let is_key = |name: &&str| {
        name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"_.".contains(&byte))
            && name.split_once('.').is_some_and(|(section, _)| keys.contains(section))
    };
    names
        .filter(is_key)
        .filter(|name| !keys.contains(*name))
        .map(|name| format!("unknown configuration key `{name}`"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &str = "xdp:\n  frames: 1\n  deep:\n    er: 2\nadmin:\n  port: 1\n";

    fn violations(pages: &[(&str, &str)]) -> Vec<String> {
        let pages = pages.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
        check(&pages, KEYS, Path::new("/nowhere"), &<crate::cli::Cli as clap::CommandFactory>::command())
    }

    #[test]
    fn commands_that_do_not_exist_are_found() {
        let text = "cargo xtask outside is prose\n```sh\n$ cargo xtask run --seconds 10 # a while\nsudo cargo xtask setup\n\
                    cargo xtask fly\ncargo xtask run --wings\ncargo xtask run --config configs/none.yaml\n```\n";
        let found = violations(&[("README.md", text)]);
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(found[0].starts_with("README.md:5:") && found[1].starts_with("README.md:6:"), "{found:?}");
        assert_eq!(found[2], "README.md:7: configs/none.yaml does not exist");
    }

    #[test]
    fn links_without_a_target_are_found() {
        let readme = "[a](docs/a.md) [b](docs/none.md) [c](docs/a.md#who-reads-it) [d](docs/a.md#nobody) [e](https://example.org/x)";
        let page = "# A\n## Who *reads* it?\n[up](../README.md) [here](#a)\n```\n# no heading\n[no](link.md)\n```\n[x](#no-heading)";
        let found = violations(&[("README.md", readme), ("docs/a.md", page)]);
        let expected = [
            "README.md:1: link to docs/none.md: docs/none.md does not exist",
            "README.md:1: link to docs/a.md#nobody: docs/a.md has no such heading",
            "docs/a.md:8: link to #no-heading: docs/a.md has no such heading",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn unreachable_pages_are_reported() {
        let pages =
            [("docs/a.md", "[b](b.md)"), ("docs/b.md", ""), ("docs/c.md", "[d](d.md)"), ("docs/d.md", "[c](c.md)")];
        let found = violations(&[&[("README.md", "[a](docs/a.md)")], &pages[..]].concat());
        assert_eq!(found, ["c", "d"].map(|page| format!("docs/{page}.md: not reachable by links from README.md")));
    }

    #[test]
    fn keys_that_the_configuration_lacks_are_found() {
        let text =
            "`xdp.frames: 64`, `xdp.deep.er`, `other.key`, `xdp`, `xdp.rs:1`, xdp.none, `xdp.none`, `admin.frames`";
        let found = violations(&[("README.md", text)]);
        let expected =
            ["xdp.rs", "xdp.none", "admin.frames"].map(|key| format!("README.md:1: unknown configuration key `{key}`"));
        assert_eq!(found, expected);
    }

    #[test]
    fn a_readme_of_more_than_a_few_screens_is_found() {
        assert_eq!(violations(&[("README.md", &"line\n".repeat(README_LINES_MAX))]), Vec::<String>::new());
        assert_eq!(violations(&[("README.md", &"line\n".repeat(README_LINES_MAX + 1))]).len(), 1);
        assert_eq!(violations(&[("README.md", &"x".repeat(README_BYTES_MAX + 1))]).len(), 1);
    }
}
