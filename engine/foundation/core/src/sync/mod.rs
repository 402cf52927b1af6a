//! Atomics and cells for the lock-free code, taken from either the standard library or a model checker.
//!
//! `cargo xtask verify models` builds this crate with one of these cfgs, which `build.rs` derives from features:
//!
//! - `--cfg loom_model`: uses loom, which explores every interleaving and every value that a weak ordering allows a
//!   load to see.
//! - `--cfg shuttle_model`: uses shuttle, which tries random schedules for scenarios that are too large for loom.
//! - `--cfg mutate_orderings`: uses loom, and weakens one ordering that is chosen at run time (see `mutation.rs`).
//!
//! Normal builds use the standard library's types, with no overhead.

#[cfg(mutate_orderings)]
mod mutation;

#[cfg(not(any(loom_model, shuttle_model)))]
pub(crate) use std::sync::{Arc, Mutex, MutexGuard, atomic};

#[cfg(loom_model)]
pub(crate) use loom::sync::{Arc, Mutex, MutexGuard, atomic};

#[cfg(shuttle_model)]
pub(crate) use shuttle::sync::{Arc, Mutex, MutexGuard, atomic};

#[cfg(not(mutate_orderings))]
pub(crate) use atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, fence};

#[cfg(mutate_orderings)]
pub(crate) use mutation::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, fence};

pub(crate) use std::sync::atomic::Ordering;

/// A cell whose accesses loom can check. It uses loom's closure-based API, which compiles to a raw pointer access in
/// normal builds.
#[cfg(loom_model)]
pub(crate) use loom::cell::UnsafeCell;

#[cfg(not(loom_model))]
#[derive(Debug)]
#[repr(transparent)]
pub(crate) struct UnsafeCell<T>(std::cell::UnsafeCell<T>);

#[cfg(not(loom_model))]
impl<T> UnsafeCell<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(std::cell::UnsafeCell::new(value))
    }

    #[inline(always)]
    pub(crate) fn with<R>(&self, f: impl FnOnce(*const T) -> R) -> R {
        f(self.0.get())
    }

    #[inline(always)]
    pub(crate) fn with_mut<R>(&self, f: impl FnOnce(*mut T) -> R) -> R {
        f(self.0.get())
    }
}
