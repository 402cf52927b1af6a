//! Rewrites ClickHouse statements for a cluster, so that one definition serves a single server and replicas.

/// The starts of the statements that can be rewritten. A name follows each.
const STATEMENTS: [&str; 5] =
    ["CREATE TABLE ", "CREATE VIEW ", "CREATE OR REPLACE VIEW ", "CREATE MATERIALIZED VIEW ", "ALTER TABLE "];

/// Makes each statement run on all servers of `cluster`, and replicates its table within each shard.
pub fn on_cluster(script: &str, cluster: &str) -> Result<String, String> {
    let lines = script.lines().filter(|line| !line.trim_start().starts_with("--"));
    let script = String::from_iter(lines.flat_map(|line| [line.trim_end(), "\n"]));
    let rewritten = |statement: &str| {
        rewrite(statement, cluster).ok_or_else(|| {
            format!(
                "cannot replicate `{}`: a statement must start with one of {}, and a plain name. Write its engine as in \
                 `ENGINE = MergeTree`, and `;` only at the end of its last line",
                statement.lines().next().unwrap_or_default(),
                STATEMENTS.map(str::trim).join(", ")
            )
        })
    };
    script.split(";\n").map(str::trim).filter(|statement| !statement.is_empty()).map(rewritten).collect()
}

fn rewrite(statement: &str, cluster: &str) -> Option<String> {
    let rest = STATEMENTS.iter().find_map(|start| statement.strip_prefix(start))?;
    let (name, body) = split_name(rest.trim_start_matches("IF NOT EXISTS "));
    if name.is_empty() || [";", "ON CLUSTER", "Replicated"].iter().any(|text| body.contains(text)) {
        return None;
    }
    let head = statement.strip_suffix(body)?;
    let body = match body.split_once("ENGINE = ").map(|(before, rest)| (before, split_name(rest))) {
        Some((before, (engine, rest))) if engine.ends_with("MergeTree") => {
            let rest = rest.trim_start_matches("()");
            let rest = rest.trim_start().strip_prefix('(').map_or(format!("){rest}"), |more| format!(", {more}"));
            let path = format!("/clickhouse/tables/{{shard}}/{{database}}/{}", name.rsplit('.').next()?);
            format!("{before}ENGINE = Replicated{engine}('{path}', '{{replica}}'{rest}")
        }
        None if body.contains("MergeTree") || head.starts_with("CREATE TABLE") => return None,
        // The next statement may need the change on every replica.
        None if head.starts_with("ALTER") && !body.contains("SETTING") => format!("{body} SETTINGS alter_sync = 2"),
        _ => body.to_owned(),
    };
    Some(format!("{head} ON CLUSTER '{cluster}'{};\n", body.replace("non_replicated_dedup", "replicated_dedup")))
}

fn split_name(text: &str) -> (&str, &str) {
    text.split_at(text.find(|it: char| !it.is_ascii_alphanumeric() && !"_.".contains(it)).unwrap_or(text.len()))
}

/// Validates a cluster's name, which can also be a macro.
pub fn cluster_name(name: &str) -> Result<String, &'static str> {
    let is_valid = !name.is_empty() && !name.contains(['\'', '\\']);
    is_valid.then(|| name.to_owned()).ok_or("use a name from system.clusters, without quotes or backslashes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_table_of_the_recipes_is_replicated() {
        for script in [
            include_str!("../../configs/recipes/flows-to-clickhouse/tables.sql"),
            include_str!("../../configs/recipes/syslog-to-clickhouse/tables.sql"),
        ] {
            let rewritten = on_cluster(script, "c").unwrap();
            assert_eq!(rewritten.matches("= Replicated").count(), script.matches("ENGINE").count());
            assert!(
                rewritten.split_terminator(";\n").all(|it| it.contains(" ON CLUSTER ") && !it.contains("non_repl"))
            );
        }
    }

    #[test]
    fn a_statement_is_rewritten_completely_or_refused() {
        assert_eq!(
            on_cluster("CREATE TABLE a.b(n Int8) ENGINE = SummingMergeTree(n)", "c").unwrap(),
            "CREATE TABLE a.b ON CLUSTER 'c'(n Int8) ENGINE = \
             ReplicatedSummingMergeTree('/clickhouse/tables/{shard}/{database}/b', '{replica}', n);\n"
        );
        for script in ["DROP TABLE a", "CREATE TABLE a engine=MergeTree", "ALTER TABLE a x; ALTER TABLE b x"] {
            assert!(on_cluster(script, "c").unwrap_err().contains(script));
        }
    }
}
