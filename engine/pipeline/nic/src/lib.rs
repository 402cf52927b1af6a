//! The kernel boundary: AF_XDP sockets and their memory, the steering program, and host network configuration.
//!
//! ```text
//!            control thread                                    ingest agent, for one or more queues
//!   ┌───────────────────────────────────┐            ┌────────────────────────────────────────┐
//!   │ Interface   static properties     │   open()   │ XskQueue<XskRings>                     │
//!   │ SteerProgram  maps, mode, counters├───────────►│   fill ring ◄── free slots of FramePool│
//!   │ NetWatch    addresses, link       │            │   rx ring   ──► slots with a packet    │
//!   └───────────────────────────────────┘            └────────────────────────────────────────┘
//! ```
//!
//! To avoid losing packets, [`open`](open::open) populates a socket's fill ring before it adds the socket to the
//! program's map. Teardown runs in reverse: the program is detached before any socket is closed.
//!
//! [`UdpSocket`] receives the datagrams that are not steered, through the kernel's network stack.
//!
//! Unsafe code that calls the kernel is confined to this crate, behind a safe API. The crate is internal to
//! `eventstream`.

mod addresses;
mod assignment;
mod attach;
mod busy_poll;
mod classic_bpf;
mod copy_socket;
mod device;
mod drivers;
mod error;
mod ethtool;
mod host_maps;
mod inherited;
mod interface;
mod jumbo;
mod link_status;
mod links;
mod load;
mod multicast;
mod napi;
mod netlink;
mod offloads;
mod open;
mod options;
mod other_sockets;
mod port_holder;
mod privileges;
mod profile;
mod program;
mod queue;
mod renewal;
mod ring;
mod rings;
mod senders;
mod setting;
mod shortcut;
mod socket_owner;
mod stale;
mod stamps;
mod udp_messages;
mod udp_port;
mod udp_socket;
mod udp_spread;
mod umem;
mod verdicts;
mod xsk;

pub use addresses::{NetEvent, NetWatch};
pub use assignment::{Assignment, DeviceQueue, check_distinct};
pub use busy_poll::missing_busy_polling;
pub use copy_socket::{COPY_BATCH, CopyBatch, CopySocket, Outgoing};
pub use device::{Device, Interrupt};
pub use drivers::{Facts, InterfaceDrops, Obstacle, Peer, Remedy};
pub use error::{NicError, describe};
pub use ethtool::{Queues, Settings};
pub use host_maps::AddressChange;
pub use inherited::{peer_pid, take_passed_descriptors};
pub use interface::{Attached, Hook, Interface};
pub use jumbo::{JumboLimit, PACKET_HEADROOM_BYTES};
pub use link_status::LinkStatus;
pub use multicast::{HostGroups, JoinOn, Membership, SocketHandle};
pub use napi::{NapiThread, NapiThreads};
pub use offloads::{Offload, SuspendedOffloads};
pub use open::{DeviceLosses, Kept, NicSetup, PreparedNic, QueueMode, ReleasedDevices, XskReady, open};
pub use options::{Attach, Channel, ChecksumPolicy, Mode, PortSenders, Require, SteeredChannel, XdpOptions};
pub use port_holder::{PortKind, holder_name, holder_of, port_holder, udp_rival};
pub use privileges::{host_memory_bytes, lockable_bytes, missing_rights};
pub use profile::{FlowHash, Lower, Profile, Support};
pub use program::{SteerProgram, Switch};
pub use queue::{BURST, Batch, PREFETCH_AHEAD, PREFETCHED_BYTES, Receipt, Received, XskQueue, zero_copy_frames};
#[cfg(any(test, feature = "fakes"))]
pub use rings::fake;
pub use rings::{Descriptor, Rings, XskStatistics};
pub use senders::SourceRefusal;
pub use socket_owner::{TcpSocket, is_own_address};
pub use stale::program_in_the_way;
pub use stamps::StampReader;
pub use udp_messages::{Message, Messages};
#[cfg(any(test, feature = "fakes"))]
pub use udp_socket::send_in_segments;
pub use udp_socket::{Gro, UdpSocket, UdpSocketOptions};
pub use udp_spread::Spread;
pub use verdicts::QueueVerdicts;
pub use xsk::XskRings;
