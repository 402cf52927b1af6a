//! Kinds that extend or convert other kinds.

use std::marker::PhantomData;

use eventstream_text::yaml::Value;

use crate::{Item, Kind, Shape, Written};

/// The kind of a field that is not a key. Other code sets it.
pub struct Computed;

impl<T: Clone> Kind<T> for Computed {
    const IS_KEY: bool = false;

    fn read(&self, _: &Item<'_>, _: Option<&T>) -> Option<T> {
        None
    }

    fn write(&self, _: &T) -> Written {
        Written::Absent
    }

    fn shape(&self, _: Option<&T>) -> Shape {
        Shape::default()
    }
}

/// The kind of an `Option`.
pub struct Optional<K> {
    kind: K,
    is_nullable: bool,
    fallback: Option<usize>,
}

/// Returns a kind in which `None` is written by omitting the key.
pub const fn optional<K>(kind: K) -> Optional<K> {
    Optional { kind, is_nullable: false, fallback: None }
}

/// Returns a kind in which `None` is written as `null`.
pub const fn nullable<K>(kind: K) -> Optional<K> {
    Optional { kind, is_nullable: true, fallback: None }
}

impl<K> Optional<K> {
    /// Documents the number that the field's user substitutes for `None`.
    pub fn or(self, fallback: usize) -> Self {
        Self { fallback: Some(fallback), ..self }
    }
}

impl<T: Clone, K: Kind<T>> Kind<Option<T>> for Optional<K> {
    fn read(&self, item: &Item<'_>, default: Option<&Option<T>>) -> Option<Option<T>> {
        if self.is_nullable && matches!(item.value(), Value::Null) {
            return Some(None);
        }
        let mut item = *item;
        item.is_nullable = self.is_nullable;
        Some(Some(self.kind.read(&item, default.and_then(Option::as_ref))?))
    }

    fn write(&self, value: &Option<T>) -> Written {
        match value {
            Some(value) => self.kind.write(value),
            None if self.is_nullable => Written::plain(&()),
            None => Written::Absent,
        }
    }

    fn shape(&self, default: Option<&Option<T>>) -> Shape {
        self.kind.shape(default.and_then(Option::as_ref)).optional(self.is_nullable, self.fallback.map(Into::into))
    }

    fn reload(&self, running: &mut Option<T>, new: &Option<T>, is_live: bool) {
        match (running, new) {
            (Some(running), Some(new)) => self.kind.reload(running, new, is_live),
            (running, _) if is_live => running.clone_from(new),
            _ => {}
        }
    }
}

struct WordOr<T, K>(&'static str, T, K);

/// Returns a kind that also accepts `word`, such as `auto`, which stands for `value`.
pub fn word_or<T: Clone + PartialEq>(word: &'static str, value: T, kind: impl Kind<T>) -> impl Kind<T> {
    WordOr(word, value, kind)
}

impl<T: Clone + PartialEq, K: Kind<T>> Kind<T> for WordOr<T, K> {
    fn read(&self, item: &Item<'_>, default: Option<&T>) -> Option<T> {
        if item.text() == Some(self.0) { Some(self.1.clone()) } else { self.2.read(item, default) }
    }

    fn write(&self, value: &T) -> Written {
        if *value == self.1 { Written::plain(&self.0) } else { self.2.write(value) }
    }

    fn shape(&self, default: Option<&T>) -> Shape {
        Shape::words(&[self.0]).or(self.2.shape(default))
    }
}

struct UnsetOr<K>(&'static str, K);

/// Returns a kind in which `word` means the same as omitting the key. The word is documented as the default.
pub fn unset_or<T: Clone>(word: &'static str, kind: impl Kind<T>) -> impl Kind<T> {
    UnsetOr(word, kind)
}

impl<T: Clone, K: Kind<T>> Kind<T> for UnsetOr<K> {
    fn read(&self, item: &Item<'_>, default: Option<&T>) -> Option<T> {
        if item.text() != Some(self.0) {
            return self.1.read(item, default);
        }
        item.forget();
        default.cloned()
    }

    fn write(&self, value: &T) -> Written {
        self.1.write(value)
    }

    fn shape(&self, default: Option<&T>) -> Shape {
        Shape::words(&[self.0]).or(self.1.shape(default)).optional(false, Some(self.0.into()))
    }
}

struct Custom<U, K, R, W> {
    kind: K,
    read: R,
    write: W,
    inner: PhantomData<U>,
}

/// Returns a kind that is described like `kind`, and whose `read` and `write` functions may delegate to it. A reload
/// treats the value as a whole.
pub fn custom<T: Clone, U: Clone, K: Kind<U>>(
    kind: K,
    read: impl Fn(&K, &Item<'_>) -> Option<T>,
    write: impl Fn(&K, &T) -> Written,
) -> impl Kind<T> {
    Custom { kind, read, write, inner: PhantomData::<U> }
}

impl<T: Clone, U: Clone, K: Kind<U>, R, W> Kind<T> for Custom<U, K, R, W>
where
    R: Fn(&K, &Item<'_>) -> Option<T>,
    W: Fn(&K, &T) -> Written,
{
    fn read(&self, item: &Item<'_>, _: Option<&T>) -> Option<T> {
        (self.read)(&self.kind, item)
    }

    fn write(&self, value: &T) -> Written {
        (self.write)(&self.kind, value)
    }

    fn shape(&self, _: Option<&T>) -> Shape {
        self.kind.shape(None)
    }
}

/// Returns a kind for a field whose type differs from the type that `kind` reads.
pub fn convert<T: Clone, U: Clone>(kind: impl Kind<U>, from: fn(U) -> T, to: fn(&T) -> U) -> impl Kind<T> {
    custom(kind, move |kind, item| kind.read(item, None).map(from), move |kind, value| kind.write(&to(value)))
}

/// Returns a kind in which `None` is written as 0.
pub fn zero_is_none<T: Copy + Default + PartialEq>(kind: impl Kind<T>) -> impl Kind<Option<T>> {
    convert(kind, |value| (value != T::default()).then_some(value), |value| value.unwrap_or_default())
}
