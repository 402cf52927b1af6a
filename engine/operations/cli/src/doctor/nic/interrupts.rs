//! Checks on which CPUs a device's receive interrupts run.

use eventstream_control::topology::Machine;
use eventstream_nic::{Interrupt, Profile};

use crate::doctor::check::Check;

/// Returns whether `cpu` is on `node`, or either location is unknown.
fn is_near(cpu: u32, node: Option<u32>, machine: &Machine) -> bool {
    node.is_none() || machine.cpu(cpu).is_none_or(|cpu| cpu.node.is_none() || cpu.node == node)
}

/// Returns the usable CPUs on `node`, or all usable CPUs if it has none.
pub(super) fn near_cpus(node: Option<u32>, machine: &Machine) -> Vec<u32> {
    let near: Vec<u32> = machine.usable().into_iter().filter(|cpu| is_near(*cpu, node, machine)).collect();
    if near.is_empty() { machine.usable() } else { near }
}

/// Reports receive interrupts that all go to one CPU, or that go to a different NUMA node than the NIC's.
pub(super) fn check(
    interrupts: &[Interrupt],
    profile: &Profile,
    node: Option<u32>,
    machine: &Machine,
    data_cpus: &[u32],
) -> Option<Check> {
    let in_use = interrupts.iter().filter(|interrupt| interrupt.queue.is_some());
    let placed: Vec<(u32, u32)> =
        in_use.filter_map(|interrupt| Some((interrupt.number, interrupt.effective.parse().ok()?))).collect();
    let near = near_cpus(node, machine);
    let is_far = |cpu: &u32| !is_near(*cpu, node, machine) && !near.contains(cpu);
    let (_, first) = *placed.first()?;
    let (found, costs) = if let Some((number, cpu)) = placed.iter().find(|(_, cpu)| is_far(cpu)) {
        let found = format!("interrupt {number} is handled by CPU {cpu}, which is not on the NIC's NUMA node");
        (found, "every packet is transferred between NUMA nodes")
    } else if placed.len() > 1 && near.len() > 1 && placed.iter().all(|(_, cpu)| *cpu == first) {
        let found = format!("the interrupts of all {} receive queues are handled by CPU {first}", placed.len());
        (found, "a single CPU handles kernel packet processing for all queues")
    } else {
        return None;
    };
    // Keep the interrupts off the data threads' cores, unless that would crowd them onto too few.
    let is_free = |cpu: &u32| !data_cpus.iter().any(|data| machine.share_core(*cpu, *data));
    let free: Vec<u32> = near.iter().copied().filter(is_free).collect();
    let targets = if free.len() >= placed.len().min(data_cpus.len().max(2)) { free } else { near };
    let spread = placed.iter().zip(targets.iter().cycle());
    let commands = spread.map(|((number, _), cpu)| format!("echo {cpu} > /proc/irq/{number}/smp_affinity_list"));
    let mut fix = commands.collect::<Vec<_>>().join("; ");
    if profile.moves_interrupts_at_reset {
        fix += " # after each start in native mode, because the driver then moves them back";
    }
    Some(Check::advice("nic interrupts", found, costs).with_fix(fix))
}

#[cfg(test)]
mod tests {
    use eventstream_control::topology::Cpu;
    use eventstream_nic::Facts;

    use super::*;

    fn interrupt(queue: u32, cpu: u32) -> Interrupt {
        let (name, effective) = (format!("eth0-rx-{queue}"), cpu.to_string());
        Interrupt { number: 30 + queue, name, queue: Some(queue), allowed: "0-3".into(), effective, count: 1 }
    }

    /// CPUs 0 and 1 are on node 0, CPUs 2 and 3 on node 1.
    fn machine() -> Machine {
        let mut machine = Machine::flat(0..4);
        machine.cpus.iter_mut().for_each(|cpu: &mut Cpu| cpu.node = Some(cpu.number / 2));
        machine
    }

    #[test]
    fn concentrated_or_remote_interrupts_are_spread_over_the_nics_node() {
        let profile = Facts::default().profile();
        let fix = |cpus: [u32; 2], node| {
            check(&[interrupt(0, cpus[0]), interrupt(1, cpus[1])], profile, node, &machine(), &[0, 1])
                .and_then(|check| check.fix)
        };
        let near = "echo 2 > /proc/irq/30/smp_affinity_list; echo 3 > /proc/irq/31/smp_affinity_list";
        assert_eq!(fix([2, 2], Some(1)).as_deref(), Some(near));
        assert_eq!(fix([2, 0], Some(1)).as_deref(), Some(near));
        assert_eq!(fix([0, 0], None).as_deref(), Some(near), "the data threads are avoided");
        assert_eq!(fix([2, 3], Some(1)), None);
        assert_eq!(fix([0, 3], None), None, "the NIC's node is unknown");
        assert!(check(&[], profile, Some(1), &machine(), &[]).is_none(), "a virtual device has no interrupts");
    }

    #[test]
    fn a_driver_that_moves_its_interrupts_needs_the_commands_after_the_start() {
        // The in-tree driver reports the kernel's release.
        for (version, is_moved) in [("6.12.0", true), ("2.11.1g", true), ("2.12.0g", false)] {
            let ena = Facts {
                driver: "ena".into(),
                version: version.into(),
                kernel_release: "6.12.0".into(),
                ..Facts::default()
            };
            let found = check(&[interrupt(0, 0), interrupt(1, 0)], ena.profile(), None, &machine(), &[]).unwrap();
            assert_eq!(found.fix.unwrap().contains("after each start"), is_moved, "{version}");
        }
    }
}
