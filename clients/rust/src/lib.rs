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
//! The modules, from the bytes up; each uses only those above it:
//!
//! ```text
//! error        what can go wrong, and what to do about it
//! types        what is handed out: events, notices, acknowledgements
//! wire         bytes to frames and back: the only place that knows the layout
//! heartbeat    when a silent connection is given up: no sockets, no clock
//! reconnect    when to try again, and when no more; sockets
//! tls          encryption and certificates; only with the feature `tls`
//! connection   what bytes go over: TCP, with or without TLS, or a socket pair
//! endpoint     where the engine is, and the token by which it knows this client
//! signal       conditions to wait for, which cost nothing while no thread waits
//! ordinals     items by their ordinals
//! message      what is published, and its id
//! receipt      what becomes of it, once it is known
//! publishing   what is unacknowledged, and what has to be sent: no sockets, no clock
//! subscription what is asked for when a client subscribes
//! done         events that are done, and of which the engine may not have heard
//! positions    where a subscription resumes in each stream
//! subscribing  where a subscription is, and how it goes on: no sockets, no clock
//! session      one connection of it, for programs with sockets of their own
//! publisher    publishing over a thread of its own
//! subscriber   subscribing over the thread that reads
//! udp          frames packed into datagrams
//! ```
#![forbid(unsafe_code)]

mod connection;
mod done;
mod endpoint;
mod error;
mod heartbeat;
mod message;
mod ordinals;
mod positions;
mod publisher;
mod publishing;
mod receipt;
mod reconnect;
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

pub use endpoint::Endpoint;
pub use error::Error;
pub use message::Message;
pub use publisher::{Options, Publisher};
pub use receipt::Receipt;
pub use session::Session;
pub use subscriber::{Handle, Subscriber};
pub use subscription::{Start, Subscription};
#[cfg(feature = "tls")]
pub use tls::Tls;
pub use types::{Acknowledgement, Class, Delivery, Event, Gap, Position, Priority, Status};
pub use udp::{UdpOptions, UdpPublisher};
