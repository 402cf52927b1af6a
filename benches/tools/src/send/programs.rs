//! Loads the XDP programs of `ebpf/program/src/bin/raw.rs`, before a run. Dropping them detaches them.

use std::ffi::CString;

use aya::maps::DevMap;
use aya::programs::{Xdp, XdpMode};
use aya::{Ebpf, include_bytes_aligned};

use super::with_causes;
use crate::link::Link;

/// Number of copies that [`Programs::multiply`] makes of each packet. It is the size of the map `COPIES`.
pub const COPY_COUNT: u8 = 64;

type Fallible<T> = Result<T, Box<dyn std::error::Error>>;

pub struct Programs(Ebpf);

impl Programs {
    /// Drops every packet that arrives at `iface`.
    pub fn discard(iface: &str) -> Result<Self, String> {
        Self::attach("discard", iface).map_err(|error| failure(iface, &*error))
    }

    /// Copies every packet that arrives at `iface`, and sends the copies out of `exit` as raw frames. With
    /// `changes_sender`, they get consecutive source addresses, which requires UDP over IPv4.
    pub fn multiply(iface: &str, exit: &Link, changes_sender: bool) -> Result<Self, String> {
        let attach = || -> Fallible<Self> {
            let mut programs = Self::attach("multiply", iface)?;
            let change_sender = programs.load("change_sender")?.fd()?.try_clone()?;
            let mut copies = DevMap::try_from(programs.0.map_mut("COPIES").ok_or("the map COPIES is missing")?)?;
            for index in 0..COPY_COUNT {
                copies.set(index.into(), exit.index(), changes_sender.then_some(&change_sender), 0)?;
            }
            Ok(programs)
        };
        attach().map_err(|error| failure(iface, &*error))
    }

    fn attach(name: &str, iface: &str) -> Fallible<Self> {
        let mut programs = Self(Ebpf::load(include_bytes_aligned!("../../../../ebpf/object/raw.bpf.o"))?);
        programs.load(name)?.attach(&CString::new(iface)?, XdpMode::Driver)?;
        Ok(programs)
    }

    fn load(&mut self, name: &str) -> Fallible<&mut Xdp> {
        let program = self.0.program_mut(name).ok_or_else(|| format!("the program {name} is missing"))?;
        let program: &mut Xdp = program.try_into()?;
        program.load()?;
        Ok(program)
    }
}

fn failure(iface: &str, error: &dyn std::error::Error) -> String {
    format!("cannot attach an XDP program to {iface}: {}", with_causes(error))
}
