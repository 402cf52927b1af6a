use eventstream_client::{Class, Delivery, Event, Priority};

use super::Dialect::{Base64, Http, Text};
use super::*;

const RECORD: &str = r#"{"stream":"s","epoch":3,"offset":17,"time_ns":7,"class":"batch","kind":"dead_letter","reason":"consumer:g","rejection":"no","arrival_ns":5,"priority":"high","head":3,"topic":"a","payload":"b3Blbg==","queue":"failed"}"#;

fn event(payload: &[u8]) -> Event {
    Event {
        topic: "a\nb".to_owned(),
        payload: payload.to_vec(),
        id: Some([0xab; 16]),
        sent_time_ns: None,
        priority: Priority::High,
        class: Class::Batch,
        delivery_count: 1,
        node: 0,
        epoch: 3,
        offset: Some(17),
        received_time_ns: 5,
        sub: 1,
    }
}

fn parsed(line: &str, dialect: Dialect) -> ParsedLine<'_> {
    ParsedLine::parse(line.as_bytes(), dialect).unwrap().unwrap()
}

fn read(line: &str, dialect: Dialect) -> Result<NewEvent<'_>, String> {
    ParsedLine::parse(line.as_bytes(), dialect)?.ok_or("notice")?.event(Priority::Low)
}

#[test]
fn the_released_layouts_are_written() {
    let record = parsed(RECORD, Base64).record().unwrap();
    assert_eq!(serde_json::to_string(&record).unwrap(), RECORD);
    let text = serde_json::to_string(&EventLine::from(&record)).unwrap();
    assert_eq!(
        text,
        r#"{"stream":"s","topic":"a","payload":"open","class":"batch","priority":"high","id":null,"sent_time_ns":null,"received_time_ns":5,"epoch":3,"offset":17,"delivery":null,"queue":"failed","reason":"consumer:g","rejection":"no"}"#
    );
    assert_eq!(parsed(&text, Text).record().unwrap().reason, None);
    assert_eq!(parsed(RECORD, Text).record().unwrap(), record);
    assert_eq!(&*read(&text, Http).unwrap().payload, b"open");
}

#[test]
fn the_output_of_every_writer_is_read_back() {
    for payload in [&b"gr\xc3\xbcn\n"[..], b"", b"open", b"null", b"\"42\"", b"\x00\xff"] {
        let event = event(payload);
        let line = serde_json::to_string(&EventLine::from(&event)).unwrap();
        assert_eq!(line.contains(r#""payload":"#), payload != b"\x00\xff");
        let record = RecordLine { head: Some(0x83), ..parsed(&line, Text).record().unwrap() };
        let mut lines = vec![serde_json::to_string(&record).unwrap(), line.clone()];
        lines.push(delivery_json(&Delivery::Event(event.clone())).to_string());
        for (time_field, to_text) in [("time", None), ("@timestamp", Some(String::from_utf8_lossy as ToText))] {
            let is_json = matches!(payload, b"null" | b"\"42\"");
            let mut documents = Documents::new(Vec::new(), time_field, is_json, to_text);
            documents.append(&event, "5f", "default", Some("message")).unwrap();
            lines.push(String::from_utf8(documents.body).unwrap());
        }
        for line in &lines {
            for read in [Http, Text].map(|dialect| read(line, dialect).unwrap()) {
                assert_eq!((&*read.topic, &*read.payload), (&*event.topic, payload), "{line}");
                assert_eq!((read.priority, read.id), (event.priority, event.id), "{line}");
            }
            let imported = parsed(line, Text).record().unwrap();
            assert_eq!((imported.time_ns, imported.class, &*imported.payload), (5, Class::Batch, payload), "{line}");
        }
    }
}

#[test]
fn handwritten_lines_keep_their_meaning_in_each_reader() {
    for (line, dialect, payload, priority) in [
        (r#"{"topic":"a","payload":{"x": 1},"class":"realtime"}"#, Text, r#"{"x": 1}"#, Priority::High),
        (r#"{"topic":"a","payload":"eA==","class":"realtime","offset":[]}"#, Http, "eA==", Priority::Low),
        (r#"{"topic":"a","payload":"eA==","class":"batch"}"#, Base64, "x", Priority::Batch),
        (r#"{"topic":"a","payload":null,"payload_base64":"eB=="}"#, Text, "x", Priority::Low),
        (r#"{"topic":"a","payload":"x","payload_base64":null}"#, Text, "x", Priority::Low),
    ] {
        let event = read(line, dialect).unwrap();
        assert_eq!((&*event.payload, event.priority), (payload.as_bytes(), priority), "{line}");
    }
}

#[test]
fn notices_are_skipped_and_errors_name_the_field_or_the_column() {
    for (line, wanted) in [
        (r#"{"gap":{"from":1,"until":2}}"#, "notice"),
        (r#"{"end":{"matched":1}}"#, "notice"),
        (r#"{"error":{"code":"busy"}}"#, "unknown field `error`"),
        (r#"{"topic":"a""#, "EOF while parsing an object at column 12; each line must be a JSON object"),
        (r#"{"topic":"a","colour":1}"#, "unknown field `colour`"),
        (r#"{"topic":"a","topic":"b"}"#, "duplicate field `topic`"),
        (r#"["a","x"]"#, "expected a JSON object"),
        (r#"{"payload":"a"}"#, "missing field `topic`"),
        (r#"{"topic":"a","payload":"","id":7}"#, "id: invalid type: integer `7`, expected a string"),
        (r#"{"topic":"a","payload":"","payload_base64":""}"#, "either payload or payload_base64"),
        (r#"{"topic":"a","payload":null,"payload_base64":null}"#, "either payload or payload_base64"),
        (r#"{"topic":"a","payload":"open","time_ns":1}"#, "unknown field `time_ns`"),
        (r#"{"topic":"a","payload":"","time":"noon"}"#, "unknown field `time`"),
    ] {
        let refused = read(line, Text).unwrap_err();
        assert!(refused.contains(wanted) && !refused.contains("line 1"), "{refused}");
    }
    for line in [r#"{"topic":"a","payload":"","dropped":1}"#, r#"{"gap":{},"host":"a"}"#, r#"{"end":"noon"}"#] {
        for dialect in [Http, Text, Base64] {
            assert!(read(line, dialect).unwrap_err().contains("unknown field"), "{line}");
        }
    }
}

#[test]
fn only_handwritten_payloads_that_do_not_decode_to_utf8_look_like_text() {
    for (line, wanted) in [
        (r#"{"class": "batch", "topic": "a", "payload": "open"}"#, true),
        (r#"{"class": "batch", "topic": "a", "payload": "b3Blbg=="}"#, false),
        (r#"{"class": "batch", "topic": "a", "payload_base64": "open"}"#, false),
        (r#"{"class": "batch", "topic": "a", "payload": "open", "head": 0}"#, false),
    ] {
        assert_eq!(parsed(line, Base64).looks_like_text(), wanted, "{line}");
    }
}
