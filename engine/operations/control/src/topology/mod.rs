//! Plans the layout: the agents, the links between them, their cores and their memory.
//!
//! ```text
//!   hwloc ─ discover ─► Machine ─┐
//!   the interface ─────► Nic ────┼─► Plan:  agents ─► grouping, cores ─► place ─► links, pools ─► check, bottleneck
//!   the file ──────────► Config ─┘
//! ```
//!
//! A [`Plan`] is a pure function of these three inputs. `--check-config` and `eventstream topology` print it, and the
//! engine builds exactly what it describes. An unworkable plan is rejected before any socket or file is opened.

mod agents;
mod bottleneck;
mod check;
mod cores;
mod discover;
mod disk;
pub mod disk_budget;
mod grouping;
mod machine;
mod nic;
mod place;
mod plan;
mod pools;
mod show;
#[cfg(test)]
mod tests;

pub use agents::{AgentPlan, InterfacePlan, LOG, LinkPlan, Role};
pub(crate) use agents::{DEAD_LETTER, DEAD_LETTER_LINK_DEPTH, SUBSCRIBERS, ack_link_depth};
pub use bottleneck::Bottleneck;
pub use machine::{Cache, Cpu, Machine, Node};
pub use nic::Nic;
pub use plan::{Plan, PlanError, RunnerPlan};
pub use pools::PoolPlan;
pub(crate) use pools::REPLAY;
pub(crate) use pools::{ADMISSION, BACKLOG, CLUSTER_RETRY, DEAD_LETTERS, FORWARDING, backlog_slots, cluster_spill};
pub use show::size;
pub use show::{Described, DescribedNic};
