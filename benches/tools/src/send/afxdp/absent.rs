//! Stub for the AF_XDP generator in builds without libxdp.

use crate::link::Link;
use crate::mix::Layout;
use crate::pace::Schedule;
use crate::packet::Headers;
use crate::report::Outcome;

pub fn afxdp(
    _: &Link,
    _: &[(u32, u32)],
    _: usize,
    _: &Headers,
    _: &Layout,
    _: impl FnOnce() -> Schedule,
) -> Result<(Outcome, Schedule), String> {
    Err("this build has no AF_XDP generator; use `cargo xtask blast afxdp`, or build with `--features afxdp`".into())
}
