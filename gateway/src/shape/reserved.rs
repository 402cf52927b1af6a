//! Keeps a sender's value from creating a directory where another rule has a file, or a file where it has a directory.

use crate::template::{Part, Template};

/// The levels of a path. Those with a placeholder are `None`.
type Levels = Vec<Option<String>>;

fn levels(path: &Template) -> Levels {
    let text = String::from_iter(path.parts().iter().map(|part| match part {
        Part::Text(text) => text.clone(),
        // The format of a date can add levels.
        Part::Value(value) if value.time_format.is_some() => "\0/".repeat(value.text.matches('/').count()) + "\0",
        Part::Value(_) => "\0".to_owned(),
    }));
    let levels = text.split('/').filter(|level| !matches!(*level, "" | "."));
    levels.map(|level| (!level.contains('\0')).then(|| level.to_owned())).collect()
}

/// The paths that one rule must avoid. Each ends in a fixed name.
pub struct Reserved(Vec<Levels>);

impl Reserved {
    pub fn new<'a>(own: &Template, all: impl Iterator<Item = &'a Template>) -> Self {
        let own = levels(own);
        let conflict = |mut other: Levels| {
            let (last, has_other_depth) = (own.len().min(other.len()).checked_sub(1)?, own.len() != other.len());
            let can_meet = own.iter().zip(&other).all(|(own, other)| own.is_none() || other.is_none() || own == other);
            other.truncate(last + 1);
            (has_other_depth && can_meet && own[last].is_none() && other[last].is_some()).then_some(other)
        };
        let mut paths = Vec::from_iter(all.map(levels).filter_map(conflict));
        // A name that has been changed is then compared with the longer ones.
        paths.sort();
        paths.dedup();
        paths.sort_by_key(|levels| (levels.len(), levels.last().and_then(|name| name.as_ref().map(String::len))));
        Self(paths)
    }

    /// Appends `_` to each level of `path` that is reserved.
    pub fn avoid(&self, path: &mut Vec<u8>) {
        for reserved in &self.0 {
            let mut end = 0;
            let own = path.split(|byte| *byte == b'/').inspect(|level| end += level.len() + 1);
            let mut own = own.filter(|level| !matches!(level, [] | [b'.']));
            let is_next = |name: &Option<String>| {
                own.next().is_some_and(|own| name.as_ref().is_none_or(|name| name.as_bytes() == own))
            };
            if reserved.iter().all(is_next) {
                path.insert(end - 1, b'_');
            }
        }
    }
}
