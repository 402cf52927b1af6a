//! A veth link that only one test can use at a time.
//!
//! The link is removed when the test finishes or panics. Declare values that use the link after it, so that they are
//! dropped first.

use std::fs::File;
use std::ops::Deref;

use eventstream_support::testbed::{Options, Testbed};

/// Waits for exclusive access among tests that flood a link or depend on a steady send rate. The lock is held until the
/// returned file is dropped.
///
/// This locks the test binaries' directory, because nextest runs each test in its own process.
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
