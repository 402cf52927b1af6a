//! An application that fails on request. Its factory fails while the file in `FAIL_FILE` exists, and its handler obeys
//! the end of each payload. With `DELAY_MS`, it instead takes that long for every event.

use std::time::Duration;

use eventstream::worker::{Counter, EventView, Handler, Outcome};

/// A panic's payload that panics again once it has been caught, which kills the thread.
struct SecondPanic;

impl Drop for SecondPanic {
    fn drop(&mut self) {
        panic!("a second panic");
    }
}

struct Faulty {
    is_poisoned: bool,
    events: Counter,
    delay: Option<Duration>,
}

impl Handler for Faulty {
    fn handle(&mut self, event: &EventView<'_>, _end_of_batch: bool) -> Outcome {
        if let Some(delay) = self.delay {
            std::thread::sleep(delay);
            return Outcome::Done;
        }
        let payload = String::from_utf8_lossy(event.payload());
        match payload.rsplit(' ').next() {
            Some("poison") => self.is_poisoned = true,
            Some("kill") => std::panic::panic_any(SecondPanic),
            Some("slow") => std::thread::sleep(Duration::from_millis(150)),
            Some("retry") if event.attempt() == 1 => return Outcome::Retry,
            _ => {}
        }
        self.events.add(1);
        eprintln!("handled {payload}");
        Outcome::Done
    }

    fn reads_fields(&self) -> bool {
        assert!(!self.is_poisoned);
        false
    }

    fn wants_last_tick(&self) -> bool {
        assert!(!self.is_poisoned);
        false
    }

    fn tick_interval(&self) -> Option<Duration> {
        assert!(!self.is_poisoned);
        Some(Duration::from_millis(50))
    }
}

fn main() -> std::process::ExitCode {
    eventstream::run_application(|(), worker| {
        if std::env::var_os("FAIL_FILE").is_some_and(|path| std::path::Path::new(&path).exists()) {
            return Err("the file exists".into());
        }
        for (side, value) in [("ask", f64::INFINITY), ("bid", f64::NEG_INFINITY), ("\"mid\"", f64::NAN)] {
            worker.gauge_with_labels("best_price", "Not finite while the book is empty.", &[("side", side)]).set(value);
        }
        let events = worker.counter_with_labels("events", "Handled events.", &[("feed", "a")]);
        let delay = std::env::var("DELAY_MS").ok().and_then(|text| text.parse().ok()).map(Duration::from_millis);
        Ok(Faulty { is_poisoned: std::env::var_os("POISONED").is_some(), events, delay })
    })
}
