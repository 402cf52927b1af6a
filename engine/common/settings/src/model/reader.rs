//! Walks a document, and reports errors with their position and the path of their key.

use std::cell::{Cell, RefCell};
use std::fmt;

use eventstream_text::yaml::{Entry, Node, Position, Value, shown, unset_message};

use crate::{Findings, Key, Kind, lenient};

/// The path of a key, formatted only when needed.
#[derive(Clone, Copy)]
enum Path<'a> {
    Root,
    Key(&'a Path<'a>, &'a str),
    Index(&'a Path<'a>, usize),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Key(Self::Root, key) => f.write_str(&shown(key)),
            Self::Key(parent, key) => write!(f, "{parent}.{}", shown(key)),
            Self::Index(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}

/// A value in a document.
#[derive(Clone, Copy)]
pub struct Item<'a> {
    pub at: Position,
    pub(crate) node: &'a Node<'a>,
    path: Path<'a>,
    findings: &'a Findings,
    /// The text of the document.
    pub(crate) source: &'a str,
    /// Whether error messages must not quote values.
    pub(crate) hides_values: bool,
    /// Whether error messages list `null` as an alternative.
    pub(crate) is_nullable: bool,
    /// Whether the positions of the values within this one are recorded.
    pub(crate) is_tracked: bool,
    /// The known keys of the enclosing mapping, if this is a flat section.
    outer: Option<&'a RefCell<Vec<&'static Key>>>,
}

impl<'a> Item<'a> {
    pub(crate) fn root(node: &'a Node<'a>, findings: &'a Findings, source: &'a str, hides_values: bool) -> Self {
        let path = Path::Root;
        Self {
            at: node.at,
            node,
            path,
            findings,
            source,
            hides_values,
            is_nullable: false,
            is_tracked: true,
            outer: None,
        }
    }

    fn child(&self, path: Path<'a>, node: &'a Node<'a>) -> Self {
        Self { at: node.at, node, path, is_nullable: false, outer: None, ..*self }
    }

    pub fn value(&self) -> &'a Value<'a> {
        &self.node.value
    }

    /// Returns the value if it is a string.
    pub fn text(&self) -> Option<&'a str> {
        if let Value::Text(text) = self.value() { Some(text) } else { None }
    }

    /// Returns the entries of a mapping. Other values have none.
    pub fn entries(&self) -> &'a [Entry<'a>] {
        if let Value::Map(entries) = self.value() { entries } else { &[] }
    }

    /// Returns the items of a list. Other values have none.
    pub fn items(&'a self) -> impl Iterator<Item = Self> {
        let nodes = if let Value::List(nodes) = self.value() { &nodes[..] } else { &[] };
        nodes.iter().enumerate().map(|(index, node)| self.child(Path::Index(&self.path, index), node))
    }

    pub fn has(&self, key: &str) -> bool {
        self.entries().iter().any(|entry| entry.key == key)
    }

    /// Returns the value of `key`. A missing key is null, and has the position of its mapping.
    pub fn key(&'a self, key: &'a str) -> Self {
        static NULL: Node<'static> = Node::new(Position::START, Value::Null);
        let node = self.entries().iter().find(|entry| entry.key == key).map(|entry| &entry.node);
        let at = node.map_or(self.at, |node| node.at);
        Self { at, ..self.child(Path::Key(&self.path, key), node.unwrap_or(&NULL)) }
    }

    /// Returns the value of an entry whose key is not declared.
    pub(crate) fn entry(&'a self, entry: &'a Entry<'a>) -> Self {
        let is_hidden = self.hides_values && lenient::may_be_password(entry);
        self.child(if is_hidden { self.path } else { Path::Key(&self.path, &entry.key) }, &entry.node)
    }

    /// Reports an error at the key of an entry.
    pub fn reject(&self, entry: &Entry<'_>, message: &str) {
        Item { at: entry.at, ..self.entry(entry) }.error(message);
    }

    pub fn error(&self, message: impl Into<String>) {
        self.findings.error(self.at, self.path.to_string(), self.value().masked(message.into()));
    }

    /// Returns the value in `result`, or reports its error.
    pub fn accept<T>(&self, result: Result<T, String>) -> Option<T> {
        result.map_err(|message| self.error(message)).ok()
    }

    /// Reads the value without reporting errors.
    pub fn peek<T: Clone>(&self, kind: &impl Kind<T>) -> Option<T> {
        kind.read(&Item { findings: &Findings::default(), is_tracked: false, ..*self }, None)
    }

    /// Makes the key count as omitted.
    pub(crate) fn forget(&self) {
        self.findings.remove_place(&self.path.to_string());
    }

    /// Records the value's position. Fails if it refers to an unset variable.
    pub(crate) fn enter(self) -> Option<Self> {
        if self.is_tracked {
            self.findings.place(self.path.to_string(), self.at);
        }
        let Value::Unset(name) = self.value() else { return Some(self) };
        self.accept(Err(unset_message(name)))
    }
}

