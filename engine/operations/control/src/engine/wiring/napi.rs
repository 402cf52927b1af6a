//! Keeps the NAPI threads of each device with the XDP program on `layout.napi_cpus`.
//!
//! - **Thread**: the thread that starts the engine, and then control.
//! - **Invariant**: dropping a device's threads restores its setting, and must happen before the program is detached.

use std::collections::BTreeMap;

use eventstream_config::Config;
use eventstream_metrics::NapiReport;
use eventstream_nic::{Interface, NapiThreads, NicSetup};

use crate::engine::EngineError;

const LOG_TARGET: &str = "eventstream::engine::shared::interface";

#[derive(Default)]
pub(crate) struct PinnedNapi {
    /// The threads of each device, by its name. `None` if they could not be pinned.
    attached: BTreeMap<String, Option<NapiThreads>>,
    /// The same for devices that disappeared before their setting was restored.
    detached: BTreeMap<String, Option<NapiThreads>>,
}

fn refused(config: &Config, error: &str) -> EngineError {
    EngineError(format!("{}: {error}", config.places.of("layout.napi_cpus")))
}

impl PinnedNapi {
    /// Checks that the devices' setting can be changed, without changing it.
    pub fn check(config: &Config, devices: &[Interface]) -> Result<(), EngineError> {
        let mut devices = devices.iter().filter(|_| !config.layout.napi_cpus.is_empty());
        devices.try_for_each(NapiThreads::check).map_err(|error| refused(config, &error))
    }

    pub fn pin(config: &Config, nics: &[NicSetup]) -> Result<Self, EngineError> {
        let cpus = &config.layout.napi_cpus;
        let devices = nics.iter().filter(|_| !cpus.is_empty()).flat_map(NicSetup::attached);
        let pinned = devices.map(|(device, link)| {
            NapiThreads::pin(device, cpus, link).map(|threads| (device.name.clone(), Some(threads)))
        });
        let attached = pinned.collect::<Result<_, _>>().map_err(|error| refused(config, &error))?;
        Ok(Self { attached, ..Self::default() })
    }

    pub fn reports(&self) -> Vec<NapiReport> {
        let threads = self.attached.values().flatten().flat_map(|threads| &threads.pinned);
        threads.map(|thread| NapiReport { name: thread.name.clone(), cpu: thread.cpu }).collect()
    }

    /// Restores a device's setting, and returns whether that succeeded.
    pub fn restore(&mut self, device: &str) -> bool {
        self.attached
            .retain(|name, threads| name != device || threads.as_ref().is_some_and(|found| found.restore().is_err()));
        !self.attached.contains_key(device)
    }

    pub fn restore_all(&mut self) {
        *self = Self::default();
    }

    /// Pins the threads of devices that were attached again, and threads that have moved.
    pub fn keep(&mut self, nics: &[NicSetup], cpus: &[u32]) {
        let attached = || nics.iter().flat_map(NicSetup::attached);
        let is_attached = |name: &String| attached().any(|(device, _)| device.name == *name);
        self.detached.extend(self.attached.extract_if(.., |name, _| !is_attached(name)));
        // Some drivers, including veth, refuse to enable threaded NAPI while the interface is down. A recreated
        // interface usually starts out down.
        for (device, link) in attached().filter(|(device, _)| device.is_up && !cpus.is_empty()) {
            // This restores the original setting, which the new threads then remember.
            self.detached.remove(&device.name);
            let warn = |error: &String| {
                tracing::warn!(
                    target: LOG_TARGET, %error,
                    "cannot pin the NAPI threads to layout.napi_cpus; leaving them unpinned"
                );
            };
            let pin = || NapiThreads::pin(device, cpus, link).inspect_err(warn).ok();
            if let Some(threads) = self.attached.entry(device.name.clone()).or_insert_with(pin) {
                threads.keep(device, cpus);
            }
        }
    }
}
