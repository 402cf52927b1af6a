//! Rejects dependencies on a higher layer, and cycles between crates or between the top-level modules of a crate.
//!
//! Test code may use any module.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::source::code;

/// The directories of `engine`, from the bottom.
const LAYERS: [&str; 6] = ["common", "collector", "foundation", "store", "pipeline", "operations"];

/// Crates that each hold a single component, whose files may use each other.
const COMPONENTS: [&str; 9] =
    ["admin", "config", "dispatch", "ingest", "metrics", "replication", "server", "subscribe", "worker"];

/// Maps each node to its dependencies, each with the source location of its first use.
type Graph = BTreeMap<String, BTreeMap<String, String>>;

/// Checks the packages in the output of `cargo metadata`. `files` are the project's files, relative to `root`.
pub fn check(metadata: &Value, root: &Path, files: &[PathBuf]) -> Vec<String> {
    fn items<'a>(value: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
        value[key].as_array().into_iter().flatten()
    }
    let text = |value: &Value, key: &str| value[key].as_str().unwrap_or_default().to_owned();
    let mut crates = Graph::new();
    let mut violations = Vec::new();
    for package in items(metadata, "packages") {
        // Cargo itself allows cycles through dev-dependencies.
        let used = items(package, "dependencies").map(|used| (text(used, "name"), text(package, "manifest_path")));
        crates.insert(text(package, "name"), used.collect());
        let paths = items(package, "dependencies").filter(|used| used["kind"] != "dev").map(|used| text(used, "path"));
        violations.extend(paths.filter_map(|used| upward(root, &text(package, "manifest_path"), &used)));
        if COMPONENTS.contains(&text(package, "name").trim_start_matches("eventstream-")) {
            continue;
        }
        for target in
            items(package, "targets").filter(|target| target["kind"][0] == "lib" || target["kind"][0] == "bin")
        {
            let path = PathBuf::from(text(target, "src_path"));
            let path = path.strip_prefix(root).unwrap_or(&path);
            let Some(directory) = path.parent().filter(|_| path.ends_with("lib.rs") || path.ends_with("main.rs"))
            else {
                continue;
            };
            let read = |file: &Path| std::fs::read_to_string(root.join(file)).unwrap_or_default();
            let is_source =
                |file: &&PathBuf| file.starts_with(directory) && file.extension().is_some_and(|it| it == "rs");
            let sources = files.iter().filter(is_source).map(|file| (file.as_path(), read(file)));
            violations.extend(cycles(&modules(directory, &read(path), sources)));
        }
    }
    violations.extend(cycles(&crates));
    violations
}

fn upward(root: &Path, manifest: &str, used: &str) -> Option<String> {
    let layer = |path| LAYERS.iter().position(|layer| Path::new(path).starts_with(root.join("engine").join(layer)));
    (layer(used)? > layer(manifest)?).then(|| format!("{manifest}: depends on {used}, which is in a higher layer"))
}

/// Builds the dependency graph of the top-level modules of the crate in `directory`. `root` is the source text of the
/// crate root.
fn modules<'a>(directory: &Path, root: &str, sources: impl Iterator<Item = (&'a Path, String)>) -> Graph {
    let owners = owners(&code(root));
    let mut graph = Graph::new();
    for (file, text) in sources {
        let path = file.strip_prefix(directory).unwrap_or(file).with_extension("");
        let segments: Vec<&str> = path.iter().filter_map(|part| part.to_str()).filter(|part| *part != "mod").collect();
        let is_exempt = |segment: &&str| ["tests", "models"].contains(segment);
        let Some(module) = segments.first().filter(|_| !segments.iter().any(is_exempt)) else { continue };
        let text = code(text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default());
        let supers = "super::".repeat(segments.len());
        for (position, prefix) in
            ["crate::", "use crate as ", &supers].into_iter().flat_map(|prefix| text.match_indices(prefix))
        {
            let (before, path) = (&text[..position], &text[position + prefix.len()..]);
            if before.trim_end().trim_end_matches("use").trim_end().ends_with("#[cfg(test)]") {
                continue;
            }
            // A glob import or an alias of the crate root can reach any module. An indented `use super::*` is inside an
            // inline module, so it refers to the same file.
            let is_indented = before.rsplit('\n').next().is_some_and(|line| line.starts_with(' '));
            let is_wildcard = prefix.ends_with("as ") || path.starts_with('*');
            if is_wildcard && is_indented && prefix == supers {
                continue;
            }
            let names = if is_wildcard {
                owners.keys().map(String::as_str).collect()
            } else {
                Vec::from_iter(first_segments(path))
            };
            for used in names.into_iter().filter_map(|name| owners.get(name)) {
                let place = || format!("{}:{}", file.display(), before.matches('\n').count() + 1);
                if used != module {
                    graph.entry((*module).to_owned()).or_default().entry(used.clone()).or_insert_with(place);
                }
            }
        }
    }
    graph
}

