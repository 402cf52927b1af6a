//! Maintains the steering program's [`Shortcut`], the digest of its other maps.
//!
//! - **Thread**: control.
//! - **Invariant**: the digest is rewritten before a change to those maps is reported as done. Until then, a packet may
//!   still get the verdict of the previous settings.

use aya::Ebpf;
use aya::maps::{Array, MapData, MapError};
use eventstream_steer::maps::{self, SteerConfig};
use eventstream_steer::shortcut::{Settings, Shortcut};

use super::error::describe;
use super::host_maps::HostMaps;
use super::load::take_map;

pub(super) struct ShortcutMap {
    map: Array<MapData, [u8; size_of::<Shortcut>()]>,
    written: Option<Box<Shortcut>>,
    pub ports: Vec<u16>,
    pub open_ports: Vec<u16>,
}

impl ShortcutMap {
    pub fn take(ebpf: &mut Ebpf) -> Result<Self, String> {
        Ok(Self { map: take_map(ebpf, maps::SHORTCUT)?, written: None, ports: Vec::new(), open_ports: Vec::new() })
    }

    /// Writes the digest if it has changed.
    pub fn update(&mut self, config: SteerConfig, host: &HostMaps) -> Result<(), String> {
        let wanted = Shortcut::new(&Settings {
            config,
            own_mac: host.own_mac(),
            addresses: &host.addresses(),
            ports: &self.ports,
            open_ports: &self.open_ports,
            local_sources: &host.local_sources(),
        });
        if self.written.as_deref() != Some(&wanted) {
            self.map.set(0, &wanted.to_bytes(), 0).map_err(failed)?;
            self.written = Some(Box::new(wanted));
        }
        Ok(())
    }
}

fn failed(error: MapError) -> String {
    format!("cannot update the map {}: {}", maps::SHORTCUT, describe(&error))
}
