//! Tests the XDP programs and AF_XDP sockets against the real kernel. These tests require root.

mod afxdp;
mod arbitration;
mod busy_poll;
mod coalesced;
mod drivers;
mod fleet;
mod host_traffic;
mod interface;
mod interface_list;
mod jumbo;
mod link;
mod many_queues;
mod multicast;
mod packets;
mod receiver;
mod senders;
mod steering;
mod two_links;
