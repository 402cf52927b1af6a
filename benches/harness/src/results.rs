//! Stores the latest measurement of each case, in one JSON file per benchmark.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use eventstream_support::{Error, Result};
use serde_json::{Value, json};

use super::RESULTS_DIRECTORY;
use super::row::Row;
use super::setting::Setting;

/// The benchmarks that can store results. `bench recipes` measures cases of `jobs`.
pub const BENCHMARKS: [&str; 10] =
    ["jobs", "overload", "e2e", "gateway", "clients", "core", "growth", "storage", "restart", "micro"];

/// The details that a reader needs to reproduce a case.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Notes {
    /// Names and versions of the third-party software.
    pub versions: Vec<String>,
    /// Sentences in Markdown that describe the load and each candidate's settings.
    pub settings: Vec<String>,
}

/// The results of one case.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Measurement {
    pub case: String,
    pub setting: Setting,
    pub notes: Notes,
    pub rows: Vec<Row>,
}

impl Measurement {
    /// Serializes the measurement with one row per line, which keeps diffs short.
    fn to_text(&self) -> String {
        let (Setting { date, commit, machine, load }, Notes { versions, settings }) = (&self.setting, &self.notes);
        let run = json!({
            "date": date, "commit": commit, "machine": machine, "load": load, "versions": versions, "settings": settings,
        });
        let rows: Vec<String> = self.rows.iter().map(|row| format!("  {}", row.to_json())).collect();
        format!("{{\"case\": {}, \"run\": {run}, \"rows\": [\n{}\n]}}", json!(self.case), rows.join(",\n"))
    }

    fn of_json(value: &Value) -> Option<Self> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let run = &value["run"];
        let list = |key: &str| run[key].as_array()?.iter().map(text).collect::<Option<Vec<_>>>();
        let [date, commit, machine, load] = ["date", "commit", "machine", "load"].map(|key| text(&run[key]));
        Some(Self {
            case: text(&value["case"])?,
            setting: Setting { date: date?, commit: commit?, machine: machine?, load: load? },
            notes: Notes { versions: list("versions")?, settings: list("settings")? },
            rows: value["rows"].as_array()?.iter().map(Row::of_json).collect::<Option<_>>()?,
        })
    }
}

/// The stored measurements of all benchmarks.
pub struct Results(pub Vec<(&'static str, Vec<Measurement>)>);

impl Results {
    pub fn read(root: &Path) -> Result<Self> {
        BENCHMARKS.into_iter().map(|benchmark| Ok((benchmark, read(root, benchmark)?))).collect::<Result<_>>().map(Self)
    }

    /// Returns the measurement of a case, given as `benchmark/case`.
    pub fn find(&self, path: &str) -> Option<&Measurement> {
        let (benchmark, case) = path.split_once('/')?;
        let (_, measurements) = self.0.iter().find(|(name, _)| *name == benchmark)?;
        measurements.iter().find(|measurement| measurement.case == case)
    }
}

fn file(root: &Path, benchmark: &str) -> PathBuf {
    root.join(RESULTS_DIRECTORY).join(format!("{benchmark}.json"))
}

fn read(root: &Path, benchmark: &str) -> Result<Vec<Measurement>> {
    let path = file(root, benchmark);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.map_err(|error| Error::of_io(&path.to_string_lossy(), &error))?,
    };
    let invalid = |why: String| Error::failed(format!("{}: {why}", path.display()));
    let cases: Vec<Value> = serde_json::from_str(&text).map_err(|error| invalid(error.to_string()))?;
    let parse = |case| Measurement::of_json(case).ok_or_else(|| invalid(format!("case {} is invalid", case["case"])));
    cases.iter().map(parse).collect()
}

/// Replaces the stored measurements for the cases in `new`. Measurements for other cases in `all_cases` are kept.
pub fn update(root: &Path, benchmark: &str, new: &[Measurement], all_cases: &[&str]) -> Result<()> {
    let old = read(root, benchmark)?;
    let latest = |case: &&str| new.iter().chain(&old).find(|measurement| measurement.case == *case);
    let cases: Vec<String> = all_cases.iter().filter_map(latest).map(Measurement::to_text).collect();
    let path = file(root, benchmark);
    fs::write(&path, format!("[\n{}\n]\n", cases.join(",\n")))
        .map_err(|error| Error::of_io(&path.to_string_lossy(), &error))
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::row::Better;

    /// Builds a measurement of the `CPU` metric from our value and each baseline's values.
    pub fn measurement(case: &str, date: &str, ours: f64, baselines: &[(&str, &[f64])]) -> Measurement {
        let row =
            |(name, theirs): &(&str, &[f64])| Row::of_rounds((case, "CPU", "ns"), &[ours], name, theirs, Better::Less);
        Measurement {
            case: case.into(),
            setting: Setting { date: date.into(), commit: "abc".into(), machine: "Z80".into(), load: "0".into() },
            notes: Notes { versions: vec!["peer 1.0".into()], settings: vec!["A \"flood\".".into()] },
            rows: baselines.iter().map(row).collect(),
        }
    }

    #[test]
    fn an_update_keeps_other_cases_and_deletes_removed_ones() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::create_dir_all(root.join(RESULTS_DIRECTORY)).unwrap();
        let on = |case, date| measurement(case, date, 1.0, &[("peer", &[2.0])]);
        update(root, "e2e", &[on("a", "Monday"), on("b", "Monday"), on("c", "Monday")], &["a", "b", "c"]).unwrap();
        update(root, "e2e", &[on("a", "Friday")], &["a", "c", "d"]).unwrap();
        assert_eq!(read(root, "e2e").unwrap(), [on("a", "Friday"), on("c", "Monday")]);
        fs::write(file(root, "e2e"), r#"[{"case": "a"}]"#).unwrap();
        let error = update(root, "e2e", &[], &["a"]).unwrap_err().to_string();
        assert!(error.contains("e2e.json: case \"a\" is invalid"), "{error}");
    }
}
