use std::time::Duration;

use eventstream_broadcast::{Delivery, Reader};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path = std::env::args().nth(1).unwrap_or("/dev/shm/prices.broadcast".into());
    let mut reader = Reader::watch(path).map_err(|error| error.to_string())?;
    let mut last_state = "running";
    loop {
        let state = match (reader.delay(), reader.is_engine_running()) {
            (Some(_), _) => "running, but its events are delayed",
            (None, true) => "running",
            (None, false) => "stopped",
        };
        if std::mem::replace(&mut last_state, state) != state {
            eprintln!("the engine is {state}");
        }
        // For the lowest latency, spin on `reader.poll()` instead.
        match reader.wait(Duration::from_millis(10)).map_err(|error| error.to_string())? {
            Some(Delivery::Event(event)) => println!("{} {}", event.topic.escape_ascii(), event.payload.escape_ascii()),
            Some(Delivery::Missed(count)) => eprintln!("missed {count} events"),
            Some(Delivery::Gap) => eprintln!("missed an unknown number of events"),
            None => {}
        }
    }
}
