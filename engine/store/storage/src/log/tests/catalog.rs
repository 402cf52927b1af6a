//! Tests that the catalog saves opening old segments, and never changes what is found or deleted.

use super::*;

#[test]
fn the_catalog_is_only_a_cache() {
    let (fixture, options) = (Fixture::new(), LogOptions { segment_bytes: 200, ..options(Fsync::Never) });
    let (mut log, _) = fixture.open(&options);
    for number in 0..140 {
        append(&mut log, 1000 + number, "t", b"event").unwrap();
        log.write(0).unwrap();
        if number == 30 {
            log.view().compress_closed().and_then(|()| log.retain(0, 0, |_| {})).unwrap();
        }
    }
    log.close(0).unwrap();
    log.view().update_catalog(&mut 0, &false.into()).unwrap();
    let (expected, path) = (all(&log.view()), fixture.directory().join("catalog"));
    let listed_count = |log: &EventLog| log.view().segments().iter().filter(|segment| segment.is_listed).count();
    let log = fixture.open(&options).0;
    assert!(listed_count(&log) == 76 && all(&log.view()) == expected);

    // The last time of the first segment becomes zero, first without and then with a valid checksum.
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[64..72].fill(0);
    std::fs::write(&path, &bytes).unwrap();
    assert_eq!(listed_count(&fixture.open(&options).0), 0);
    let (checked, checksum) = bytes.split_last_chunk_mut().unwrap();
    *checksum = crc32c::crc32c(checked).to_be_bytes();
    std::fs::write(&path, &bytes).unwrap();
    let mut log =
        fixture.open(&LogOptions { retention_age: Some(std::time::Duration::from_nanos(500)), ..options.clone() }).0;
    (0..2).for_each(|_| log.retain(1200, 0, |_| panic!("no segment has expired")).unwrap());

    // Segments that have changed their form or are missing since.
    log.view().compress_closed().unwrap();
    std::fs::remove_file(&fixture.files(".segment")[10]).unwrap();
    let (log, recovery) = fixture.open(&options);
    assert_eq!((listed_count(&log), &recovery.findings.missing[..]), (28, &[Missing { from: 10, until: 11 }][..]));
    assert_eq!(all(&log.view())[11..], expected[11..]);
}
