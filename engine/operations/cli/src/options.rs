//! Loads the configuration and applies command-line overrides.

use std::path::{Path, PathBuf};
use std::sync::Once;

use eventstream_config::{Config, LayoutMode};
use eventstream_control::topology::{Machine, Plan};

/// Options that determine the thread layout.
#[derive(Clone, clap::Args)]
pub struct LayoutOptions {
    /// Configuration file, in YAML. If omitted, the defaults documented in configs/default.yaml are used.
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Network interface to receive on with AF_XDP. Repeat it, or use commas, for several. Overrides xdp.interface.
    #[arg(long, value_delimiter = ',')]
    pub iface: Vec<String>,
    /// CPUs for the data threads, such as 1 or 2,3. Overrides layout.cpus.
    #[arg(long, value_delimiter = ',')]
    pub cpus: Option<Vec<u32>>,
    /// This host's id in cluster.nodes. Overrides cluster.node, so that all nodes can share one configuration file.
    #[arg(long, value_name = "ID")]
    pub node: Option<u64>,
}

fn load(path: Option<&Path>) -> Result<Config, String> {
    path.map_or_else(|| Ok(Config::default()), |path| Config::load(path).map_err(|errors| errors.to_string()))
}

/// Loads only the keys needed to locate the control socket. Errors in other keys cause just a warning, because they do
/// not affect the running engine.
pub(crate) fn load_for_control(path: Option<&Path>) -> Result<Config, String> {
    // Warn only once: a command may send many requests, and `top` takes over the screen after the first.
    static FIRST: Once = Once::new();
    let Some(path) = path else { return Ok(Config::default()) };
    let keys = [("control", "socket"), ("process", "user")];
    let (config, ignored) = Config::load_keys(path, &keys).map_err(|errors| errors.to_string())?;
    FIRST.call_once(|| {
        if let Some(errors) = ignored {
            eprintln!("eventstream: warning: the engine would not start with this file:\n{errors}");
        }
    });
    Ok(config)
}

/// Loads the configuration and applies the command-line overrides.
pub fn configured(options: &LayoutOptions) -> Result<Config, String> {
    let config = engine_configured(options)?;
    crate::program::check_settings(&config).map_err(|errors| errors.to_string())?;
    Ok(config)
}

/// Like [`configured`], for a command that describes the host, and so needs none of an application's settings.
pub(crate) fn engine_configured(options: &LayoutOptions) -> Result<Config, String> {
    let mut config = load(options.config.as_deref())?;
    if !options.iface.is_empty() {
        config.xdp.interface.clone_from(&options.iface);
        config.places.override_by("xdp.interface", "--iface");
    }
    if let Some(node) = options.node {
        config.cluster.node = Some(node);
        config.places.override_by("cluster.node", "--node");
        if config.cluster.own_address().is_none() {
            return Err(format!("--node {node}: cluster.nodes has no node with this id"));
        }
    }
    if let Some(cpus) = &options.cpus {
        if config.layout.mode == LayoutMode::Explicit {
            return Err("--cpus cannot be combined with `layout.mode: explicit`, which already assigns a CPU to each \
                 thread"
                .into());
        }
        config.layout.cpus = cpus.clone();
        config.places.override_by("layout.cpus", "--cpus");
    }
    let has_store = eventstream_handover::store::capacity().is_some();
    crate::socket_buffers::fit(&mut config, has_store, crate::cgroup::memory_limit_bytes());
    crate::program::adapt(&mut config);
    crate::cgroup::fit_memory_limit(&mut config);
    Ok(config)
}

pub(crate) fn machine_of(config: &Config) -> Machine {
    Machine::discover().with_disk_of(config.storage.directory.as_deref())
}

/// Plans the thread layout for a configuration on `machine`. Any assumptions are added to the plan's notes.
pub fn planned(config: &Config, machine: &Machine) -> Result<Plan, String> {
    Plan::for_host(config, machine).map_err(|error| error.to_string())
}
