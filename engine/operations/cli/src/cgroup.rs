//! Adjusts the default settings to the memory limit of the engine's cgroup.

use std::sync::OnceLock;

use eventstream_bridging::NOTICE_VARIABLE;
use eventstream_cgroup::GATEWAY_SHARE;
pub use eventstream_cgroup::{Limits, memory_limit_bytes};
use eventstream_config::Config;
use eventstream_control::topology::{Machine, Plan, Role};

/// Summaries without `top` can grow into one part in this many of the memory that the engine leaves free.
const GROWTH_SHARE: u64 = 2;

/// Lowers the default sizes of buffers and tables until the engine fits the memory limit of its cgroup, and lets
/// summaries grow into the memory that remains.
pub fn fit_memory_limit(config: &mut Config) {
    // A reload must get the same sizes as the running engine, even if the limit has changed.
    static FIT: OnceLock<Option<Fit>> = OnceLock::new();
    let Some(fit) = FIT.get_or_init(|| Fit::find(config, memory_limit_bytes()?)) else { return fit_host(config) };
    config.shrink_default_buffers(fit.halvings, fit.limit_bytes);
    let needed_bytes = fit.buffer_bytes + config.shrink_default_tables(fit.limit_bytes, fit.datagram_agents);
    if needed_bytes > fit.limit_bytes {
        config.warn_of_excess_memory(needed_bytes);
    }
    config.grow_summaries(fit.budget_bytes.saturating_sub(needed_bytes) / GROWTH_SHARE, fit.datagram_agents);
}

/// Lets summaries grow without a limit. Other processes share the host, so the engine assumes that half of it is free.
fn fit_host(config: &mut Config) {
    static AGENTS: OnceLock<usize> = OnceLock::new();
    if config.inputs.iter().filter_map(|input| input.decoding.as_ref()).any(|it| !it.summaries.is_empty()) {
        let agents =
            AGENTS.get_or_init(|| Plan::for_host(config, &Machine::discover()).as_ref().map_or(1, datagram_agents));
        config.grow_summaries(eventstream_nic::host_memory_bytes() / 2 / GROWTH_SHARE, *agents);
    }
}

fn datagram_agents(plan: &Plan) -> usize {
    plan.agents().filter(|it| it.role.is_ingest() && it.role != Role::Tcp).count()
}

/// The reduction of the default buffer sizes for a memory limit.
struct Fit {
    limit_bytes: u64,
    /// The part of the limit that the engine itself can use.
    budget_bytes: u64,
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
            let datagram_agents = datagram_agents(&plan);
            let fit = Self { limit_bytes, budget_bytes, halvings, buffer_bytes: plan.memory_bytes(), datagram_agents };
            Some((fit.buffer_bytes + smaller.shrink_default_tables(limit_bytes, datagram_agents), fit))
        });
        fits.find(|(bytes, fit)| *bytes <= budget_bytes || fit.halvings == HALVINGS_MAX).map(|(_, fit)| fit)
    }
}
