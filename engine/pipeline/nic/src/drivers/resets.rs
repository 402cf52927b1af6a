//! The drivers for which a reset of the NIC and the XDP program affect each other.

use crate::interface::Interface;

impl Interface {
    /// Returns whether the driver forgets a native program when the link, the MTU or a ring changes, although the kernel
    /// still lists it. See `vmxnet3_rq_cleanup_all`.
    pub(crate) fn drops_program_at_reset(&self) -> bool {
        self.driver == "vmxnet3" && !super::is_trusted()
    }

    /// Returns whether the driver resets the NIC even when one native program replaces another. See `bnxt_xdp_set`.
    pub(crate) fn resets_at_program_change(&self) -> bool {
        self.driver == "bnxt_en"
    }
}
