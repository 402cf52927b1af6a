//! The kinds of sections, lists and maps.

use std::collections::BTreeMap;
use std::fmt::Display;

use eventstream_text::yaml::Value;

use crate::{Item, Kind, Mapping, Settings, Shape, Written};

/// Positions are not recorded in lists that can be longer than this, such as a table of a million topics.
const TRACKED_ITEMS_MAX: usize = 1024;

/// A mapping with the keys of `T`.
pub struct Section<T> {
    defaults: Option<Box<T>>,
    can_reload: Option<fn(&T, &T) -> bool>,
}

pub fn section<T: Settings>() -> Section<T> {
    Section { defaults: None, can_reload: None }
}

impl<T: Settings> Section<T> {
    /// Replaces the declared defaults.
    pub fn with_defaults(self, defaults: T) -> Self {
        Self { defaults: Some(Box::new(defaults)), ..self }
    }

    /// Makes a reload skip the section unless `condition(running, new)` holds.
    pub fn reload_if(self, condition: fn(&T, &T) -> bool) -> Self {
        Self { can_reload: Some(condition), ..self }
    }

    #[inline(never)]
    fn start(&self, default: Option<&T>) -> T {
        self.defaults.as_deref().or(default).map_or_else(T::initial, T::clone)
    }
}

impl<T: Settings> Kind<T> for Section<T> {
    fn read(&self, item: &Item<'_>, default: Option<&T>) -> Option<T> {
        let (mapping, mut value) = (Mapping::open(item)?, self.start(default));
        value.read_keys(&mapping);
        mapping.finish()?;
        Some(value)
    }

    fn write(&self, value: &T) -> Written {
        Written::of(value)
    }

    fn shape(&self, default: Option<&T>) -> Shape {
        Shape::section(self.start(default).describe_keys())
    }

    fn reload(&self, running: &mut T, new: &T, is_live: bool) {
        match self.can_reload {
            Some(can_reload) if !can_reload(running, new) => {}
            _ if is_live => *running = new.clone(),
            _ => running.reload_keys(new),
        }
    }
}

type Check<'a, T> = Box<dyn FnMut(&mut T, &Item<'_>, &[T]) + 'a>;

/// A list of values of one kind.
pub struct List<'a, T, K> {
    count_max: usize,
    what: &'static str,
    kind: K,
    check: Option<std::cell::RefCell<Check<'a, T>>>,
}

/// Returns the kind of a list. `what` names its items in the plural. `usize::MAX` allows any number of them.
pub fn list<'a, T: Clone, K: Kind<T>>(count_max: usize, what: &'static str, kind: K) -> List<'a, T, K> {
    List { count_max, what, kind, check: None }
}

impl<'a, T, K> List<'a, T, K> {
    /// Calls `check` with each valid value, its item, and the values before it.
    pub fn each(self, check: impl FnMut(&mut T, &Item<'_>, &[T]) + 'a) -> Self {
        let check: Check<'a, T> = Box::new(check);
        Self { check: Some(check.into()), ..self }
    }
}

impl<T: PartialEq + Display, K> List<'_, T, K> {
    /// Rejects repeated values. The message starts with `prefix`.
    pub fn unique(self, prefix: &'static str) -> Self {
        self.each(move |value, item, earlier| {
            if earlier.contains(value) {
                item.error(format!("{prefix}{value} is listed twice"));
            }
        })
    }
}

/// Returns a hint for a scalar where a list is expected.
pub const fn brackets(value: &Value<'_>) -> &'static str {
    if matches!(value, Value::Text(_) | Value::Integer(_)) { "; a list needs brackets, even with one item" } else { "" }
}

fn read_list(list: &Item<'_>, count_max: usize, what: &str, read: &mut dyn FnMut(&Item<'_>)) -> Option<()> {
    list.accept(match (list.value(), list.hides_values) {
        (Value::List(items), _) if items.len() > count_max => {
            Err(format!("too many {what}: {} (the limit is {count_max})", items.len()))
        }
        (Value::List(_) | Value::Null, _) => Ok(()),
        (_, true) => Err("expected a list: put the items in brackets, or start each with `- `".to_owned()),
        (other, false) => Err(format!("expected a list of {what}, found {other}{}", brackets(other))),
    })?;
    let mut list = *list;
    list.is_tracked &= count_max <= TRACKED_ITEMS_MAX;
    list.items().filter_map(Item::enter).for_each(|item| read(&item));
    Some(())
}

impl<T: Clone, K: Kind<T>> Kind<Vec<T>> for List<'_, T, K> {
    fn read(&self, item: &Item<'_>, _: Option<&Vec<T>>) -> Option<Vec<T>> {
        let mut values = Vec::new();
        read_list(item, self.count_max, self.what, &mut |item| {
            let Some(mut value) = self.kind.read(item, None) else { return };
            if let Some(check) = &self.check {
                check.borrow_mut()(&mut value, item, &values);
            }
            values.push(value);
        })?;
        Some(values)
    }

    fn write(&self, values: &Vec<T>) -> Written {
        let mut items = Vec::with_capacity(values.len());
        for value in values {
            items.push(self.kind.write(value));
        }
        Written::List(items)
    }

    fn shape(&self, _: Option<&Vec<T>>) -> Shape {
        self.kind.shape(None).list(self.count_max, self.what)
    }

    /// If only keys within the items are live, their section must pair the items with [`Section::reload_if`].
    fn reload(&self, running: &mut Vec<T>, new: &Vec<T>, is_live: bool) {
        if is_live {
            *running = new.clone();
            return;
        }
        for running in running {
            new.iter().for_each(|new| self.kind.reload(running, new, false));
        }
    }
}

/// A mapping from any names to values of one kind.
pub struct Map<K>(K);

pub const fn map<K>(kind: K) -> Map<K> {
    Map(kind)
}

impl<T: Clone, K: Kind<T>> Kind<BTreeMap<String, T>> for Map<K> {
    fn read(&self, item: &Item<'_>, _: Option<&BTreeMap<String, T>>) -> Option<BTreeMap<String, T>> {
        Mapping::open(item)?;
        let mut values = BTreeMap::new();
        for entry in item.entries() {
            let value = self.0.read(&item.entry(entry).enter()?, None)?;
            if values.insert(entry.key.to_string(), value).is_some() && item.hides_values {
                let mut repeated = *item;
                repeated.at = entry.at;
                repeated.error("this key is repeated");
            }
        }
        Some(values)
    }

    fn write(&self, values: &BTreeMap<String, T>) -> Written {
        Written::Plain(values.iter().map(|(name, value)| (name, serde_json::json!(self.0.write(value)))).collect())
    }

    fn shape(&self, _: Option<&BTreeMap<String, T>>) -> Shape {
        self.0.shape(None).map()
    }
}
