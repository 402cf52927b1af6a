//! Reads the machine's topology from hwloc.
//!
//! Set `HWLOC_SYNTHETIC` or `HWLOC_XMLFILE` to make hwloc describe another machine, and preview the layout for it.

use std::num::NonZeroU64;

use hwlocality::Topology;
use hwlocality::object::TopologyObject;
use hwlocality::object::attributes::ObjectAttributes;
use hwlocality::object::distance::DistancesKind;
use hwlocality::object::types::ObjectType;
use hwlocality::topology::builder::BuildFlags;

use super::machine::{Cache, Cpu, Machine, Node};

const LOG_TARGET: &str = "eventstream::topology::discover";

impl Machine {
    /// Discovers the machine's topology and the parts of it that this process may use. If hwloc fails, only the
    /// process's CPU list is known.
    pub fn discover() -> Self {
        let described = Topology::builder()
            .with_flags(BuildFlags::INCLUDE_DISALLOWED)
            .map_err(|error| error.to_string())
            .and_then(|builder| builder.build().map_err(|error| error.to_string()));
        match described {
            Ok(topology) => Self::from_hwloc(&topology),
            Err(error) => {
                tracing::warn!(
                    target: LOG_TARGET,
                    %error,
                    "hwloc cannot read the machine's topology; treating every CPU as a separate core and ignoring NUMA"
                );
                Self::flat(affine_cpus().unwrap_or_else(|| vec![0]))
            }
        }
    }

    pub(super) fn from_hwloc(topology: &Topology) -> Self {
        let is_this_system = topology.is_this_system();
        // hwloc takes control groups into account, but not taskset or isolcpus.
        let affine = if is_this_system { affine_cpus() } else { None };
        let in_group = topology.allowed_cpuset();
        let cpus = topology.objects_with_type(ObjectType::PU).filter_map(|unit| {
            let number = os_index(unit)?;
            let is_allowed = in_group.is_set(number as usize);
            let is_usable = is_allowed && affine.as_ref().is_none_or(|set| set.contains(&number));
            Some(Cpu { is_allowed, is_usable, ..cpu(unit, number) })
        });
        Self {
            is_this_system,
            cpus: cpus.collect(),
            nodes: nodes(topology),
            caches: topology.objects().filter_map(cache).collect(),
            disk_cpu: None,
        }
    }
}

/// Returns the CPUs in this thread's affinity mask, in ascending order.
fn affine_cpus() -> Option<Vec<u32>> {
    let set = rustix::thread::sched_getaffinity(None).ok()?;
    Some((0..rustix::thread::CpuSet::MAX_CPU as u32).filter(|cpu| set.is_set(*cpu as usize)).collect())
}

fn os_index(object: &TopologyObject) -> Option<u32> {
    u32::try_from(object.os_index()?).ok()
}

fn cpu(unit: &TopologyObject, number: u32) -> Cpu {
    // Use hwloc's logical indexes, because the operating system's core numbers repeat in each package.
    let logical = |kind| unit.first_ancestor_with_type(kind).map(|object| object.logical_index() as u32);
    let node = unit.nodeset().and_then(|nodes| nodes.first_set()).map(|node| usize::from(node) as u32);
    Cpu {
        number,
        package: logical(ObjectType::Package).unwrap_or(0),
        core: logical(ObjectType::Core).unwrap_or(unit.logical_index() as u32),
        thread: logical(ObjectType::Core).map_or(0, |_| unit.sibling_rank() as u32),
        node,
        is_allowed: false,
        is_usable: false,
    }
}

fn cpus_of(object: &TopologyObject) -> Vec<u32> {
    object.cpuset().map_or_else(Vec::new, |set| set.iter_set().map(|cpu| usize::from(cpu) as u32).collect())
}

fn cache(object: &TopologyObject) -> Option<Cache> {
    let Some(ObjectAttributes::Cache(attributes)) = object.attributes() else { return None };
    let bytes = attributes.size().map_or(0, NonZeroU64::get);
    Some(Cache { name: format!("L{}", attributes.depth()), bytes, cpus: cpus_of(object) })
}

fn nodes(topology: &Topology) -> Vec<Node> {
    let node = |object: &TopologyObject| {
        let number = os_index(object)?;
        let is_allowed = topology.allowed_nodeset().is_set(number as usize);
        let memory_bytes = match object.attributes() {
            Some(ObjectAttributes::NUMANode(node)) if is_allowed => node.local_memory().map_or(0, NonZeroU64::get),
            _ => 0,
        };
        Some(Node { number, memory_bytes, cpus: cpus_of(object), distances: Vec::new() })
    };
    let mut nodes = Vec::from_iter(topology.objects_with_type(ObjectType::NUMANode).filter_map(node));
    nodes.sort_by_key(|node| node.number);
    add_distances(topology, &mut nodes);
    nodes
}

/// Sets the distances of the nodes, if they are known.
fn add_distances(topology: &Topology, nodes: &mut [Node]) {
    let matrices = topology.distances(Some(DistancesKind::MEANS_LATENCY)).unwrap_or_default();
    let of_nodes = matrices.iter().find(|matrix| {
        matrix.objects().all(|object| object.is_some_and(|object| object.object_type() == ObjectType::NUMANode))
    });
    let Some(matrix) = of_nodes else { return };
    let index_of = |node: &Node| matrix.objects().position(|object| object.and_then(os_index) == Some(node.number));
    let Some(indexes) = nodes.iter().map(index_of).collect::<Option<Vec<_>>>() else { return };
    for (node, from) in nodes.iter_mut().zip(&indexes) {
        node.distances = indexes.iter().map(|to| matrix.distances()[from * matrix.num_objects() + to]).collect();
    }
}