/// Maps each name in a crate root to the top-level module that it belongs to. A module maps to itself, and an imported
/// item maps to the module that it is imported from.
fn owners(root: &str) -> BTreeMap<String, String> {
    let statements = || root.split(';').map(|statement| words(statement).collect::<Vec<_>>());
    let declared = |words: Vec<&str>| match words[..] {
        [.., "mod", name] => Some((name.to_owned(), name.to_owned())),
        _ => None,
    };
    let mut owners: BTreeMap<String, String> = statements().filter_map(declared).collect();
    for words in statements() {
        let mut path = words
            .into_iter()
            .skip_while(|word| *word != "use")
            .skip(1)
            .filter(|word| !["crate", "self"].contains(word));
        if let Some(module) = path.next().filter(|module| owners.contains_key(*module)) {
            path.for_each(|name| _ = owners.entry(name.to_owned()).or_insert_with(|| module.to_owned()));
        }
    }
    owners
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|ch: char| !ch.is_alphanumeric() && ch != '_').filter(|word| !word.is_empty())
}

/// Returns the first segment of the path that `text` starts with, or of each path in `{a::b, c::{d, e}}`.
fn first_segments(text: &str) -> impl Iterator<Item = &str> {
    let mut starts = vec![0];
    let mut depth = 0;
    for (position, ch) in text.char_indices() {
        match ch {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 1 && !text[position + 1..].trim_start().starts_with('}') => starts.push(position),
            _ => {}
        }
        if depth <= 0 {
            break;
        }
    }
    starts.into_iter().filter_map(|start| words(&text[start..]).next())
}

/// Reports the shortest cycle through each node, skipping nodes that are part of an already reported cycle.
fn cycles(graph: &Graph) -> Vec<String> {
    let mut described = BTreeSet::new();
    let mut violations = Vec::new();
    for start in graph.keys() {
        let Some(cycle) = shortest_cycle(graph, start).filter(|_| !described.contains(start)) else { continue };
        let edges = cycle.windows(2).map(|edge| format!("{} uses {} ({})", edge[0], edge[1], graph[edge[0]][edge[1]]));
        violations.push(format!("dependency cycle: {}", edges.collect::<Vec<_>>().join(", ")));
        described.extend(cycle);
    }
    violations
}

/// Searches breadth-first for a path from `start` back to itself.
fn shortest_cycle<'a>(graph: &'a Graph, start: &'a String) -> Option<Vec<&'a String>> {
    let mut seen = BTreeSet::new();
    let mut paths = std::collections::VecDeque::from([vec![start]]);
    while let Some(path) = paths.pop_front() {
        for next in graph.get(*path.last()?).into_iter().flat_map(BTreeMap::keys).filter(|next| seen.insert(*next)) {
            let longer = [&path[..], &[next]].concat();
            if next == start {
                return Some(longer);
            }
            paths.push_back(longer);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ROOT: &str = "mod a; pub mod b;\n#[doc(hidden)]\nmod c; pub use c::{Item, Other};";

    fn violations(sources: &[(&str, &str)]) -> Vec<String> {
        let sources = sources.iter().map(|(path, text)| (Path::new(*path), (*text).to_owned()));
        cycles(&modules(Path::new("src"), ROOT, sources))
    }

    #[test]
    fn a_crate_may_use_its_own_layer_and_lower_ones() {
        let is_upward = |used| super::upward("/r".as_ref(), "/r/engine/store/a/Cargo.toml", used).is_some();
        assert_eq!(
            ["/r/engine/common/b", "/r/engine/store/b", "/r/engine/pipeline/b"].map(is_upward),
            [false, false, true]
        );
    }

    #[test]
    fn a_cycle_is_found_however_the_path_is_written() {
        let uses_of_c = [
            "use crate::c::X;",
            "use super::super::c;",
            "use crate::{b::{X, Y}, c::Z,};",
            "fn f(_: crate::Item) {}",
            "use crate::*;",
            "use crate as root;",
        ];
        for text in uses_of_c {
            let found = violations(&[("src/a/x.rs", text), ("src/c/mod.rs", "\nuse super::a;")]);
            assert_eq!(found, ["dependency cycle: a uses c (src/a/x.rs:1), c uses a (src/c/mod.rs:2)"], "{text}");
        }
        let long = [("src/a.rs", "crate::b::f()"), ("src/b.rs", "crate::c::f()"), ("src/c.rs", "crate::a::f()")];
        assert_eq!(violations(&long).len(), 1);
    }

    #[test]
    fn comments_tests_and_inner_modules_add_no_edge() {
        for source in [
            ("src/a.rs", "// crate::c\nconst S: &str = \"crate::c\";"),
            ("src/a.rs", "#[cfg(test)]\nmod tests {\nuse crate::c; }"),
            ("src/a.rs", "#[cfg(test)]\nuse crate::c;"),
            ("src/a.rs", "mod inline {\n    use super::*;\n}"),
            ("src/a/tests.rs", "use crate::c;"),
            ("src/a/x.rs", "use super::c; use crate::{b::{x, c},}; c"),
        ] {
            assert_eq!(violations(&[source, ("src/c.rs", "use crate::a;")]), [""; 0], "{source:?}");
        }
    }

    #[test]
    fn a_cycle_of_crates_is_found() {
        let package = |name, used| json!({"name": name, "manifest_path": name, "dependencies": [{"name": used}]});
        let check = |last| check(&json!({"packages": [package("a", "b"), package("b", last)]}), Path::new(""), &[]);
        assert_eq!(check("a"), ["dependency cycle: a uses b (a), b uses a (b)"]);
        assert_eq!(check("serde"), [""; 0]);
    }
}
