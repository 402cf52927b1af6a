//! Helpers that load the XDP programs with libbpf, run them with `BPF_PROG_TEST_RUN`, and access their maps.

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

use eventstream_steer::maps::{self, AddressKey, LinkKey, SteerConfig};
use eventstream_steer::senders::{PORT_BITS, SourceRate, network_key};
use eventstream_steer::shortcut::{Settings, Shortcut};
use eventstream_steer::{BLAST_OBJECT, STEER_OBJECT, Verdict, blast};
use libbpf_rs::btf::Btf;
use libbpf_rs::btf::types::{DataSec, Var, VarSecInfo};
use libbpf_rs::{
    ErrorKind, MapCore, MapFlags, MapMut, Object, ObjectBuilder, OpenObject, ProgramInput, ProgramMut, libbpf_sys,
};

pub const XDP_DROP: u32 = 1;
pub const XDP_PASS: u32 = 2;
pub const XDP_TX: u32 = 3;
pub const XDP_REDIRECT: u32 = 4;

/// Environment variable that overrides the committed objects. Set it to a steering object, or to a directory with
/// `steer.bpf.o` and `blast.bpf.o`.
const OBJECT_VARIABLE: &str = "EVENTSTREAM_STEER_OBJECT";

/// Loads a trivial XDP program, and returns the reason if that fails. If it succeeds, a rejection of our own programs
/// is a real failure rather than missing privileges.
pub fn missing_privileges() -> Option<String> {
    let refused = refusal(&[insn(0xb7, 0, XDP_PASS as i32), insn(0x95, 0, 0)])?; // r0 = XDP_PASS; exit
    Some(format!("XDP programs cannot be loaded: {refused}"))
}

/// Probes for `bpf_xdp_adjust_meta`, and returns the reason if timestamps are unavailable.
pub fn missing_stamps() -> Option<String> {
    let call = [insn(0xb7, 2, 0), insn(0x85, 0, libbpf_sys::BPF_FUNC_xdp_adjust_meta as i32)]; // r2 = 0; call
    let refused = refusal(&[call[0], call[1], insn(0xb7, 0, XDP_PASS as i32), insn(0x95, 0, 0)])?;
    Some(format!("this kernel has no bpf_xdp_adjust_meta for XDP programs: {refused}"))
}

fn insn(code: u8, register: u8, imm: i32) -> libbpf_sys::bpf_insn {
    // SAFETY: an instruction consists of plain integers, so all zeros is a valid value.
    let mut insn: libbpf_sys::bpf_insn = unsafe { std::mem::zeroed() };
    insn.code = code;
    insn.set_dst_reg(register);
    insn.imm = imm;
    insn
}

/// Tries to load an XDP program, and returns the error if the kernel rejects it.
fn refusal(insns: &[libbpf_sys::bpf_insn]) -> Option<io::Error> {
    // SAFETY: the name, license and instructions outlive the call, the count matches, and the options may be null.
    let fd = unsafe {
        libbpf_sys::bpf_prog_load(
            libbpf_sys::BPF_PROG_TYPE_XDP,
            c"probe".as_ptr(),
            c"MIT".as_ptr(),
            insns.as_ptr(),
            insns.len() as u64,
            std::ptr::null_mut(),
        )
    };
    if fd < 0 {
        return Some(io::Error::from_raw_os_error(-fd));
    }
    // SAFETY: the descriptor was just created, and nothing else owns it.
    drop(unsafe { OwnedFd::from_raw_fd(fd) });
    None
}

fn bytes(committed: &[u8], file_name: &str) -> Vec<u8> {
    match std::env::var_os(OBJECT_VARIABLE) {
        Some(path) if std::path::Path::new(&path).is_dir() => {
            std::fs::read(std::path::Path::new(&path).join(file_name)).expect("the directory contains the object")
        }
        Some(path) if file_name == "steer.bpf.o" => std::fs::read(path).expect("steering object"),
        _ => committed.to_vec(),
    }
}

