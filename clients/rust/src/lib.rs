//! Client library for EventStreamCore: publish events with acknowledgements, and subscribe to them.
//!
//! ```no_run
//! use eventstream_client::{Delivery, Message, Publisher, Start, Subscriber, Subscription};
//!
//! let publisher = Publisher::new("127.0.0.1:8081")?;
//! let receipt = publisher.publish(Message::new("sensor/temp", "23.5"))?;
//! println!("{:?}", receipt.wait()?.status);
//!
//! for delivery in Subscriber::new("127.0.0.1:8081", Subscription::new("sensor/#").start(Start::Earliest))? {
//!     if let Delivery::Event(event) = delivery? {
//!         println!("{} {:?}", event.topic, event.payload);
//!     }
//! }
//! # Ok::<(), eventstream_client::Error>(())
//! ```
//!
//! Each module uses only the modules listed above it:
//!
//! ```text
//! error        error types and messages
//! types        events, notices and acknowledgements
//! wire         frame encoding and decoding
//! greeting     the check of the engine's features
//! heartbeat    detection of dead connections (no I/O)
//! reconnect    TCP setup and reconnect backoff
//! tls          encryption and certificates (feature `tls`)
//! connection   TCP, TLS and socket pair transports
//! endpoint     the engine's address and the client's credentials
//! signal       a condition variable that is cheap when no thread is waiting
//! ordinals     a map keyed by frame ordinal
//! message      messages to publish, and their event ids
//! receipt      the pending result of a published event, and failures that the program has not seen
//! publishing   the publisher's state machine (no I/O)
//! subscription subscription options
//! done         recently acked events, for filtering redeliveries
//! logs         the log that each event came from
//! positions    the resume position in each stream
//! subscribing  the subscriber's state machine (no I/O)
//! session      a subscription for callers that manage their own sockets
//! publisher    the TCP publisher, with background threads
//! subscriber   the TCP subscriber, driven by the calling thread
//! search       a search of the event log, and its result
//! searcher     runs a search, with or without I/O
//! udp          the UDP publisher, which packs frames into datagrams
//! ```
#![forbid(unsafe_code)]

mod borrowed;
mod connection;
mod done;
mod endpoint;
mod error;
mod greeting;
mod heartbeat;
mod logs;
mod message;
mod ordinals;
mod own_engine;
mod positions;
mod publisher;
mod publishing;
mod receipt;
mod reconnect;
mod search;
mod searcher;
mod session;
mod signal;
mod subscriber;
mod subscribing;
mod subscription;
#[cfg(feature = "tls")]
mod tls;
mod types;
mod udp;
pub mod wire;

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use borrowed::{Delivered, EventMetadata, EventRef};
pub use endpoint::Endpoint;
pub use error::Error;
pub use logs::LogIds;
pub use message::Message;
#[doc(hidden)]
pub use own_engine::mark_engine_thread;
pub use publisher::{Options, Publisher};
pub use receipt::Receipt;
pub use search::{Omission, Search, SearchEnd, SearchError, SearchItem, SearchProgress, SearchStart};
pub use searcher::{SearchSession, Searcher};
pub use session::Session;
pub use subscriber::{Handle, Subscriber};
pub use subscription::{Start, Subscription};
#[cfg(feature = "tls")]
pub use tls::Tls;
pub use types::{Acknowledgement, Class, Delivery, Event, Gap, Position, Priority, Status, StreamStart};
pub use udp::{UdpOptions, UdpPublisher};
