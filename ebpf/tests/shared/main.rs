//! The code that the XDP programs share with user space, tested without a kernel.

mod blast;
mod decision;
mod stamp;
