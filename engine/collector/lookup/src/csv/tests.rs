use std::sync::Arc;

use eventstream_decode::{
    Decoder, Exporters, LookupField, LookupSource, LookupSpec, Plan, Processor, SharedTable, Spec, events,
};

use super::*;

const CLEAN: &str =
    "network,customer,as\n10.0.0.0/8,\"Müller, Ltd\",64500\n10.1.0.0/16,\"a \"\"b\"\"\",\n2001:db8::/32,six,7\n";

fn spec(keys: &[(&str, ColumnType)]) -> FileSpec {
    let key = |&(name, key_type): &(&str, _)| KeyColumn { name: name.to_owned(), has_fallback: true, key_type };
    let format =
        Format::Csv { keys: keys.iter().map(key).collect(), networks: None, has_all_columns: true, encoding: None };
    FileSpec { path: "t.csv".into(), format, columns: Vec::new() }
}

#[test]
fn only_a_reload_empties_a_table() {
    let path = std::env::temp_dir().join(format!("eventstream-table-{}.csv", std::process::id()));
    let spec = FileSpec { path: path.clone(), ..spec(&[("k", ColumnType::Any)]) };
    std::fs::write(&path, "k,site\na,Ulm\n").unwrap();
    let file = crate::Loader::default().load(&spec, false).unwrap();
    std::fs::write(&path, "k,site\n").unwrap();
    (0..2).for_each(|_| file.poll());
    let (polled, mut reload) = (file.status(), crate::Loader::new(vec![file.clone()]));
    let reloaded = reload.load(&spec, false).unwrap();
    reload.commit();
    std::fs::remove_file(path).unwrap();
    assert!(polled.entry_count == Some(1) && polled.error.is_some_and(|error| error.contains("no rows")));
    let status = reloaded.status();
    assert_eq!((status.entry_count, status.error, status.warning.is_some()), (Some(0), None, true));
}

/// Returns the members that a table adds to each JSON object.
fn added(bytes: &[u8], keys: &[(&str, ColumnType)], objects: &[&str]) -> Result<Vec<String>, Error> {
    added_by(bytes, &spec(keys), &Vec::from_iter(keys.iter().map(|key| key.0)), objects)
}

fn added_by(bytes: &[u8], spec: &FileSpec, fields: &[&str], objects: &[&str]) -> Result<Vec<String>, Error> {
    let (Contents { spec, table, .. }, shared) = (read(bytes, spec)?, Arc::new(SharedTable::default()));
    shared.publish(table);
    let field =
        |Column { name, column_type, .. }| LookupField { column: name.clone(), name, column_type, default: None };
    let lookup = LookupSpec {
        is_worldwide: false,
        key: fields.iter().map(|&field| field.to_owned()).collect(),
        source: LookupSource::Table(shared),
        prefix: String::new(),
        fields: Some(spec.columns.into_iter().map(field).collect()),
        fills: false,
    };
    let plan = Plan::new(Spec { lookups: vec![lookup], ..Spec::new(Decoder::Json, "t") }).unwrap();
    let (mut processor, mut buffer) = (Processor::new(&plan, &Exporters::default()), [0; 4096]);
    let look_up = |object: &&str| {
        processor.start([0; 16], 0, 0);
        let length = processor.fill(object.as_bytes(), &mut buffer).0;
        let payload = str::from_utf8(events(&buffer[..length]).next().unwrap().1).unwrap();
        payload[object.len() - 1..].trim_matches([',', '}']).to_owned()
    };
    Ok(objects.iter().map(look_up).collect())
}

fn by_address(bytes: &[u8]) -> Result<Vec<String>, Error> {
    let objects = ["10.0.0.1", "10.1.0.1", "2001:db8::1", "11.0.0.1"].map(|ip| format!("{{\"ip\":\"{ip}\"}}"));
    added(bytes, &[("ip", ColumnType::Address)], &objects.each_ref().map(String::as_str))
}

