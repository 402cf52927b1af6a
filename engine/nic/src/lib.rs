//! The kernel boundary: AF_XDP sockets and their memory, the steering program, and what the host says of itself.
//!
//! ```text
//!            control thread                                    ingest agent, one a queue
//!   ┌───────────────────────────────────┐            ┌────────────────────────────────────────┐
//!   │ Interface   facts, asked once     │   open()   │ XskQueue<XskRings>                     │
//!   │ SteerProgram  maps, switch, counts├───────────►│   fill ring ◄── free slots of FramePool│
//!   │ NetWatch    addresses, link       │            │   rx ring   ──► slots with a packet    │
//!   └───────────────────────────────────┘            └────────────────────────────────────────┘
//! ```
//!
//! [`open`](open::open) builds everything in the one order that loses nothing: UMEM, sockets, fill ring, socket map,
//! and only then the program. The way back is the reverse: the program is detached before a socket is closed, or
//! packets would be steered into nothing.
//!
//! Beside it stands [`UdpSocket`], the kernel's own way in for what is not steered.
//!
//! Unsafe code that deals with the kernel is confined to this crate, behind a safe API. The crate is internal to `eventstream`.

mod addresses;
mod attach;
mod device;
mod error;
mod ethtool;
mod host_maps;
mod interface;
mod link_status;
mod links;
mod load;
mod memberships;
mod multicast;
mod napi;
mod netlink;
mod open;
mod options;
mod other_sockets;
mod port_holder;
mod program;
mod queue;
mod renewal;
mod rights;
mod ring;
mod rings;
mod senders;
mod stamps;
mod tcp_info;
mod udp_port;
mod udp_socket;
mod xsk;

pub use addresses::{NetEvent, NetWatch};
pub use device::{Device, Interrupt};
pub use error::{NicError, describe, errno_name};
pub use ethtool::{Queues, Settings};
pub use host_maps::AddressChange;
pub use interface::{Attached, Hook, Interface};
pub use link_status::LinkStatus;
pub use memberships::Memberships;
pub use multicast::{HostGroups, JoinOn, Membership, SocketHandle};
pub use napi::{NapiThread, NapiThreads};
pub use open::{Kept, NicSetup, QueueMode, XskReady, open};
pub use options::{Attach, Channel, ChecksumPolicy, Mode, PortSenders, Require, SteeredChannel, XdpOptions};
pub use port_holder::{PortKind, holder_of, port_holder};
pub use program::{QueueVerdicts, SteerProgram, Switch, program_in_the_way};
pub use queue::{BURST, Batch, PREFETCH_AHEAD, Receipt, Received, XskQueue};
pub use rights::missing_rights;
#[cfg(any(test, feature = "fakes"))]
pub use rings::fake;
pub use rings::{Descriptor, Rings, XskStatistics};
pub use senders::SourceRefusal;
pub use stamps::StampReader;
pub use tcp_info::{TcpOrigin, since_last_ack};
#[cfg(any(test, feature = "fakes"))]
pub use udp_socket::send_in_segments;
pub use udp_socket::{Gro, Message, Messages, UdpSocket, UdpSocketOptions};
pub use xsk::XskRings;
