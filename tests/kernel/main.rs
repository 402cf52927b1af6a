//! The XDP programs and AF_XDP sockets in the real kernel. These tests need root.

mod afxdp;
mod busy_poll;
mod drivers;
mod host_traffic;
mod interface;
mod jumbo;
mod link;
mod multicast;
mod packets;
mod receiver;
mod senders;
mod steering;