#[test]
fn every_way_of_saving_a_table_reads_the_same() {
    let expected =
        [r#""customer":"Müller, Ltd","as":64500"#, r#""customer":"a \"b\"""#, r#""customer":"six","as":7"#, ""];
    let with = |separator: &str| CLEAN.replace(", ", "~").replace(',', separator).replace('~', ", ");
    let texts = [
        CLEAN.to_owned(),
        format!("\u{feff}{}\u{1a}", CLEAN.replace('\n', "\r\n")),
        CLEAN.replace('\n', "\r").trim_end().to_owned(),
        with(";").replace("\"Müller, Ltd\"", "Müller, Ltd"),
        with("\t"),
        format!("sep=:\n{}", with(":").replace("2001:db8::/32", "\"2001:db8::/32\"")),
        with(" \u{a0}, ").replace('\n', " \n"),
        CLEAN.replace('\n', ",,\n") + ",,,,\n\n  \n",
        format!("Customers; 2026,,\n\n# a comment, \"x\n{CLEAN}#10.0.0.0/24,old,1\n"),
        format!("{CLEAN}\u{feff}{CLEAN}"),
        format!("Title\n#,{}\n  #4,10.0.0.0/24,old,1", CLEAN.trim_end().replace('\n', "\n1,")),
        CLEAN.replace("network,customer,as", "\"Network\",Customer ,AS").replace("64500", "64500.0").replace("\",\n", "\",N/A\n"),
        ",customer,network,as\n0,\"Müller, Ltd\",10.0.0.0/8,64500\n1,a \"b\",::ffff:10.1.0.0/112,\n2,=\"six\",2001:DB8::/32,7".into(),
    ];
    let utf16 = format!("\u{feff}{}", with("\t")).encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        assert_eq!(by_address(&bytes), Ok(expected.map(String::from).into()), "{}", String::from_utf8_lossy(&bytes));
    }
}

#[test]
fn a_table_that_could_be_misread_is_rejected_with_its_line() {
    let long = format!("n,c\n10.0.0.0/8,{}", "x".repeat(1025));
    for (bytes, line, words) in [
        (&b""[..], 0, "empty"),
        (b"PK\x03\x04", 0, "workbook"),
        (b"n,c\n10.0.0.0/8,M\xfcller", 2, "`encoding`"),
        (b"n,c\n\n# c\n10.0.0.0/8,\"a\n11.0.0.0/8,b\n", 4, "not closed"),
        (b"n,c\n10.0.0.0/8,\"Baker, In", 2, "not closed"),
        (b"n,c\n10.0.0.0/8,\"The \"Big\" Baker\"", 2, "not closed"),
        (b"n,c\r10.0.0.0/8,a\r11.0.0.0/8,\xfc", 3, "not UTF-8"),
        (b"n,c\n10.0.0.0/8,\xd6\xd0\xce\xc4", 2, "`encoding`"),
        (b"n,c\n10.0.0.0/8,\xc3\xbc\n11.0.0.0/8,\xfc", 3, "not UTF-8"),
        (b"n,c\n10.0.0.0/8,a\n\0\0\0", 3, "NUL"),
        (b"10.0.0.0/8,a\n11.0.0.0/8,b", 1, "add a header"),
        (b"n,c,C\n10.0.0.0/8,a,b", 1, "two columns"),
        (b"n\n10.0.0.0/8", 1, "0 columns besides the key"),
        (b"n,c\n10.0.0.0/8,\"a\n11.0.0.0/8,\"b\"", 2, "not closed"),
        (b"n,c\r10.0.0.0/8,\"a\rb\"\r11.0.0.0/8", 4, "1 of the header's 2 cells"),
        (b"n,c\n10.0.0.0/8,a, Ltd", 2, "no name for cell 3"),
        (b"n,c\n10.0.0.300,a\n10.0.0.3,b", 2, "not an address"),
        (b"n,c\n10.0.0.0/33,a", 2, "not an address"),
        (b"n,c\n10.0.0.1/8,a", 2, "the network is 10.0.0.0/8"),
        (b"n,c\n10.0.0.0/8,a\n11.0.0.0/8,b\n10.0.0.0/8,c", 4, "already on line 2"),
        (b"n,c\n10.0.0.0/8,1\n11.0.0.0/8,\"64,500\"", 3, "more than one way"),
        (b"n;c\n10.0.0.0/8;64.500", 2, "more than one way"),
        (b"n,c\n10.0.0.0/8,4.2E+09", 2, "more than one way"),
        (b"n,c\n10.0.0.0/8,a\n11.0.0.0/8,#REF!", 3, "failed formula"),
        (long.as_bytes(), 2, "limit is 1024"),
    ] {
        let error = by_address(bytes).unwrap_err();
        assert!(error.0 == line && error.1.contains(words), "{}: {error:?}", String::from_utf8_lossy(bytes));
    }
}

