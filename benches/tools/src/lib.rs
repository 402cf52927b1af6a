//! The load generator `blast`, the TCP load generator `publish`, and the baseline receivers in `walk`.
//!
//! ```text
//!   options ─► guard ─► mix (what)  ┐
//!                       pace (when) ├─► send: testrun · afxdp · raw · gso · udp · tcp ─► report
//!                       link (where)┘
//! ```
//!
//! Tests also use [`mix::Stamper`] directly. It fills datagrams with events whose topic, priority and id are derived
//! from their sequence number, and reports what it wrote.
//!
//! [`devices`] generates syslog, flow and statsd traffic.
//!
//! Two modules are independent of `blast`: [`receive`] has minimal receivers that serve as baselines, and [`publish`]
//! sends the same messages over TCP to different servers.
//!
//! Unsafe code is limited to the system calls in `send`, `link` and `stop`.

pub mod devices;
pub mod guard;
pub mod link;
pub mod mix;
pub mod options;
pub mod output;
pub mod pace;
pub mod packet;
pub mod publish;
pub mod receive;
pub mod report;
pub mod run;
pub mod send;
pub mod stop;
