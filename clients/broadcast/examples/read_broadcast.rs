use std::time::Duration;

use eventstream_broadcast::{Delivery, Reader};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = std::env::args().nth(1).unwrap_or("/dev/shm/prices.broadcast".into());
    let mut reader = Reader::open(path).map_err(|error| error.to_string())?;
    loop {
        // For the lowest latency, spin on `reader.poll()` instead.
        match reader.wait(Duration::from_secs(1))? {
            Some(Delivery::Event(event)) => println!("{} {}", event.topic.escape_ascii(), event.payload.escape_ascii()),
            Some(Delivery::Missed(count)) => eprintln!("missed {count} events"),
            Some(Delivery::Gap) => eprintln!("missed an unknown number of events"),
            None => {
                eprintln!("no events; the engine is {}", if reader.is_engine_running() { "idle" } else { "stopped" })
            }
        }
    }
}
