//! A mutation fuzzer for the decoders that unauthenticated clients can reach. It corrupts valid samples in a few
//! places.
//!
//! By default, each test runs the same inputs every time, for a second or two. Two environment variables override this:
//!
//! ```sh
//! FUZZ_SECONDS=600 cargo test --workspace --lib fuzzed     # run each test on new inputs for 600 s
//! FUZZ_SEED=4711 cargo test --workspace --lib fuzzed       # rerun the input that a failed test printed
//! ```
//!
//! The frame parser has a separate, coverage-guided fuzzer in `tests/fuzz`.

use std::time::{Duration, Instant, SystemTime};

use fastrand::Rng;

/// Tokens that are significant to the decoders.
const WORDS: [&[u8]; 16] = [
    b"\r\n",
    b"\n",
    b"\r\n\r\n",
    b" ",
    b":",
    b"\"",
    b"{",
    b"}",
    b"[",
    b"]",
    b",",
    b"\\u0000",
    b"null",
    b"-1",
    b"1e999",
    b"\xff\xfe",
];
/// Boundary values for length fields.
const NUMBERS: [u32; 12] = [0, 1, 2, 3, 0x7f, 0xff, 0x7fff, 0xffff, 0x1_0000, 0x7fff_ffff, 0x8000_0000, u32::MAX];

/// Prints the seed of the current input if the test panics.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("to reproduce this input, set FUZZ_SEED={}", self.0);
        }
    }
}

/// Calls `check` with `count` mutated samples, unless `FUZZ_SEED` or `FUZZ_SECONDS` is set.
pub fn inputs(count: u64, samples: &[Vec<u8>], mut check: impl FnMut(&[u8], &mut Rng)) {
    let variable =
        |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("the variable must be a number"));
    let mut run = |number| {
        let seed = Seed(number);
        let mut random = Rng::with_seed(seed.0);
        let input = mutate(samples, &mut random);
        check(&input, &mut random);
    };
    if let Some(seed) = variable("FUZZ_SEED") {
        run(seed);
    } else if let Some(seconds) = variable("FUZZ_SECONDS") {
        let first = SystemTime::UNIX_EPOCH.elapsed().expect("the clock is after the Unix epoch").as_micros() as u64;
        let end = Instant::now() + Duration::from_secs(seconds);
        let tried = (first..).take_while(|_| Instant::now() < end).map(&mut run).count();
        println!("{tried} inputs");
    } else {
        (0..count).for_each(run);
    }
}

fn mutate(samples: &[Vec<u8>], random: &mut Rng) -> Vec<u8> {
    let mut bytes = random.choice(samples).unwrap().clone();
    for _ in 0..random.usize(..6) {
        let at = random.usize(..=bytes.len());
        let to = (at + random.usize(..16)).min(bytes.len());
        match random.usize(..9) {
            0 => bytes.truncate(at),
            1 => drop(bytes.drain(at..to)),
            2 => drop(bytes.splice(at..at, random.choice(&WORDS).unwrap().iter().copied())),
            3 => {
                let again = bytes[at..to].to_vec();
                (0..random.usize(..40)).for_each(|_| drop(bytes.splice(at..at, again.iter().copied())));
            }
            4 => {
                let other = random.choice(samples).unwrap();
                let from = random.usize(..=other.len());
                bytes.truncate(at);
                bytes.extend_from_slice(&other[from..]);
            }
            5 | 6 => {
                let number = random.choice(&NUMBERS).unwrap().to_be_bytes();
                let number = if random.bool() { &number[..] } else { &number[2..] };
                bytes.iter_mut().skip(at).zip(number).for_each(|(byte, new)| *byte = *new);
            }
            _ => bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << random.usize(..8)),
        }
    }
    bytes
}
