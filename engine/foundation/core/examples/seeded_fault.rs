//! Deliberate bugs that a sanitizer must detect. They prove that a clean run of the stress tests is meaningful.
//!
//! `race` passes a value between threads using a flag with no ordering, like a queue that publishes with `Relaxed`.
//! `use_after_free` reads heap memory after freeing it.

use std::cell::UnsafeCell;
use std::sync::atomic::{AtomicBool, Ordering};

struct Handover {
    value: UnsafeCell<u64>,
    ready: AtomicBool,
}

// SAFETY: deliberately unsound. `ready` does not synchronize the accesses to `value`.
unsafe impl Sync for Handover {}

fn race() {
    static SHARED: Handover = Handover { value: UnsafeCell::new(0), ready: AtomicBool::new(false) };
    let writer = std::thread::spawn(|| {
        // SAFETY: deliberately unsound; see `Handover`.
        unsafe { *SHARED.value.get() = 1 };
        SHARED.ready.store(true, Ordering::Relaxed);
    });
    while !SHARED.ready.load(Ordering::Relaxed) {
        std::thread::yield_now();
    }
    // SAFETY: deliberately unsound; see `Handover`.
    println!("read {}", unsafe { *SHARED.value.get() });
    writer.join().expect("no panic");
}

fn use_after_free() {
    let frame = Box::new([7u8; 64]);
    let place: *const [u8; 64] = &*frame;
    drop(std::hint::black_box(frame));
    // SAFETY: deliberately unsound. The memory has been freed.
    println!("read {}", unsafe { (*std::hint::black_box(place))[3] });
}

fn main() {
    match std::env::args().nth(1).as_deref() {
        Some("race") => race(),
        Some("use_after_free") => use_after_free(),
        _ => {
            eprintln!("seeded_fault race | use_after_free");
            std::process::exit(2);
        }
    }
}
