//! The table of interfaces, which also preserves the names across restarts.
//!
//! Its last lines are comments that report failures to the engine: see `freshness` in `eventstream-lookup`.
//!
//! **Invariant**: the engine can read the file whatever a router sends, because it would not start with a broken one.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use eventstream_text::replace::{self, Access};

use super::Poll;

const HEADER: &str = "exporter,index,name,description,speed\n";
const EXPIRES: &str = "# eventstream-expires: ";
/// The limit of SNMP's `DisplayString`. It also keeps a cell within the engine's 1,024 bytes.
pub const TEXT_BYTES_MAX: usize = 255;

pub struct Interface {
    pub index: u32,
    pub name: Vec<u8>,
    pub description: Vec<u8>,
    pub bits_per_s: Option<u64>,
    /// Whether an error has hidden the name, the description and the speed. The table then keeps its last value.
    pub is_unread: [bool; 3],
}

pub struct Interfaces {
    pub all: Vec<Interface>,
    /// The errors of optional columns.
    pub errors: Vec<String>,
}

#[derive(Default, PartialEq)]
struct RouterRows {
    lines: String,
    /// `None` before the first poll. A successful one has the errors of optional columns.
    outcome: Option<Result<Vec<String>, String>>,
}

pub struct Table {
    routers: BTreeMap<IpAddr, RouterRows>,
    /// Whether the rows of the previous file have been read.
    is_restored: bool,
}

impl Table {
    pub fn new(exporters: impl Iterator<Item = IpAddr>, path: &Path) -> Self {
        let mut table = Self { routers: exporters.map(|it| (it, RouterRows::default())).collect(), is_restored: false };
        // `save` tries again, and reports the error.
        let _ = table.restore(path);
        table
    }

    /// Records a poll. Returns whether it has changed anything.
    pub fn update(&mut self, exporter: IpAddr, poll: Poll) -> bool {
        let old = self.routers.entry(exporter).or_default();
        let known = BTreeMap::from_iter(old.lines.lines().filter_map(parse_row));
        let line = |Interface { index, name, description, bits_per_s, is_unread }: &Interface| {
            let new = [cell(name), cell(description), bits_per_s.map(|speed| speed.to_string()).unwrap_or_default()];
            let [name, description, speed] =
                [0, 1, 2].map(|at| known.get(index).filter(|_| is_unread[at]).map_or(&*new[at], |cells| cells[at]));
            // The quotes around the first cell stop the engine from taking a `|` in descriptions for the separator.
            format!("\"{exporter}\",{index},{name},{description},{speed}\n")
        };
        let lines = poll.as_ref().map_or_else(|_| old.lines.clone(), |found| found.all.iter().map(line).collect());
        let new = RouterRows { lines, outcome: Some(poll.map(|found| found.errors)) };
        std::mem::replace(old, new) != *old
    }

    /// Returns the routers that have been polled, and whether that last succeeded.
    pub fn outcomes(&self) -> impl Iterator<Item = (IpAddr, bool)> {
        self.routers.iter().filter_map(|(exporter, rows)| Some((*exporter, rows.outcome.as_ref()?.is_ok())))
    }

    /// Takes the previous file's rows for the routers that have none yet.
    fn restore(&mut self, path: &Path) -> io::Result<()> {
        let text = match fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        if !(text.is_empty() || text.starts_with(HEADER) && text.contains(EXPIRES)) {
            return Err(io::Error::other("the gateway has not written this file, and does not replace it"));
        }
        let mut old = BTreeMap::<IpAddr, String>::new();
        for line in text.lines() {
            if let Some(exporter) = line.split(',').next().and_then(|cell| cell.trim_matches('"').parse().ok()) {
                old.entry(exporter).or_default().extend([line, "\n"]);
            }
        }
        for (exporter, rows) in self.routers.iter_mut().filter(|(_, rows)| rows.lines.is_empty()) {
            rows.lines = old.remove(exporter).unwrap_or_default();
        }
        self.is_restored = true;
        Ok(())
    }

    /// Replaces the file atomically. The engine reports it as stale after `lifetime`.
    pub fn save(&mut self, path: &Path, lifetime: Duration) -> io::Result<()> {
        if !self.is_restored {
            self.restore(path)?;
        }
        let mut text = HEADER.to_owned();
        text.extend(self.routers.values().map(|rows| &*rows.lines));
        for (exporter, rows) in &self.routers {
            if let Some(Err(error)) = &rows.outcome {
                let error = error.replace(char::is_control, " ");
                text += &format!("# eventstream-stale: Router {exporter} cannot be polled at {error}\n");
            }
        }
        text += &format!("{EXPIRES}{}\n", (UNIX_EPOCH.elapsed().unwrap_or_default() + lifetime).as_secs());
        // The engine may run as another user, so the umask must not apply.
        if let Some(directory) = path.parent().filter(|directory| !directory.exists()) {
            fs::create_dir_all(directory)?;
            fs::set_permissions(directory, Permissions::from_mode(0o755))?;
        }
        replace::replace(&Access::Public, path, text.as_bytes())
    }
}

/// Returns a row's index, and the following cells with their quotes.
fn parse_row(line: &str) -> Option<(u32, [&str; 3])> {
    let mut is_quoted = false;
    let mut cells = line.split(|letter| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    });
    Some((cells.nth(1)?.parse().ok()?, [cells.next()?, cells.next()?, cells.next()?]))
}

/// Quotes a router's text, on one line.
fn cell(bytes: &[u8]) -> String {
    let is_invisible = |letter: char| letter.is_control() || matches!(letter, '\u{feff}' | '\u{200b}');
    // Bytes that are not UTF-8 are read as Latin-1, as the decoders do.
    let letters =
        bytes.utf8_chunks().flat_map(|it| it.valid().chars().chain(it.invalid().iter().copied().map(char::from)));
    let text = String::from_iter(letters).replace(is_invisible, " ").replace('"', "\"\"");
    let text = text.trim();
    // The engine refuses a spreadsheet's failed formula, such as `#REF!`, which can end up in a router's configuration.
    let is_formula = text.starts_with('#') && !text.contains(|letter: char| letter == ' ' || letter.is_lowercase());
    format!("\"{}\"", if is_formula { text.trim_end_matches(['!', '?']) } else { text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unread_cell_keeps_its_value_across_a_restart() {
        let (file, exporter) = (tempfile::NamedTempFile::new().unwrap(), IpAddr::from([192, 0, 2, 1]));
        for (text, is_unread) in [("a\",b", [true; 3]), ("new", [false, true, false])] {
            let all =
                vec![Interface { index: 7, name: text.into(), description: text.into(), bits_per_s: None, is_unread }];
            let mut table = Table::new([exporter].into_iter(), file.path());
            table.update(exporter, Ok(Interfaces { all, errors: Vec::new() }));
            table.save(file.path(), Duration::ZERO).unwrap();
        }
        assert_eq!(fs::read_to_string(&file).unwrap().lines().nth(1), Some(r#""192.0.2.1",7,"new","a"",b","#));
    }

    #[test]
    fn the_operators_own_table_is_not_replaced() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, HEADER).unwrap();
        assert!(Table::new(std::iter::empty(), file.path()).save(file.path(), Duration::ZERO).is_err());
        assert_eq!(fs::read_to_string(&file).unwrap(), HEADER);
    }
}
