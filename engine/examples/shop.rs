//! Embeds the engine in an application: publishes orders, validates them in a handler, bills them from a durable
//! subscription, and shuts down.
//!
//! Run it with `cargo run --example shop [DIRECTORY]`. A second run with the same directory resumes after the last
//! billed order.

use std::error::Error;
use std::time::Duration;

use eventstream::config::Config;
use eventstream::engine::Engine;
use eventstream::frame::Class;
use eventstream::publish::Message;
use eventstream::subscribe::{Item, SubscribeError, Subscription};
use eventstream::worker::{EventView, Handler, Outcome};

/// Validates orders before they are logged.
struct Check;

impl Handler for Check {
    fn handle(&mut self, event: &EventView<'_>, _end_of_batch: bool) -> Outcome {
        match event.payload() {
            [] => Outcome::Reject("the order is empty"),
            _ => Outcome::Done,
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let temporary = std::env::temp_dir().join(format!("shop-{}", std::process::id()));
    let directory = std::env::args_os().nth(1).map_or(temporary, Into::into);
    let mut config = Config::parse("listen: {udp_port: 0, tcp_port: 0}", "shop")?;
    config.storage.directory = Some(directory);
    let engine = Engine::builder().config(config).handlers(|_class: Class, _worker: usize| Check).start()?;
    let control = engine.control();

    let publisher = control.publisher()?;
    let orders = ["3 apples", "", "1 pear"].map(|order| publisher.publish(Message::new("orders/new", order)));
    for receipt in orders {
        let answer = receipt?.wait()?;
        println!("published: {:?} {}", answer.status, answer.reason.unwrap_or_default());
    }

    // The engine stores the position, so acknowledged events are not redelivered, even after a restart.
    let mut billing = control.events(Subscription::to("orders/#").durable("billing").from_earliest())?;
    loop {
        match billing.next_within(Duration::from_secs(1)) {
            Ok(Item::Event(order)) => {
                println!("billed: {}", String::from_utf8_lossy(&order.payload));
                billing.done(&order)?;
            }
            Ok(missing) => println!("no longer available: {missing:?}"),
            Err(SubscribeError::Timeout) => break,
            Err(error) => return Err(error.into()),
        }
    }
    drop(billing);

    let report = engine.drain();
    println!("handled: {}, balanced: {}", report.ledger.events.accepted, report.ledger.balanced);
    Ok(())
}
