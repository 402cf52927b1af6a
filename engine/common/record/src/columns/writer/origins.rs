//! Orders the rows of a block by their origin, so that the texts which a search wants together share a frame.
//!
//! A *label* is the topic, or a column with few values. The rows are sorted by the first three of these that exist:
//!
//! 1. A coarse label, such as the program, if it divides the rows of a sender into few parts. Similar texts then
//!    compress together, and a search for that label profits too.
//! 2. The *sender*: the most [trusted](Trust) label that names the machine, preferably one with many values.
//! 3. Another coarse label, and then the label with the most values. They help if there are few senders.
//!
//! **Invariant**: the order affects only the size of a block and the speed of searches. Readers do not know this rule.

use foldhash::{HashMap, HashSet};

use super::ColumnWriter;
use crate::columns::Kind;
use crate::columns::layout::Layout;

/// Number of values from which a label can be the sender although a more trusted one, with fewer, exists.
const SENDERS_MIN: usize = 8;
/// Maximum number of values of a label that cannot name the machine.
const VALUES_MAX: usize = 1024;
/// Maximum number of values of a coarse label. A full block has about as many frames.
const COARSE_VALUES_MAX: usize = 32;
/// Maximum number of parts into which a coarse label may divide a sender's rows, on average.
const PARTS_MAX: usize = 3;
/// Maximum number of columns that are examined besides the trusted ones, which bounds the cost for wide records.
const COLUMNS_MAX: usize = 12;

/// The origin of each row, and the rows of each column.
pub(super) struct Origins {
    /// The numbers of each row's labels, the most significant first.
    pub(super) rows: Vec<[u16; 3]>,
    /// The index of the sender among them.
    pub(super) sender_index: usize,
    layout: Layout,
    shapes: Vec<u32>,
}

/// How likely a label is to name the machine, in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Trust {
    None,
    /// A decoder's `source`, which can be a relay.
    Source,
    /// `host`, which in an access log can be the site.
    Host,
    Topic,
    Hostname,
}

impl Trust {
    fn of(key: &[u8], kind: Kind) -> Self {
        match &*key.to_ascii_lowercase() {
            b"hostname" | b"_hostname" | b"host.name" | b"host_name" => Self::Hostname,
            b"host" => Self::Host,
            // As text, it is more often a position in source code.
            b"source" if kind == Kind::Ipv4 => Self::Source,
            _ => Self::None,
        }
    }
}

struct Label {
    trust: Trust,
    /// For each row, the number of its value in the order of appearance.
    codes: Vec<u16>,
    count: usize,
}

impl Label {
    /// Returns `None` if there is only one distinct value, or if there are too many.
    fn new(values: &[u64], trust: Trust) -> Option<Self> {
        let count_max = if trust == Trust::None { VALUES_MAX.min(values.len() / 4) } else { usize::MAX };
        let mut numbers = HashMap::default();
        let mut codes = Vec::with_capacity(values.len());
        for run in values.chunk_by(|one, other| one == other) {
            let next = numbers.len() as u16;
            codes.extend(std::iter::repeat_n(*numbers.entry(run[0]).or_insert(next), run.len()));
            (numbers.len() <= count_max).then_some(())?;
        }
        (numbers.len() > 1).then_some(Self { trust, codes, count: numbers.len() })
    }

    const fn is_coarse(&self) -> bool {
        self.count <= COARSE_VALUES_MAX
    }

    fn can_precede(&self, sender: &Self) -> bool {
        let parts = || HashSet::from_iter(self.codes.iter().zip(&sender.codes)).len();
        self.is_coarse() && self.count < sender.count && parts() <= PARTS_MAX * sender.count
    }
}

impl Origins {
    /// Returns `None` if nothing tells the rows apart. `topics` has a number for each row's topic.
    pub(super) fn find(writer: &mut ColumnWriter, topics: &[u64]) -> Option<Self> {
        let layout = Layout::parse(writer.splitter.table.layout())?;
        let shapes = writer.shapes.values.all_narrow().to_vec();
        let mut origins = Self { rows: Vec::new(), sender_index: 0, layout, shapes };
        let mut labels = Vec::from_iter(Label::new(topics, Trust::Topic));
        let mut examined_count = 0;
        for (index, column) in writer.columns.iter_mut().enumerate().filter(|(_, column)| column.len() > 0) {
            let kind = origins.layout.columns[index].0;
            let trust = Trust::of(origins.layout.key(index), kind);
            if !matches!(kind, Kind::Text | Kind::Ipv4) || trust == Trust::None && examined_count == COLUMNS_MAX {
                continue;
            }
            examined_count += usize::from(trust == Trust::None);
            let mut values = vec![0; origins.shapes.len()];
            origins.rows_of(index).zip(column.fingerprints()).for_each(|(row, value)| values[row] = value);
            labels.extend(Label::new(&values, trust));
        }
        labels.sort_by_key(|label| (label.trust > Trust::None && label.count >= SENDERS_MIN, label.trust, label.count));
        let sender = labels.pop()?;
        labels.sort_by_key(|label| label.count);
        let mut take_last = |test: &dyn Fn(&Label) -> bool| labels.iter().rposition(test).map(|at| labels.remove(at));
        let first = take_last(&|label| label.can_precede(&sender));
        origins.sender_index = first.is_some().into();
        let chosen = [first, Some(sender), take_last(&Label::is_coarse), take_last(&|label| label.count <= VALUES_MAX)];
        origins.rows = vec![[0; 3]; origins.shapes.len()];
        for (index, label) in (0..3).zip(chosen.into_iter().flatten()) {
            origins.rows.iter_mut().zip(label.codes).for_each(|(origin, code)| origin[index] = code);
        }
        Some(origins)
    }

    /// Returns the row of each value of a column.
    pub(super) fn rows_of(&self, column: usize) -> impl Iterator<Item = usize> {
        let includes = self.layout.shapes.iter().map(|shape| shape.members.iter().any(|member| member.1 == column));
        let includes = Vec::from_iter(includes);
        (0..self.shapes.len()).filter(move |row| includes[self.shapes[*row] as usize])
    }
}