/// A mapping that is being read.
pub struct Mapping<'a> {
    pub item: Item<'a>,
    known: RefCell<Vec<&'static Key>>,
    /// The first required key that is missing or invalid.
    lacking: Cell<Option<&'static str>>,
}

impl<'a> Mapping<'a> {
    /// Starts to read `item`, or reports that it is not a mapping.
    pub fn open(item: &Item<'a>) -> Option<Self> {
        item.accept(match (item.value(), item.path) {
            (Value::Map(_), _) | (Value::Null, Path::Root | Path::Key(..)) => Ok(()),
            (Value::Null, _) if item.hides_values => Ok(()),
            _ if item.hides_values => Err(lenient::mismatch(item, "a mapping")),
            (Value::List(_), _) | (_, Path::Key(..) | Path::Index(..)) => {
                Err(format!("expected a mapping, found {}", item.value()))
            }
            // Do not print the value, because this could be the wrong file, such as one that contains a password.
            (_, Path::Root) => Err("expected a mapping, found a single value".to_owned()),
        })?;
        Some(Self { item: *item, known: RefCell::default(), lacking: Cell::default() })
    }

    /// Reads a key into `field`, which keeps its value if the key is missing or invalid.
    #[inline(never)]
    pub fn read<T: Clone, K: Kind<T>>(&self, key: &'static Key, kind: &K, field: &mut T) {
        if !K::IS_KEY {
            return;
        }
        if let Some(item) = self.take(key)
            && let Some(value) = kind.read(&item, Some(field))
        {
            *field = value;
        } else if key.if_missing.is_some() && self.lacking.get().is_none() {
            self.lacking.set(Some(key.name));
        }
    }

    /// Looks up a key, and registers it as known.
    fn take(&self, key: &'static Key) -> Option<Item<'_>> {
        let known = self.item.outer.unwrap_or(&self.known);
        if key.is_flat {
            return Some(Item { outer: Some(known), ..self.item });
        }
        known.borrow_mut().push(key);
        let mut found = self.item.entries().iter().filter(|entry| entry.key == key.name);
        let Some(first) = found.next() else {
            self.item.key(key.name).error(key.if_missing.filter(|_| !self.item.hides_values)?);
            return None;
        };
        for repeated in found {
            self.item.reject(repeated, &format!("duplicate key, first set on line {}", first.at.line));
        }
        let item = self.item.child(Path::Key(&self.item.path, key.name), &first.node);
        if let Some(condition) = key.condition.filter(|condition| !(condition.holds)(&self.item)) {
            item.error((condition.message)());
        }
        item.enter()
    }

    /// Reports unknown keys. Fails if a required key is missing or invalid.
    pub fn finish(self) -> Option<()> {
        let (item, known) = (self.item, self.known.take());
        for entry in item.entries() {
            if item.outer.is_none() && !known.iter().any(|key| entry.key == key.name) {
                let names: Vec<_> = known.iter().map(|key| key.name).collect();
                item.reject(entry, &format!("unknown key; valid keys: {}", names.join(", ")));
            }
        }
        let Some(key) = self.lacking.get() else { return Some(()) };
        // The gateway reports one error, and any other, such as a misspelled key, is more useful.
        if item.findings.is_clean() {
            item.error(format!("the key `{key}` is missing"));
        }
        None
    }
}