/// Opens an object file. The multi-buffer program is skipped, because verifying it would double the load time.
fn open(bytes: &[u8]) -> OpenObject {
    let mut object = ObjectBuilder::default().open_memory(bytes).expect("an object");
    for mut program in object.progs_mut().filter(|program| program.name() == maps::STEER_FRAGS_PROGRAM) {
        program.set_autoload(false);
    }
    object
}

fn load(committed: &[u8], file_name: &str) -> Object {
    open(&bytes(committed, file_name))
        .load()
        .unwrap_or_else(|error| panic!("the kernel refuses {file_name}: {error:?}"))
}

/// Sets a read-only global in an object that has not been loaded yet.
fn set_global(object: &mut OpenObject, bytes: &[u8], name: &str, value: &[u8]) {
    let btf = Btf::from_raw("globals", bytes).expect("an object").expect("the object has BTF");
    let section: DataSec = btf.type_by_name(".rodata").expect("read-only data");
    let is_it = |info: &VarSecInfo| btf.type_by_id::<Var>(info.ty).is_some_and(|var| var.name() == Some(name.as_ref()));
    let at = section.iter().find(is_it).unwrap_or_else(|| panic!("no global {name}")).offset as usize;
    let mut data = object
        .maps_mut()
        .find(|map| map.name().as_encoded_bytes().ends_with(b".rodata"))
        .expect("the object has a .rodata map");
    data.initial_value_mut().expect("the map has an initial value")[at..at + value.len()].copy_from_slice(value);
}

fn map<'obj>(object: &'obj mut Object, name: &str) -> MapMut<'obj> {
    object.maps_mut().find(|map| map.name() == name).unwrap_or_else(|| panic!("no map {name} in the object"))
}

fn program<'obj>(object: &'obj Object, name: &str) -> ProgramMut<'obj> {
    object
        .progs_mut()
        .find(|program| program.name() == name)
        .unwrap_or_else(|| panic!("no program {name} in the object"))
}

/// The interface and queue on which a test packet appears to arrive.
#[derive(Clone, Copy, Default)]
pub struct Receiver {
    /// Index of the interface. Zero selects the loopback device, which has one queue.
    pub interface_index: u32,
    pub queue: u32,
}

fn run(program: &ProgramMut<'_>, packet: &[u8], from: Receiver, out: Option<&mut [u8]>) -> u32 {
    run_to(program, packet, from, out).0
}

/// Runs the program, and returns the XDP action and the length of the output, including metadata.
fn run_to(program: &ProgramMut<'_>, packet: &[u8], from: Receiver, out: Option<&mut [u8]>) -> (u32, usize) {
    // struct xdp_md: data, data_end, data_meta, ingress_ifindex, rx_queue_index, egress_ifindex.
    let words = [0, packet.len() as u32, 0, from.interface_index, from.queue, 0];
    let mut context: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    let input = ProgramInput {
        context_in: Some(&mut context),
        data_in: Some(packet),
        data_out: out,
        ..ProgramInput::default()
    };
    let output = program.test_run(input).expect("test run");
    (output.return_value, output.data.map_or(0, |data| data.len()))
}

/// The steering program's counters for one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counts {
    pub runs: u64,
    pub verdicts: [u64; Verdict::COUNT],
}

impl Counts {
    pub fn plus(&self, verdict: Verdict) -> Self {
        let mut sum = self.clone();
        sum.runs += 1;
        sum.verdicts[verdict as usize] += 1;
        sum
    }
}

pub struct Steer(Object);

impl Steer {
    pub fn load() -> Self {
        Self(load(STEER_OBJECT, "steer.bpf.o"))
    }

    /// Loads only the multi-buffer program.
    pub fn load_multi_buffer() -> Self {
        let mut object = open(&bytes(STEER_OBJECT, "steer.bpf.o"));
        for mut program in object.progs_mut() {
            program.set_autoload(program.name() == maps::STEER_FRAGS_PROGRAM);
        }
        Self(object.load().expect("the multi-buffer program"))
    }

