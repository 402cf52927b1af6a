//! Finds the materialized views that an insert reaches, and turns their queries and the constraints into dry runs.
//!
//! It parses `create_table_query`, which the server prints in a normalized form with qualified names.

use std::fmt;

use super::errors::Error;
use super::server::{Server, quote, unquote};

/// Maximum length of a chain of views. It ends the search if the views form a cycle.
const DEPTH_MAX: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    pub database: String,
    pub table: String,
}

impl Name {
    /// Reads the qualified name at the start of `text`. Returns it, and the text after it.
    fn parse(text: &str) -> Option<(Self, &str)> {
        fn identifier(text: &str) -> Option<(String, &str)> {
            let end = text.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').unwrap_or(text.len());
            if end > 0 { Some((text[..end].to_owned(), &text[end..])) } else { unquote(text, '`') }
        }
        let (database, rest) = identifier(text)?;
        let (table, rest) = identifier(rest.strip_prefix('.')?)?;
        Some((Self { database, table }, rest))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", quote(&self.database, '`'), quote(&self.table, '`'))
    }
}

/// A query with a gap where it reads its source table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    before: String,
    after: String,
}

impl Query {
    /// Cuts the first use of `source` out of a view's `SELECT`. Returns `None` if there is another, which would read the
    /// stored rows instead of the inserted ones.
    fn of(select: &str, source: &Name) -> Option<Self> {
        let uses = [" FROM ", " JOIN "].into_iter().flat_map(|keyword| select.match_indices(keyword));
        let names = uses.filter_map(|(start, keyword)| Name::parse(&select[start + keyword.len()..]));
        if names.filter(|(name, _)| name == source).count() > 1 {
            return None;
        }
        select.match_indices(" FROM ").find_map(|(start, _)| {
            let (name, rest) = Name::parse(&select[start + " FROM ".len()..]).filter(|(name, _)| name == source)?;
            let alias =
                if rest.starts_with(" AS ") { String::new() } else { format!(" AS {}", quote(&name.table, '`')) };
            Some(Self { before: format!("{} FROM (", &select[..start]), after: format!("){alias}{rest}") })
        })
    }

    fn selecting(columns: &str) -> Self {
        Self { before: format!("SELECT {columns} FROM ("), after: ")".to_owned() }
    }

    pub fn reading(&self, rows: String) -> String {
        [&*self.before, &rows, &self.after].concat()
    }

    fn after(&self, source: &Self) -> Self {
        Self { before: [&*self.before, &source.before].concat(), after: [&*source.after, &self.after].concat() }
    }
}

#[derive(Default)]
pub struct Views {
    pub exist: bool,
    /// The table and each view that the user may see, with a query that fails if it would refuse an inserted row.
    pub queries: Vec<(Name, Query)>,
    /// The reasons why a repeated insert could be counted twice.
    pub risks: Vec<String>,
    /// Whether an insert reaches a replicated table.
    has_replicas: bool,
    /// The tables of views that keep their rows on one server.
    unreplicated: Vec<Name>,
}

impl Views {
    pub fn of(server: &Server, table: Name) -> Result<Self, Error> {
        let mut views = Self::default();
        views.visit(server, &table, &table, Some(Query::default()), 0)?;
        Ok(views)
    }

    /// Warns about the views that miss the inserts of other replicas, because only an insert on its own server runs one.
    pub fn replica_warnings(&self) -> impl Iterator<Item = String> {
        self.unreplicated.iter().filter(|_| self.has_replicas).map(|name| {
            format!(
                "{name} is not replicated, so on each replica it totals only that replica's inserts; recreate it with \
                 a Replicated engine, as `eventstream-gateway schema --cluster` does"
            )
        })
    }

