//! Runs ruff on new Python files, and `mypy --strict` on those that are not tests.

use std::path::{Path, PathBuf};

use eventstream_support::process::{shown, target_directory, visible, workspace_root};
use eventstream_support::python::Package;
use eventstream_support::{Error, Result};

use crate::outcome::Outcome;
use crate::setup::{Installer, Purpose};
use crate::tidy;

const RUFF: &str = "ruff==0.17.9";
const MYPY: &str = "mypy==2.5.0";
/// Path of the list of Python files that predate these checks and are exempt from them.
const EXEMPT: &str = ".ci/python-exempt.txt";

pub fn check(installer: Installer) -> Result<Outcome> {
    let root = workspace_root();
    let exempt = std::fs::read_to_string(root.join(EXEMPT)).map_err(|error| Error::of_io(EXEMPT, &error))?;
    let files = new_files(tidy::files(&root), &exempt);
    if files.is_empty() {
        println!("    Every Python file is listed in {EXEMPT}.");
        return Ok(Outcome::pass());
    }
    let cache = target_directory()?.join("python/cache");
    let check = |requirement: &str, arguments: &[&str], files: &[&PathBuf]| {
        let package = match package(requirement, installer) {
            Ok(package) => package,
            Err(error) => return Outcome::skip(format!("{requirement}: {error}")),
        };
        let mut command = package.python();
        command.args(arguments).args(files).current_dir(&root).env("MYPYPATH", "clients/python");
        command.env("RUFF_CACHE_DIR", cache.join("ruff")).env("MYPY_CACHE_DIR", cache.join("mypy"));
        println!("    {}", shown(&command));
        visible(&mut command).map_or_else(|error| Outcome::failure(error.to_string()), |()| Outcome::pass())
    };
    let mut outcome = check(RUFF, &["-m", "ruff", "check"], &Vec::from_iter(&files));
    // One at a time, because mypy rejects two scripts with the same name. Imported files are used for their types only.
    for source in files.iter().filter(|file| !is_test(file)) {
        outcome += check(MYPY, &["-m", "mypy", "--strict", "--follow-imports=silent"], &[source]);
    }
    Ok(outcome)
}

/// Returns a pinned package, which it downloads if necessary and allowed.
pub(super) fn package(requirement: &str, installer: Installer) -> Result<Package> {
    match Package::find(requirement)? {
        Some(package) => Ok(package),
        None if installer.is_allowed => installer.ensure(&[Purpose::Pip]).and_then(|()| Package::install(requirement)),
        None => Err(Error::Prerequisites("not downloaded yet; `cargo xtask test` downloads it".into())),
    }
}

fn new_files(mut files: Vec<PathBuf>, exempt: &str) -> Vec<PathBuf> {
    files.retain(|file| file.extension().is_some_and(|extension| extension == "py"));
    files.retain(|file| !exempt.lines().any(|line| Path::new(line) == file));
    files
}

fn is_test(file: &Path) -> bool {
    file.iter().any(|part| part == "tests")
        || file.file_name().is_some_and(|name| name.to_string_lossy().starts_with("test_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unlisted_python_files_are_checked_and_tests_need_no_types() {
        let files = ["a/old.py", "a/new.py", "a/lib.rs", "a/tests/fake.py", "a/test_new.py"].map(PathBuf::from);
        let new = new_files(files.into(), "# comment\na/old.py\n");
        assert_eq!(new, ["a/new.py", "a/tests/fake.py", "a/test_new.py"].map(PathBuf::from));
        assert_eq!(new.iter().map(|file| is_test(file)).collect::<Vec<_>>(), [false, true, true]);
    }
}
