//! Names the machine and commit of a table's figures. Cases can be measured separately, so there may be several.

use super::results::Measurement;

/// The distinct machines and commits of a table, each with its cases, in order of appearance.
#[derive(Default)]
pub struct Runs(Vec<(String, Vec<String>)>);

impl Runs {
    /// Records that the table has a figure from `measurement`.
    pub fn add(&mut self, Measurement { case, setting, .. }: &Measurement) {
        let run = format!("{}, at commit {}", setting.machine, setting.commit);
        let case = format!("`{case}`");
        match self.0.iter_mut().find(|(known, _)| *known == run) {
            Some((_, cases)) if cases.contains(&case) => {}
            Some((_, cases)) => cases.push(case),
            None => self.0.push((run, vec![case])),
        }
    }

    /// Returns the paragraph that follows the table.
    pub fn legend(&self) -> String {
        match &self.0[..] {
            [] => String::new(),
            [(run, _)] => format!("\nMeasured on {run}.\n"),
            runs => {
                let parts = Vec::from_iter(runs.iter().map(|(run, cases)| format!("{} on {run}", cases.join(", "))));
                format!("\n**These figures come from different commits or machines:** {}.\n", parts.join("; "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::measurement;

    #[test]
    fn figures_from_another_commit_are_pointed_out() {
        let mut cases = ["a", "b", "a", "c"].map(|case| measurement(case, "Monday", 4.0, &[]));
        cases[3].setting.commit = "def".into();
        let mut runs = Runs::default();
        cases[..3].iter().for_each(|case| runs.add(case));
        assert_eq!(runs.legend(), "\nMeasured on Z80, at commit abc.\n");
        runs.add(&cases[3]);
        let expected = "machines:** `a`, `b` on Z80, at commit abc; `c` on Z80, at commit def.\n";
        assert!(runs.legend().ends_with(expected), "{}", runs.legend());
    }
}