    /// Runs that program on a packet with `first_bytes` in its first buffer. Returns `None` if the kernel cannot build
    /// such a packet, as before Linux 6.18.
    pub fn run_split(&self, packet: &[u8], first_bytes: usize) -> Option<u32> {
        let mut context: Vec<u8> = [0, first_bytes as u32, 0, 0, 0, 0].map(u32::to_ne_bytes).concat();
        let input = ProgramInput { context_in: Some(&mut context), data_in: Some(packet), ..ProgramInput::default() };
        program(&self.0, maps::STEER_FRAGS_PROGRAM).test_run(input).ok().map(|output| output.return_value)
    }

    pub fn load_with_stamps() -> Self {
        let bytes = bytes(STEER_OBJECT, "steer.bpf.o");
        let mut object = open(&bytes);
        set_global(&mut object, &bytes, maps::STAMPS, &1_u32.to_ne_bytes());
        Self(object.load().expect("a program with stamps"))
    }

    /// Loads the program with a per-source rate limit, and capacity for `sources` addresses.
    pub fn load_with_rate(rate: SourceRate, sources: u32) -> Self {
        let bytes = bytes(STEER_OBJECT, "steer.bpf.o");
        let mut object = open(&bytes);
        set_global(&mut object, &bytes, maps::SOURCE_INTERVAL_NS, &rate.interval_ns.to_ne_bytes());
        set_global(&mut object, &bytes, maps::SOURCE_BURST_NS, &rate.burst_ns.to_ne_bytes());
        let mut map = object.maps_mut().find(|map| map.name() == maps::SOURCES).expect("the map of sources");
        map.set_max_entries(sources).expect("the map can be resized");
        Self(object.load().expect("a program with a rate"))
    }

    pub fn add_network(&mut self, port: u16, prefix_bits: u32, address: &AddressKey) {
        self.set_network(port, prefix_bits, address, 1);
    }

    pub fn refuse_network(&mut self, port: u16, prefix_bits: u32, address: &AddressKey) {
        self.set_network(port, prefix_bits, address, 0);
    }

    fn set_network(&mut self, port: u16, prefix_bits: u32, address: &AddressKey, is_admitted: u32) {
        let key = [&(PORT_BITS + prefix_bits).to_ne_bytes()[..], &network_key(port, address)].concat();
        self.update(maps::NETWORKS, &key, &is_admitted.to_ne_bytes());
    }

    pub fn configure(&mut self, config: SteerConfig) {
        self.update(maps::CONFIG, &0_u32.to_ne_bytes(), &config.to_bytes());
    }

    pub fn set_shortcut(&mut self, settings: &Settings<'_>) {
        self.update(maps::SHORTCUT, &0_u32.to_ne_bytes(), &Shortcut::new(settings).to_bytes());
    }

    pub fn add_port(&mut self, port: u16) {
        let (word, bit) = maps::port_bit(port);
        self.update(maps::PORTS, &word.to_ne_bytes(), &bit.to_ne_bytes());
    }

    pub fn add_address(&mut self, address: &AddressKey) {
        self.update(maps::ADDRESSES, address, &1_u32.to_ne_bytes());
        let words = maps::address_words(*address);
        self.update(
            maps::ADDRESS_CACHE,
            &maps::cache_index(words).to_ne_bytes(),
            &words.map(u64::to_ne_bytes).concat(),
        );
    }

    pub fn set_own_mac(&mut self, mac: u64) {
        self.update(maps::OWN_MAC, &0_u32.to_ne_bytes(), &mac.to_ne_bytes());
    }

    pub fn add_link(&mut self, link: &LinkKey) {
        self.update(maps::LINKS, &link.map(u64::to_ne_bytes).concat(), &1_u32.to_ne_bytes());
    }

    pub fn add_socket(&mut self, queue: u32, socket: &impl AsRawFd) {
        let value = socket.as_raw_fd().to_ne_bytes();
        self.update(maps::SOCKETS, &queue.to_ne_bytes(), &value);
    }

    fn update(&mut self, name: &str, key: &[u8], value: &[u8]) {
        map(&mut self.0, name).update(key, value, MapFlags::ANY).expect(name);
    }

