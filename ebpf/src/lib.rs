//! The steering decision and the map layouts that the XDP programs share with userspace.
//!
//! This crate is compiled twice: into the XDP programs in `ebpf/program`, where it must pass the kernel's verifier, and
//! into the engine, the load generator and the tests. Both sides therefore use the same header parser, order of checks
//! and map definitions, and the unit tests of [`decide`] cover the code that the kernel runs.
//!
//! Invariant: each packet gets exactly one [`Verdict`], and the program counts the verdict and the run once each. For
//! every queue, `runs = steered + passed + dropped`, where the last two are sums over [`Verdict::PASSED`] and
//! [`Verdict::DROPPED`].
#![no_std]
#![forbid(unsafe_code)]

pub mod blast;
mod checksum;
pub mod decision;
pub mod maps;
pub mod packet;
pub mod senders;
pub mod shortcut;
pub mod stamp;
mod verdict;

#[cfg(not(target_arch = "bpf"))]
mod object;

pub use decision::{Datagram, Policy, Verdict, decide};
#[cfg(not(target_arch = "bpf"))]
pub use object::{BLAST_OBJECT, STEER_OBJECT};
pub use packet::Packet;
