// The whole `eventstream` command line, with a handler that dead-letters invalid orders:
//
//     cargo run --release --example orders -- run
//     cargo run --release --example orders -- send orders/new '7 apples'

use std::process::ExitCode;

use eventstream::worker::{EventView, Handler, Outcome};

struct OrderCheck;

impl Handler for OrderCheck {
    fn handle(&mut self, event: &EventView<'_>, _end_of_batch: bool) -> Outcome {
        let has_quantity = event.payload().first().is_some_and(u8::is_ascii_digit);
        if event.topic().starts_with("orders/") && !has_quantity {
            return Outcome::Reject("an order must start with its quantity");
        }
        Outcome::Done
    }
}

fn main() -> ExitCode {
    eventstream::run_cli(|_class, _worker| OrderCheck)
}
