//! Adjusts the default settings to the memory limit of the engine's cgroup.

use std::sync::OnceLock;

use eventstream_bridging::NOTICE_VARIABLE;
use eventstream_cgroup::GATEWAY_SHARE;
pub use eventstream_cgroup::{Limits, memory_limit_bytes};
use eventstream_config::Config;
use eventstream_control::topology::{Machine, Plan, Role};

/// Lowers the default sizes of buffers and tables until the engine fits the memory limit of its cgroup.
pub fn fit_memory_limit(config: &mut Config) {
    // A reload must get the same sizes as the running engine, even if the limit has changed.
    static FIT: OnceLock<Option<Fit>> = OnceLock::new();
    let Some(fit) = FIT.get_or_init(|| Fit::find(config, memory_limit_bytes()?)) else { return };
    config.shrink_default_buffers(fit.halvings, fit.limit_bytes);
    let needed_bytes = fit.buffer_bytes + config.shrink_default_tables(fit.limit_bytes, fit.datagram_agents);
    if needed_bytes > fit.limit_bytes {
        config.warn_of_excess_memory(needed_bytes);
    }
}

/// The reduction of the default buffer sizes for a memory limit.
struct Fit {
    limit_bytes: u64,
    halvings: u32,
    /// The engine's memory use after the reduction, with all buffers full.
    buffer_bytes: u64,
    /// Number of ingest agents that can read a UDP input.
    datagram_agents: usize,
}

impl Fit {
    /// Finds the smallest reduction that fits, or else the largest. Returns `None` if no layout can be planned.
    fn find(config: &Config, limit_bytes: u64) -> Option<Self> {
        const HALVINGS_MAX: u32 = 3;
        let has_child = config.gateway_text().is_some() && std::env::var_os(NOTICE_VARIABLE).is_none();
        let gateway_bytes = if has_child { limit_bytes / GATEWAY_SHARE } else { 0 };
        // An eighth is for socket buffers and the page cache, which count against the limit too.
        let budget_bytes = limit_bytes / 8 * 7 - gateway_bytes;
        let machine = Machine::discover();
        let mut fits = (0..=HALVINGS_MAX).map_while(|halvings| {
            let mut smaller = config.clone();
            smaller.shrink_default_buffers(halvings, limit_bytes);
            let plan = Plan::for_host(&smaller, &machine).ok()?;
            let datagram_agents = plan.agents().filter(|it| it.role.is_ingest() && it.role != Role::Tcp).count();
            let fit = Self { limit_bytes, halvings, buffer_bytes: plan.memory_bytes(), datagram_agents };
            Some((fit.buffer_bytes + smaller.shrink_default_tables(limit_bytes, datagram_agents), fit))
        });
        fits.find(|(bytes, fit)| *bytes <= budget_bytes || fit.halvings == HALVINGS_MAX).map(|(_, fit)| fit)
    }
}