    /// Adds a table, and everything that reads it. `input` computes the rows that `writer` sends to it.
    fn visit(
        &mut self,
        server: &Server,
        name: &Name,
        writer: &Name,
        input: Option<Query>,
        depth: usize,
    ) -> Result<(), Error> {
        let Some((definition, readers)) = self.definition(server, name)? else { return Ok(()) };
        let checks: String = constraints(&definition)
            .map(|check| format!(", throwIf(NOT ({check}), {})", quote(&format!("violates CHECK {check}"), '\'')))
            .collect();
        if depth > 0
            || !checks.is_empty()
            || [" MATERIALIZED ", " DEFAULT "].iter().any(|kind| definition.contains(kind))
        {
            let checked = Query::selecting(&format!("*{checks}"));
            self.queries.extend(input.as_ref().map(|input| (writer.clone(), checked.after(input))));
        }
        if is_replicated(&definition) {
            self.has_replicas = true;
        } else if depth > 0 && engine(&definition).ends_with("MergeTree") {
            self.unreplicated.push(name.clone());
        }
        if !deduplicates(&definition) {
            let prefix = if is_replicated(&definition) { "" } else { "non_" };
            self.risks.push(format!(
                "{name} does not deduplicate inserts, so totals in materialized views can count a repeated insert \
                 twice; set {prefix}replicated_deduplication_window = 1000 for its table"
            ));
        }
        self.exist |= !readers.is_empty();
        for view in readers.into_iter().filter(|_| depth < DEPTH_MAX) {
            let Some((definition, _)) = self.definition(server, &view)? else { continue };
            let Some((_, rest)) = definition.strip_prefix("CREATE MATERIALIZED VIEW ").and_then(Name::parse) else {
                continue;
            };
            let target = rest.strip_prefix(" TO ").and_then(Name::parse).map_or(view.clone(), |(target, _)| target);
            let select = [" AS SELECT ", " AS WITH ", " AS (SELECT "].iter().filter_map(|start| rest.find(start)).min();
            let select = select.map_or("", |start| &rest[start + " AS ".len()..]);
            let query = Query::of(select, name);
            if query.is_none() {
                self.risks.push(format!("cannot find the rows that {view} refuses with dry runs"));
            }
            let mut query = query.zip(input.as_ref()).map(|(query, input)| query.after(input));
            if query.is_some() {
                // A view with its own table describes the stored types, not those of its query.
                let result = if target == view { format!("({select})") } else { view.to_string() };
                let casts = casts(server, &result, &target).or_else(Error::or_default)?;
                query = query.map(|query| casts.after(&query));
            }
            self.visit(server, &target, &view, query, depth + 1)?;
        }
        Ok(())
    }

    /// Returns the statement that created a table or view, and the views that read it.
    fn definition(&mut self, server: &Server, name: &Name) -> Result<Option<(String, Vec<Name>)>, Error> {
        let rows: Vec<[String; 3]> = server.select(&format!(
            "SELECT create_table_query, reader_database, reader FROM system.tables LEFT ARRAY JOIN \
             dependencies_database AS reader_database, dependencies_table AS reader WHERE database = {} AND name = {}",
            quote(&name.database, '\''),
            quote(&name.table, '\''),
        ))?;
        let Some([definition, ..]) = rows.first().cloned() else {
            self.risks.push(format!("cannot check how {name} treats a repeated insert; grant the user SHOW on it"));
            return Ok(None);
        };
        let readers = rows.into_iter().map(|[_, database, table]| Name { database, table });
        Ok(Some((definition, readers.filter(|name| !name.table.is_empty()).collect())))
    }
}

/// Returns the name, type, kind of default and expression of each column, except for aliases, which an insert never
/// evaluates.
pub fn describe(server: &Server, table: impl fmt::Display) -> Result<Vec<[String; 4]>, Error> {
    let columns = server.select(&format!("DESCRIBE TABLE {table}"))?;
    Ok(columns.into_iter().filter(|[_, _, default, _]| default != "ALIAS").collect())
}

/// Returns the value of a column that an insert omits.
pub fn computed([name, kind, _, expression]: &[String; 4]) -> String {
    let (name, kind) = (quote(name, '`'), quote(kind, '\''));
    match &**expression {
        "" => format!("defaultValueOfTypeName({kind}) AS {name}"),
        _ => format!("CAST({expression}, {kind}) AS {name}"),
    }
}

