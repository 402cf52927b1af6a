//! Loads the configuration, and applies the command line's overrides.

use std::path::{Path, PathBuf};
use std::sync::Once;

use eventstream::config::{Config, LayoutMode};
use eventstream::topology::{Machine, Nic, Plan};

/// Options that decide the layout of threads.
#[derive(Clone, clap::Args)]
pub struct LayoutOptions {
    /// YAML file. Without it the engine uses its defaults, which configs/default.yaml documents.
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Interface to serve by AF_XDP, instead of the configured one.
    #[arg(long)]
    pub iface: Option<String>,
    /// CPUs of the data threads, such as 1 or 2,3, instead of the configured ones.
    #[arg(long, value_delimiter = ',')]
    pub cpus: Option<Vec<u32>>,
    /// Id of this host among cluster.nodes, instead of the configured one, so that all nodes can share one file.
    #[arg(long, value_name = "ID")]
    pub node: Option<u64>,
}

fn load(path: Option<&Path>) -> Result<Config, String> {
    path.map_or_else(|| Ok(Config::default()), |path| Config::load(path).map_err(|errors| errors.to_string()))
}

/// Loads the keys that locate the control socket. Errors in other keys are only a warning: the running engine does not have them.
pub fn load_for_control(path: Option<&Path>) -> Result<Config, String> {
    // A command may send many requests, and `top` owns the screen after its first.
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

/// The configuration, with the overrides of the command line.
pub fn configured(options: &LayoutOptions) -> Result<Config, String> {
    let mut config = load(options.config.as_deref())?;
    if let Some(interface) = &options.iface {
        config.xdp.interface = Some(interface.clone());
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
            return Err(
                "--cpus cannot be combined with layout.mode explicit, which names the CPU of each thread".into()
            );
        }
        config.layout.cpus = cpus.clone();
        config.places.override_by("layout.cpus", "--cpus");
    }
    Ok(config)
}

pub fn machine_of(config: &Config) -> Machine {
    Machine::discover().with_disk_of(config.storage.directory.as_deref())
}

/// The layout that a configuration gets on a machine, with notes on assumptions.
pub fn planned(config: &Config, machine: &Machine) -> Result<Plan, String> {
    let (nic, assumed) = Nic::wanted(config).map_err(|error| error.to_string())?;
    let mut plan = Plan::derive(config, machine, &nic).map_err(|error| error.to_string())?;
    plan.notes.extend(assumed);
    Ok(plan)
}
