use std::time::Duration;

use eventstream_broadcast::{Delivery, Reader};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = std::env::args().nth(1).unwrap_or("/dev/shm/prices.broadcast".into());
    let mut reader = Reader::watch(path).map_err(|error| error.to_string())?;
    let mut was_delayed = false;
    loop {
        let is_delayed = reader.delay().is_some();
        if std::mem::replace(&mut was_delayed, is_delayed) != is_delayed {
            eprintln!("events are {}", if is_delayed { "delayed" } else { "on time again" });
        }
        // For the lowest latency, spin on `reader.poll()` instead.
        match reader.wait(Duration::from_secs(1)).map_err(|error| error.to_string())? {
            Some(Delivery::Event(event)) => println!("{} {}", event.topic.escape_ascii(), event.payload.escape_ascii()),
            Some(Delivery::Missed(count)) => eprintln!("missed {count} events"),
            Some(Delivery::Gap) => eprintln!("missed an unknown number of events"),
            None if is_delayed => {}
            None => {
                eprintln!("no events; the engine is {}", if reader.is_engine_running() { "idle" } else { "stopped" })
            }
        }
    }
}