    pub fn run(&self, packet: &[u8], from: Receiver) -> u32 {
        run(&program(&self.0, maps::STEER_PROGRAM), packet, from, None)
    }

    /// Runs the program, and returns the XDP action and the metadata that it wrote. Checks that the packet is
    /// unchanged.
    pub fn run_with_metadata(&self, packet: &[u8]) -> (u32, Vec<u8>) {
        let mut out = vec![0; packet.len() + 256];
        let program = program(&self.0, maps::STEER_PROGRAM);
        let (action, length) = run_to(&program, packet, Receiver::default(), Some(&mut out));
        out.truncate(length);
        let unchanged = out.split_off(length - packet.len());
        assert_eq!(unchanged, packet);
        (action, out)
    }

    pub fn attach(&self, interface_index: u32) {
        attach(&program(&self.0, maps::STEER_PROGRAM), interface_index);
    }

    pub fn counts(&mut self, row: u32) -> Counts {
        let runs = self.sum(maps::RUNS, row);
        let verdicts = Verdict::ALL.map(|verdict| self.sum(maps::VERDICTS, maps::verdict_index(row, verdict)));
        Counts { runs, verdicts }
    }

    fn sum(&mut self, name: &str, index: u32) -> u64 {
        let values = map(&mut self.0, name)
            .lookup_percpu(&index.to_ne_bytes(), MapFlags::ANY)
            .expect(name)
            .unwrap_or_else(|| panic!("{name} has no entry {index}"));
        values.iter().map(|value| u64::from_ne_bytes(value[..8].try_into().unwrap())).sum()
    }
}

pub struct Blast(Object);

impl Blast {
    pub fn load() -> Self {
        Self(load(BLAST_OBJECT, "blast.bpf.o"))
    }

    pub fn configure(&mut self, config: &blast::BlastConfig) {
        map(&mut self.0, blast::BLAST_CONFIG)
            .update(&0_u32.to_ne_bytes(), &config.to_bytes(), MapFlags::ANY)
            .expect("configure");
    }

    /// The states of all CPUs.
    pub fn states(&mut self) -> Vec<blast::BlastState> {
        map(&mut self.0, blast::BLAST_STATE)
            .lookup_percpu(&0_u32.to_ne_bytes(), MapFlags::ANY)
            .expect("states")
            .expect("one entry")
            .iter()
            .map(|value| blast::BlastState::from_bytes(value).expect("the value has the size of a BlastState"))
            .collect()
    }

    /// Stamps one copy of the template, and returns the XDP action and the packet.
    pub fn run(&self, template: &[u8]) -> (u32, Vec<u8>) {
        let mut out = vec![0; template.len()];
        let program = program(&self.0, blast::BLAST_PROGRAM);
        let action = run(&program, template, Receiver::default(), Some(&mut out));
        (action, out)
    }

    /// Transmits `count` stamped copies on the interface. Returns an error if the kernel does not permit live frames.
    pub fn send(&self, template: &[u8], interface_index: u32, count: u32) -> Result<(), String> {
        const BPF_F_TEST_XDP_LIVE_FRAMES: u32 = 1 << 1;
        let words = [0, template.len() as u32, 0, interface_index, 0, 0];
        let mut context: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        let input = ProgramInput {
            context_in: Some(&mut context),
            data_in: Some(template),
            flags: BPF_F_TEST_XDP_LIVE_FRAMES,
            repeat: count,
            ..ProgramInput::default()
        };
        match program(&self.0, blast::BLAST_PROGRAM).test_run(input) {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                Err(format!("BPF_PROG_TEST_RUN with live frames: {error}"))
            }
            Err(error) => panic!("live frames: {error:?}"),
        }
    }
}

fn attach(program: &ProgramMut<'_>, interface_index: u32) {
    libbpf_rs::Xdp::new(program.as_fd())
        .attach(interface_index as i32, libbpf_rs::XdpFlags::DRV_MODE)
        .expect("attach in native mode");
}
