//! Random shapes and records, whose results must stay those of release 0.4.0.

use fastrand::Rng;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Config, Shaper, item};

/// Few names, so that paths often contain or replace each other.
const NAMES: [&str; 11] = ["a", "b", "c", "a.a", "a.b", "b.a", "a.b.c", "a.b.a", "message", "raw", "time"];
const ADDED: [&str; 9] = ["text", "''", "7", "true", "'{a}'", "'{a.b|c}'", "'{b}-{c}'", "'{received}'", "'{payload}'"];
const VALUES: [&str; 9] = ["-1.50", " true", "null", r#""""#, r#""ü/""#, r#""\/\u00fc\n""#, "[1,\n2]", "{}", "17"];
const TARGETS: [&str; 3] = [
    "nats: {url: a}",
    "http: {url: 'http://a', format: victorialogs}",
    "http: {url: 'http://a', format: elasticsearch}",
];

fn list(random: &mut Rng, count_max: usize, mut entry: impl FnMut(&mut Rng, &str) -> String) -> String {
    let count = random.usize(..=count_max);
    let mut names = NAMES;
    random.shuffle(&mut names);
    Vec::from_iter(names[..count].iter().map(|name| entry(random, name))).join(",")
}

fn shape(random: &mut Rng) -> String {
    let keep =
        if random.bool() { format!("keep: [{}],", list(random, 4, |_, name| name.into())) } else { String::new() };
    let drop = list(random, 2, |_, name| name.into());
    let rename = list(random, 2, |random, name| format!("{name}: {}", NAMES[random.usize(..NAMES.len())]));
    let add = list(random, 3, |random, name| format!("{name}: {}", ADDED[random.usize(..ADDED.len())]));
    let flags = format!("nested: {}, envelope: {}", random.u8(..4) > 0, random.bool());
    format!("{{{keep} drop: [{drop}], rename: {{{rename}}}, add: {{{add}}}, {flags}}}")
}

fn object(random: &mut Rng, depth: u8) -> String {
    let member = |random: &mut Rng, name: &str| match depth < 2 && random.u8(..3) == 0 {
        true => format!(r#""{name}":{}"#, object(random, depth + 1)),
        false => format!(r#""{name}":{}"#, VALUES[random.usize(..VALUES.len())]),
    };
    format!("{{{}}}", list(random, 5, member))
}

#[test]
#[cfg(feature = "nats")]
fn random_shapes_give_the_released_bytes() {
    let mut digest = 0;
    let mut record_count = 0;
    for seed in 0..1500 {
        let random = &mut Rng::with_seed(seed);
        let target = TARGETS[random.usize(..TARGETS.len())];
        let bridge = format!("{{name: a, filter: a, time_zone: UTC, target: {{{target}}}, shape: {}}}", shape(random));
        let config = Config::parse(&format!("engine: {{address: 'a:1'}}\nbridges: [{bridge}]"));
        let Some(mut shaper) = config.ok().and_then(|config| Shaper::new(&config.bridges[0])) else { continue };
        for _ in 0..30 {
            let payload = if random.u8(..10) == 0 { "plain \"text\"".to_owned() } else { object(random, 0) };
            shaper.shape(item(0, "a", payload.as_bytes()).event);
            digest = xxh3_64_with_seed(&shaper.buffer, digest);
            record_count += 1;
            // To find a difference, compare this output with that of an earlier commit.
            println!("{bridge} {payload:?} {}", shaper.buffer.escape_ascii());
        }
    }
    assert_eq!((record_count, digest), (31_050, 11_674_161_600_682_824_448));
}