#[test]
fn a_column_has_numbers_only_if_all_of_its_cells_do() {
    let table = b"k;price;zip;rack;gateway\na;1,5;01067;12;10.100.0.1\nb;-2,0E+00;80331;B7;\n";
    let found = added(table, &[("k", ColumnType::Any)], &[r#"{"k":"a"}"#, r#"{"k":"b"}"#, r#"{"k":"A"}"#]).unwrap();
    let first = r#""price":1.5,"zip":"01067","rack":"12","gateway":"10.100.0.1""#;
    assert_eq!(found, [first, r#""price":-2,"zip":"80331","rack":"B7""#, ""]);
    let warning = read(b"k,n\na,1\nb,2O\nc,3", &spec(&[("k", ColumnType::Any)])).unwrap().warning.unwrap();
    assert!(warning.contains("`n` is read as text because of line 3"), "{warning}");
}

#[test]
fn a_doubtful_header_or_a_row_that_cannot_match_is_reported() {
    let read = |text: &str| read(text.as_bytes(), &spec(&[("host", ColumnType::Any)])).map(|contents| contents.warning);
    for (text, line) in [("#host,site\na,b\nc,d", 2), ("Devices,today\n\nhost,site\na,b", 1)] {
        assert!(matches!(read(text), Err((at, message)) if at == line && message.contains("no column `host`")));
    }
    for text in ["name,host\nAcme,a\n#1 Pizza,b", "host,name\n10.0.0.1,a\n10.0.1.1-10.0.1.9,b"] {
        assert!(read(text).unwrap().unwrap().contains("line 3"), "{text}");
    }
    for text in ["name,host\nAcme,a\n# Old,b", "# Devices, by Ann\nhost,site\n10.0.0.1,a\n#b,c\nfw1.example,d"] {
        assert_eq!(read(text), Ok(None), "{text}");
    }
}

#[test]
fn a_key_can_have_several_parts() {
    let keys = [("router", ColumnType::Address), ("port", ColumnType::Number)];
    let objects =
        [r#"{"router":"10.0.0.1","port":2}"#, r#"{"router":"10.0.0.9","port":"2"}"#, r#"{"router":"10.0.0.1"}"#];
    let exact = b"port,name,exporter\n1,wan,10.0.0.1\n02,lan,10.0.0.1\n";
    assert_eq!(added(exact, &keys, &objects).unwrap(), [r#""name":"lan""#, "", ""]);
    let nested = b"exporter,port,name\n10.0.0.0/8,2,any\n10.0.0.1,2,lan\n";
    assert_eq!(added(nested, &keys, &objects).unwrap(), [r#""name":"lan""#, r#""name":"any""#, ""]);
    let repeated = b"exporter,port,name\n10.0.0.1,2,a\n10.0.0.1,2,b\n";
    assert!(matches!(added(repeated, &keys, &[]), Err((3, message)) if message.contains("line 2")));
}

/// Returns whether a table has the name `a` for 10.1.2.3, with its warning, or else its error.
fn finds(text: &str, networks: Option<Networks>) -> Result<(bool, Option<String>), String> {
    let mut spec = spec(&[("src_addr", ColumnType::Address)]);
    let Format::Csv { networks: own, keys, .. } = &mut spec.format else { unreachable!() };
    (keys[0].name, *own) = (text.split(',').next().unwrap().to_owned(), networks);
    let warning = read(text.as_bytes(), &spec).map_err(|error| error.1)?.warning;
    let found = added_by(text.as_bytes(), &spec, &["src_addr"], &[r#"{"src_addr":"10.1.2.3"}"#]).unwrap();
    Ok((found[0].contains(r#""name":"a""#), warning))
}

#[test]
fn a_network_in_two_columns_needs_a_setting() {
    let (mask, end) = (Networks::Mask("x".into()), Networks::RangeEnd("x".into()));
    for (rows, networks, is_found) in [
        ("10.1.0.0,255.255.0.0,a\n10.1.0.0,255.255.255.0,b", &mask, true),
        ("10.1.0.0,/16,a\n2001:db8::,32,b", &mask, true),
        ("10.1.2.0,24.0,a", &mask, true),
        ("10.9.9.9,32,b\n10.9.9.8,32,b\n10.1.2.2,31,a", &mask, true),
        ("10.9.9.9,10.9.9.9,b\n10.1.2.1,10.1.2.9,a", &end, true),
        ("10.9.0.0,16,b\n10.1.2.3,,a", &mask, true),
        ("10.0.9.7,10.1.2.3,a\n10.1.2.4,255.255.255.255,b\n::1:0:0:0,ffff::,c", &end, true),
        ("10.0.0.0,10.1.2.2,a", &end, false),
        ("10.1.2.1,10.1.2.254,b\n10.1.2.2,10.1.2.9,a", &end, true),
        ("10.1.2.0,10.1.2.127,a\n10.1.2.2,10.1.9.255,b", &end, true),
    ] {
        let text = format!("ip,x,name\n{rows}");
        assert_eq!(finds(&text, Some(networks.clone())), Ok((is_found, None)), "{rows}");
        assert!(finds(&text, None).unwrap_err().contains(&networks.setting()), "{rows}");
    }
    let mistyped = "ip,x,name\n10.1.0.0,16,a\n10.2.0.0,16,b\n10.3.0.1,16,c";
    for text in [mistyped, "ip,x,name\n10.1.2.128,0.0.0.127,a"] {
        assert!(finds(text, None).unwrap_err().contains("mask_column: x"), "{text}");
    }
    let (_, warning) = finds("ip,x,name\n10.9.0.0,16,b\n10.1.2.0,,a", Some(mask)).unwrap();
    assert!(warning.unwrap().contains("fill in `x`"));
}

#[test]
fn a_table_of_hosts_needs_no_setting() {
    for rows in ["10.1.2.3,255.255.0.0,a\n10.1.2.4,255.255.0.0,b", "10.1.2.3,24,a\n10.2.0.0/16,16,b"] {
        assert_eq!(finds(&format!("ip,x,name\n{rows}"), None), Ok((true, None)), "{rows}");
    }
    let (is_found, warning) = finds("network,hosts,name\n10.1.0.0,65536,a", None).unwrap();
    assert!(!is_found && warning.unwrap().contains("could be a network"));
}

#[test]
fn the_keys_column_is_never_guessed() {
    for (text, key_type) in [
        ("name,gateway,network\na,10.1.0.1,10.1.0.0/16", ColumnType::Address),
        ("name,network\na,10.1.0.0/16", ColumnType::Any),
        ("id,name\n2,a", ColumnType::Number),
    ] {
        let error = read(text.as_bytes(), &spec(&[("key", key_type)])).err().unwrap();
        assert!(error.0 == 1 && error.1.contains("`key_columns`"), "{text}: {error:?}");
    }
}

#[test]
fn a_quoted_cell_is_unquoted_once() {
    let table = b"k,c\na,\"=\"\"core\"\" uplink\"\nb,\" \"\"Acme\"\"\" \n";
    let found = added(table, &[("k", ColumnType::Any)], &[r#"{"k":"a"}"#, r#"{"k":"b"}"#]).unwrap();
    assert_eq!(found, [r#""c":"=\"core\" uplink""#, r#""c":"\"Acme\"""#]);
}

#[test]
fn the_column_of_masks_is_no_candidate_for_the_key() {
    let mut spec = spec(&[("peer", ColumnType::Address)]);
    let Format::Csv { networks, .. } = &mut spec.format else { unreachable!() };
    *networks = Some(Networks::Mask("mask".into()));
    let found = added_by(b"ip,mask,site\n10.0.0.0,255.0.0.0,a", &spec, &["peer"], &[r#"{"peer":"10.1.2.3"}"#]);
    assert_eq!(found.unwrap(), [r#""mask":"255.0.0.0","site":"a""#]);
}

#[test]
fn a_code_page_is_read_if_it_is_named() {
    let mut spec = spec(&[("k", ColumnType::Any)]);
    let Format::Csv { encoding, .. } = &mut spec.format else { unreachable!() };
    *encoding = Some("windows-1252".to_owned());
    assert_eq!(added_by(b"k,c\na,M\xfcller", &spec, &["k"], &[r#"{"k":"a"}"#]).unwrap(), [r#""c":"Müller""#]);
}

#[test]
fn named_columns_cause_no_warning_and_every_row_must_fit() {
    let (mask, end) = (|| Networks::Mask("X".into()), || Networks::RangeEnd("x".into()));
    for (named, rows, expected) in [
        (mask(), "10.0.0.0,8\n10.0.0.0,255.255.0.0", Ok(2)),
        (mask(), "10.0.0.0,8\n10.0.0.1,16", Err(3)),
        (end(), "10.0.0.1,10.0.0.4", Ok(3)),
        (end(), "10.0.0.4,10.0.0.1", Err(2)),
        (Networks::InKey, "10.0.0.0,255.0.0.0", Ok(1)),
        (Networks::Mask("ip".into()), "10.0.0.0,8", Err(1)),
    ] {
        let mut spec = spec(&[("ip", ColumnType::Any)]);
        let Format::Csv { networks, .. } = &mut spec.format else { unreachable!() };
        *networks = Some(named);
        let found = read(format!("ip,x\n{rows}").as_bytes(), &spec).inspect(|it| assert_eq!(it.warning, None));
        assert_eq!(found.map(|it| it.table.entry_count()).map_err(|error| error.0), expected, "{rows}");
    }
}

#[test]
fn an_update_keeps_the_reading_of_the_first_rows() {
    let path = std::env::temp_dir().join(format!("eventstream-update-{}.csv", std::process::id()));
    let spec = FileSpec { path: path.clone(), ..spec(&[("source", ColumnType::Address)]) };
    let file = crate::Loader::default().load(&spec, true).unwrap();
    // On its own, the second version would be ambiguous.
    for text in ["ip,next_hop\n10.1.0.1,none", "ip,next_hop\n10.1.0.1,10.9.0.1\n10.1.0.2,10.9.0.1"] {
        std::fs::write(&path, text).unwrap();
        (0..2).for_each(|_| file.poll());
    }
    std::fs::remove_file(&path).unwrap();
    let expected = "2 keys, read with key_columns: [ip], mask_column: none; values: next_hop (text)";
    assert_eq!(file.reading().unwrap().split_once(": ").unwrap().1, expected);
}

#[test]
fn an_update_is_refused_if_it_would_lose_zeros_or_exceed_the_memory_limit() {
    let path = std::env::temp_dir().join(format!("eventstream-refused-{}.csv", std::process::id()));
    let spec = FileSpec { path: path.clone(), ..spec(&[("k", ColumnType::Any)]) };
    for (rows, cause) in [("b,01067".to_owned(), "`01067`"), ("b".repeat(100) + ",1", "memory limit")] {
        std::fs::write(&path, "k,zip\na,89073\n").unwrap();
        let mut loader = crate::Loader::default();
        loader.growth_bytes_max = Some(100);
        let file = loader.load(&spec, false).unwrap();
        std::fs::write(&path, format!("k,zip\na,89073\n{rows}\n")).unwrap();
        (0..2).for_each(|_| file.poll());
        let status = file.status();
        assert!(status.entry_count == Some(1) && status.error.is_some_and(|error| error.contains(cause)), "{cause}");
    }
    std::fs::remove_file(path).unwrap();
}
