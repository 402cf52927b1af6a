//! A veth link for one test at a time.
//!
//! The link is removed when the test finishes or panics. Declare its users after it, so that they are dropped first.

use std::fs::File;
use std::ops::Deref;

use eventstream_support::testbed::{Options, Testbed};

/// Waits until no other test floods a link or relies on a pace. The turn lasts until the file is dropped.
///
/// It locks the directory of the test binaries, because nextest runs each test in a process of its own.
pub fn turn() -> File {
    let binary = std::env::current_exe().expect("the test binary exists");
    let directory =
        File::open(binary.parent().expect("the binary has a parent directory")).expect("the directory is readable");
    directory.lock().expect("the directory can be locked");
    directory
}

pub struct Veth {
    testbed: Testbed,
    _turn: File,
}

impl Veth {
    /// Creates a link with two queues. Reports a skip and returns `None` without the required privileges.
    pub fn create(test: &str) -> Option<Self> {
        let turn = turn();
        // Disable IPv6, so that the kernel sends no packets of its own.
        match Testbed::create(&Options { ipv6: false, ..Options::test() }) {
            Ok(testbed) => Some(Self { testbed, _turn: turn }),
            Err(error) => {
                crate::skipped(test, &error.to_string());
                None
            }
        }
    }
}

impl Deref for Veth {
    type Target = Testbed;

    fn deref(&self) -> &Testbed {
        &self.testbed
    }
}
