//! Counts each device's readings, and raises an alarm when a device falls silent.
//!
//! ```sh
//! cargo run --release --example telemetry -- run
//! cargo run --release --example telemetry -- tail 'alarm/#'
//! cargo run --release --example telemetry -- generate 127.0.0.1:8081 100 1000
//! cargo run --release --example telemetry -- run --take-over
//! ```
//!
//! A number on `device/NAME` emits `COUNT NUMBER` on `count/NAME`. The name can precede the number, so that an input
//! with `topic: 'device/{key}'` takes it from each datagram. Each handler saves its devices in `$STATE_DIRECTORY`, or
//! else the current directory, and the next run loads them. That survives restarts with the same number of workers.
//! After a crash, only the log has the latest counts.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use eventstream::publish::{Message, Publisher, Status};
use eventstream::worker::{EventView, Handler, HandlerContext, Outcome};

const SILENCE_TICKS: u64 = 5;

#[derive(Default)]
struct Device {
    count: u64,
    is_silent: bool,
    /// The ticks since the last reading. Unlike the clock, they stop while the engine is paused or stalled.
    ticks: u64,
}

#[derive(Default)]
struct Telemetry {
    devices: BTreeMap<String, Device>,
    file: Option<PathBuf>,
}

impl Handler for Telemetry {
    fn handle_with(&mut self, event: &EventView<'_>, context: &mut HandlerContext<'_>) -> Outcome {
        let Some(name) = event.topic().strip_prefix("device/") else { return Outcome::Done };
        let last_word = str::from_utf8(event.payload()).ok().and_then(|text| text.rsplit(' ').next());
        let Some(reading) = last_word.filter(|text| text.parse::<f64>().is_ok()) else {
            return Outcome::Reject("a reading must be a number");
        };
        let device = self.devices.entry(name.to_owned()).or_default();
        let mut emitted = context.emit(&format!("count/{name}"), format!("{} {reading}", device.count + 1));
        if device.is_silent {
            emitted = emitted.and(context.emit(&format!("alarm/{name}"), "resumed"));
        }
        // The engine discards the output of a rejected event, but cannot undo a change of state.
        if emitted.is_ok() {
            *device = Device { count: device.count + 1, is_silent: false, ticks: 0 };
        }
        emitted.into()
    }

    fn tick_interval(&self) -> Option<Duration> {
        Some(Duration::from_secs(1))
    }

    fn handle_tick(&mut self, context: &mut HandlerContext<'_>) {
        for (name, device) in self.devices.iter_mut().filter(|(_, device)| !device.is_silent) {
            device.ticks += 1;
            if device.ticks > SILENCE_TICKS {
                // If this tick has used up its space, the next one raises the alarm.
                device.is_silent = context.emit(&format!("alarm/{name}"), "silent").is_ok();
            }
        }
    }
}

impl Telemetry {
    fn load(file: PathBuf) -> Result<Self, Box<dyn Error>> {
        let text = match fs::read_to_string(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            text => text?,
        };
        let mut devices = BTreeMap::new();
        // A topic can contain any character but NUL.
        for entry in text.split_terminator('\0') {
            let [count, is_silent, name] = entry.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                return Err(format!("{} is corrupt", file.display()).into());
            };
            devices.insert(name.into(), Device { count: count.parse()?, is_silent: is_silent.parse()?, ticks: 0 });
        }
        Ok(Self { devices, file: Some(file) })
    }

    fn save(&self) -> io::Result<()> {
        let Some(path) = self.file.as_ref().filter(|_| !self.devices.is_empty()) else { return Ok(()) };
        let entries = self.devices.iter().map(|(name, it)| format!("{} {} {name}\0", it.count, it.is_silent));
        let mut file = File::create(path.with_extension("new"))?;
        file.write_all(entries.collect::<String>().as_bytes())?;
        file.sync_all()?;
        fs::rename(path.with_extension("new"), path)
    }
}

impl Drop for Telemetry {
    fn drop(&mut self) {
        // The engine reports a panic here in its exit code.
        self.save().expect("cannot save the devices");
    }
}

/// Publishes one reading per device and round.
fn generate(address: &str, devices: u32, rounds: u32) -> Result<ExitCode, Box<dyn Error>> {
    let publisher = Publisher::new(address)?;
    for round in 1..=rounds {
        let publish = |device| publisher.publish(Message::new(&format!("device/{device}"), &round.to_string()));
        for receipt in (0..devices).map(publish).collect::<Vec<_>>() {
            if receipt?.wait()?.status == Status::DeadLettered {
                return Err("a reading became a dead letter".into());
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    if let [_, command, address, devices, rounds] = &std::env::args().collect::<Vec<_>>()[..]
        && command == "generate"
    {
        return generate(address, devices.parse()?, rounds.parse()?);
    }
    let directory = PathBuf::from(std::env::var_os("STATE_DIRECTORY").unwrap_or_default());
    Ok(eventstream::run_cli(move |class, worker| {
        Telemetry::load(directory.join(format!("devices-{class}-{worker}"))).expect("cannot load the devices")
    }))
}

#[test]
fn a_silent_device_raises_one_alarm() {
    let mut worker = eventstream::worker::TestWorker::new(Telemetry::default());
    assert_eq!(worker.handle("device/a", "21.5"), Outcome::Done);
    assert_ne!(worker.handle("device/a", "warm"), Outcome::Done);
    worker.advance(Duration::from_secs(4));
    assert_eq!(worker.take_emitted(), [("count/a".into(), "1 21.5".into())]);
    worker.advance(Duration::from_secs(60));
    assert_eq!(worker.take_emitted(), [("alarm/a".into(), "silent".into())]);
    worker.handle_window("device/a", &["22"]);
    assert_eq!(worker.take_emitted(), [("count/a".into(), "2 22".into()), ("alarm/a".into(), "resumed".into())]);
}
