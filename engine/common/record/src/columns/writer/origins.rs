//! Orders the rows of a block by their origin, so that the texts which a search wants together share a frame.
//!
//! A *label* is the topic, or a column with few values. The rows are sorted by up to three:
//!
//! 1. A coarse label, such as the program, if it divides the rows of a sender into few parts. Similar texts then
//!    compress together, and a search for that label profits too.
//! 2. The *sender*: whichever of the topic and the columns in [`SENDER_KEYS`] has the most values. Without these, the
//!    label with the most values takes its place.
//! 3. The remaining label with the most values, which helps if there are few senders.
//!
//! **Invariant**: the order affects only the size of a block and the speed of searches. Readers do not know this rule.

use foldhash::{HashMap, HashSet};

use super::ColumnWriter;
use crate::columns::Kind;
use crate::columns::layout::Layout;

/// The fields that name the machine which an event comes from.
const SENDER_KEYS: [&[u8]; 3] = [b"hostname", b"host", b"source"];
/// Maximum number of values of a label that is not a sender.
const VALUES_MAX: usize = 1024;
/// Maximum number of values of a coarse label. A full block has about as many frames.
const COARSE_VALUES_MAX: usize = 32;
/// Maximum number of parts into which a coarse label may divide a sender's rows, on average.
const PARTS_MAX: usize = 3;
/// Maximum number of columns that are examined besides the senders, which bounds the cost for wide records.
const COLUMNS_MAX: usize = 12;

/// The origin of each row, and the rows of each column.
pub(super) struct Origins {
    /// The numbers of a row's coarse label, sender and last label.
    pub(super) rows: Vec<[u16; 3]>,
    layout: Layout,
    shapes: Vec<u32>,
}

struct Label {
    /// For each row, the number of its value in the order of appearance.
    codes: Vec<u16>,
    count: usize,
}

impl Label {
    /// Returns `None` unless there are from 2 to `count_max` distinct values.
    fn new(values: &[u64], count_max: usize) -> Option<Self> {
        let mut numbers = HashMap::default();
        let mut codes = Vec::with_capacity(values.len());
        for run in values.chunk_by(|one, other| one == other) {
            let next = numbers.len() as u16;
            codes.extend(std::iter::repeat_n(*numbers.entry(run[0]).or_insert(next), run.len()));
            (numbers.len() <= count_max).then_some(())?;
        }
        (numbers.len() > 1).then_some(Self { codes, count: numbers.len() })
    }

    fn is_coarse_for(&self, sender: &Self) -> bool {
        let parts = || HashSet::from_iter(self.codes.iter().zip(&sender.codes)).len();
        self.count <= COARSE_VALUES_MAX && self.count < sender.count && parts() <= PARTS_MAX * sender.count
    }
}

impl Origins {
    /// Returns `None` if nothing tells the rows apart. `topics` has a number for each row's topic.
    pub(super) fn find(writer: &mut ColumnWriter, topics: &[u64]) -> Option<Self> {
        let layout = Layout::parse(writer.splitter.table.layout())?;
        let mut origins = Self { rows: Vec::new(), layout, shapes: writer.shapes.values.all_narrow().to_vec() };
        let mut senders = Vec::from_iter(Label::new(topics, usize::MAX));
        let mut labels = Vec::new();
        let mut examined_count = 0;
        for (index, column) in writer.columns.iter_mut().enumerate().filter(|(_, column)| column.len() > 0) {
            let kind = origins.layout.columns[index].0;
            let is_sender = SENDER_KEYS.contains(&origins.layout.key(index));
            if !matches!(kind, Kind::Text | Kind::Ipv4) || !is_sender && examined_count == COLUMNS_MAX {
                continue;
            }
            examined_count += usize::from(!is_sender);
            let mut values = vec![0; origins.shapes.len()];
            origins.rows_of(index).zip(column.fingerprints()).for_each(|(row, value)| values[row] = value);
            match is_sender {
                true => senders.extend(Label::new(&values, usize::MAX)),
                false => labels.extend(Label::new(&values, VALUES_MAX.min(values.len() / 4))),
            }
        }
        senders.sort_by_key(|label| label.count);
        labels.sort_by_key(|label| label.count);
        let sender = senders.pop().or_else(|| labels.pop())?;
        let coarse = labels.iter().rposition(|label| label.is_coarse_for(&sender)).map(|at| labels.remove(at));
        let chosen = [coarse, Some(sender), labels.pop()];
        let origin = |row: usize| chosen.each_ref().map(|label| label.as_ref().map_or(0, |label| label.codes[row]));
        origins.rows = (0..origins.shapes.len()).map(origin).collect();
        Some(origins)
    }

    /// Returns the row of each value of a column.
    pub(super) fn rows_of(&self, column: usize) -> impl Iterator<Item = usize> {
        let includes = self.layout.shapes.iter().map(|shape| shape.members.iter().any(|member| member.1 == column));
        let includes = Vec::from_iter(includes);
        (0..self.shapes.len()).filter(move |row| includes[self.shapes[*row] as usize])
    }
}