/// Returns the conversions and defaults that the server applies between a view's result and its target table.
fn casts(server: &Server, result: &str, target: &Name) -> Result<Query, Error> {
    let (produced, stored) = (describe(server, result)?, describe(server, target)?);
    let cast = |column @ [name, to, ..]: &[String; 4]| {
        let quoted = quote(name, '`');
        match produced.iter().find(|[other, ..]| other == name) {
            None => computed(column),
            Some([_, from, ..]) if from == to => quoted,
            Some(_) => format!("CAST({quoted}, {}) AS {quoted}", quote(to, '\'')),
        }
    };
    Ok(Query::selecting(&stored.iter().map(cast).collect::<Vec<_>>().join(", ")))
}

/// Returns the expressions of a table's `CHECK` constraints.
fn constraints(definition: &str) -> impl Iterator<Item = &str> {
    definition.split(", CONSTRAINT ").skip(1).filter_map(|constraint| {
        let (_, check) = constraint.split_once(" CHECK ")?;
        let (mut rest, mut depth) = (check, 0);
        loop {
            rest = &rest[rest.find(['\'', '`', '(', ')', '[', ']', ',']).unwrap_or(rest.len())..];
            match rest.chars().next() {
                Some(mark @ ('\'' | '`')) => {
                    rest = unquote(rest, mark)?.1;
                    continue;
                }
                Some('(' | '[') => depth += 1,
                Some(')' | ']') if depth > 0 => depth -= 1,
                Some(',') if depth > 0 => {}
                _ => return Some(&check[..check.len() - rest.len()]),
            }
            rest = &rest[1..];
        }
    })
}

fn engine(definition: &str) -> &str {
    definition.split_once(" ENGINE = ").and_then(|(_, rest)| rest.split([' ', '(']).next()).unwrap_or_default()
}

fn is_replicated(definition: &str) -> bool {
    ["Replicated", "Shared"].iter().any(|prefix| engine(definition).starts_with(prefix))
}

/// Returns whether a table ignores an insert with a known token, or stores nothing.
fn deduplicates(definition: &str) -> bool {
    let after = |text| definition.split_once(text).map(|(_, rest)| rest);
    let has_window = |setting| after(setting).map(|value| !value.starts_with('0'));
    if is_replicated(definition) {
        return has_window(" replicated_deduplication_window = ") != Some(false);
    }
    engine(definition) == "Null" || has_window(" non_replicated_deduplication_window = ") == Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_source_table_is_replaced() {
        let source = Name { database: "a".to_owned(), table: "b`c".to_owned() };
        for (select, expected) in [
            (r"SELECT x FROM a.`b\`c` GROUP BY x", Some(r"SELECT x FROM (R) AS `b\`c` GROUP BY x")),
            (
                r"WITH (SELECT 1 FROM a.b) AS y SELECT t.x FROM a.`b\`c` AS t",
                Some("WITH (SELECT 1 FROM a.b) AS y SELECT t.x FROM (R) AS t"),
            ),
            ("SELECT x FROM a.b", None),
        ] {
            assert_eq!(Query::of(select, &source).map(|query| query.reading("R".to_owned())).as_deref(), expected);
        }
    }

    #[test]
    fn a_constraint_ends_at_the_next_entry_of_the_list() {
        let definition = "CREATE TABLE a.b (`x` String, CONSTRAINT c CHECK x IN ('a)', 'b'), CONSTRAINT d ASSUME 1, \
                          CONSTRAINT e CHECK has([1, 2], x)) ENGINE = Null";
        assert!(constraints(definition).eq(["x IN ('a)', 'b')", "has([1, 2], x)"]));
    }

    #[test]
    fn only_tables_with_a_window_deduplicate() {
        for (engine, expected) in [
            ("SummingMergeTree ORDER BY a", false),
            ("MergeTree ORDER BY a SETTINGS non_replicated_deduplication_window = 0", false),
            ("MergeTree ORDER BY a SETTINGS non_replicated_deduplication_window = 100", true),
            ("ReplicatedMergeTree('a', 'b') ORDER BY a", true),
            ("ReplicatedMergeTree('a', 'b') ORDER BY a SETTINGS replicated_deduplication_window = 0", false),
        ] {
            assert_eq!(deduplicates(&format!("CREATE TABLE a.b (`a` UInt8) ENGINE = {engine}")), expected, "{engine}");
        }
    }
}
