use std::sync::Arc;

use eventstream_decode::{
    Decoder, Exporters, LookupField, LookupSource, LookupSpec, Plan, Processor, SharedTable, Spec, events,
};

use super::*;

const CLEAN: &str =
    "network,customer,as\n10.0.0.0/8,\"Müller, Ltd\",64500\n10.1.0.0/16,\"a \"\"b\"\"\",\n2001:db8::/32,six,7\n";

fn spec(keys: &[(&str, ColumnType)]) -> FileSpec {
    let key = |&(name, key_type): &(&str, _)| KeyColumn { name: name.to_owned(), has_fallback: true, key_type };
    let format = Format::Csv {
        keys: keys.iter().map(key).collect(),
        networks: None,
        are_networks_named: false,
        has_all_columns: true,
        encoding: None,
    };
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
    let (Contents { spec, table, .. }, shared) = (read(bytes, &spec(keys))?, Arc::new(SharedTable::default()));
    shared.publish(table);
    let field =
        |Column { name, column_type, .. }| LookupField { column: name.clone(), name, column_type, default: None };
    let lookup = LookupSpec {
        is_worldwide: false,
        key: keys.iter().map(|key| key.0.to_owned()).collect(),
        source: LookupSource::Table(shared),
        prefix: String::new(),
        fields: Some(spec.columns.into_iter().map(field).collect()),
        fills: false,
    };
    let plan = Plan::new(Spec { lookups: vec![lookup], ..Spec::new(Decoder::Json, "t") }).unwrap();
    let (mut processor, mut buffer) = (Processor::new(&plan, &Exporters::default()), [0; 4096]);
    let look_up = |object: &&str| {
        processor.start([0; 16], 0);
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
        format!("#,{}", CLEAN.trim_end().replace('\n', "\n1,")),
        CLEAN.replace("network,customer,as", "\"Network\",Customer ,AS").replace("64500", "64500.0").replace("\",\n", "\",N/A\n"),
        ",customer,network,as\n0,\"Müller, Ltd\",10.0.0.0/8,64500\n1,a \"b\",::ffff:10.1.0.0/112,\n2,=\"six\",2001:DB8::/32,7".into(),
    ];
    let utf16 = format!("\u{feff}{}", with("\t")).encode_utf16().flat_map(u16::to_le_bytes).collect();
    let western = encoding_rs::WINDOWS_1252.encode(CLEAN).0.into_owned();
    for bytes in texts.map(String::into_bytes).into_iter().chain([utf16, western]) {
        assert_eq!(by_address(&bytes), Ok(expected.map(String::from).into()), "{}", String::from_utf8_lossy(&bytes));
    }
}

#[test]
fn a_table_that_could_be_misread_is_rejected_with_its_line() {
    let long = format!("n,c\n10.0.0.0/8,{}", "x".repeat(1025));
    for (bytes, line, words) in [
        (&b""[..], 0, "empty"),
        (b"PK\x03\x04", 0, "workbook"),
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
    for (text, line) in [("#host,site\na,b\nc,d", 1), ("Devices,today\n\nhost,site\na,b", 3)] {
        assert!(matches!(read(text), Err((at, message)) if at == line && message.contains("looks like the header")));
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
    let exact = b"ifindex,name,exporter\n1,wan,10.0.0.1\n02,lan,10.0.0.1\n";
    assert_eq!(added(exact, &keys, &objects).unwrap(), [r#""name":"lan""#, "", ""]);
    let nested = b"exporter,ifindex,name\n10.0.0.0/8,2,any\n10.0.0.1,2,lan\n";
    assert_eq!(added(nested, &keys, &objects).unwrap(), [r#""name":"lan""#, r#""name":"any""#, ""]);
    let repeated = b"exporter,ifindex,name\n10.0.0.1,2,a\n10.0.0.1,2,b\n";
    assert!(matches!(added(repeated, &keys, &[]), Err((3, message)) if message.contains("line 2")));
}

/// Returns whether a table has the name `a` for 10.1.2.3 and interface 2, and its warning.
fn finds(text: &str, keys: &[(&str, ColumnType)]) -> (bool, String) {
    let found = added(text.as_bytes(), keys, &[r#"{"src_addr":"10.1.2.3","in_if":2}"#]).unwrap();
    (found[0].contains(r#""name":"a""#), read(text.as_bytes(), &spec(keys)).unwrap().warning.unwrap_or_default())
}

#[test]
fn a_network_can_have_two_columns() {
    for (text, is_found, words) in [
        ("network,netmask,name\n10.1.0.0,255.255.0.0,a\n10.1.0.0,255.255.255.0,b", true, "`mask_column: netmask`"),
        ("network,name,Prefix Length\n10.1.0.0,a,/16\n2001:db8::,b,32", true, "guess"),
        ("StartIP,EndIP,name\n10.0.9.7,10.1.2.3,a\n10.1.2.4,255.255.255.255,b\n::1:0:0:0,ffff::,c", true, "guess"),
        ("first,last,name\n10.0.0.0,10.1.2.2,a", false, "`range_end_column: last`"),
        ("ip,netmask,name\n10.1.2.3,255.255.0.0,a\n10.1.2.4,255.255.0.0,b", true, "`netmask` could be"),
        ("ip,netmask,name\n10.9.9.9,255.255.255.0,b\n0.0.0.0,0.0.0.0,a", false, "`netmask` could be"),
        ("first,last,name\n10.1.2.1,10.1.2.254,b\n10.1.2.2,10.1.2.9,a", true, "guess"),
        ("first,last,name\n10.1.2.0,10.1.2.127,a\n10.1.2.2,10.1.9.255,b", true, "guess"),
        ("network,mask,name\n10.9.0.0,16,b\n10.1.2.0,,a", false, "fill in `mask`"),
        ("first,mask,last,name\n10.1.2.1,255.255.255.0,10.1.2.9,a", true, "guess"),
        ("subnet,size,name\n10.1.2.0,/24,a", true, "guess"),
        ("network,prefix_length,name\n10.1.2.0,24.0,a", true, "guess"),
        ("ip,cable_length,name\n10.1.2.0,24,a", false, "`cable_length` could be"),
        ("ip,hosts,name\n10.1.2.0,256,a", false, "could be a network"),
        ("ip,rack,name\n10.1.2.3,24,a\n10.2.0.0/16,16,b", true, ""),
        ("network,mask,name\n10.1.2.1,16,a", false, "host bits"),
        ("network,wildcard,name\n10.1.0.0,0.0.255.255,a", false, "not a network mask"),
        ("first,last,name\n10.2.0.0,10.1.0.0,a", false, "not the last address"),
        ("ip_from,ip_to,name\n10.1.0.0,10.2.0.0,a", false, "`ip_to` could be"),
    ] {
        let (found, warning) = finds(text, &[("src_addr", ColumnType::Address)]);
        assert!(
            found == is_found && warning.contains(words) && warning.is_empty() == words.is_empty(),
            "{text}: {warning}"
        );
    }
}

#[test]
fn a_doubtful_choice_of_the_keys_column_is_reported() {
    let (address, number) = (("src_addr", ColumnType::Address), ("in_if", ColumnType::Number));
    for (text, keys, chosen) in [
        ("id,router,ifindex,name\n1,10.1.2.3,2,a\n2,10.1.2.3,7,b", &[address, number][..], Some("ifindex")),
        ("name,gateway,network\na,10.1.0.1,10.1.0.0/16", &[address], Some("network")),
        ("client,subnet,name\n10.1.2.3,10.9.0.0/16,a", &[address], Some("client")),
        ("id,speed,name\n2,10,a\n3,2,b", &[number], Some("id")),
        ("speed,in_if,name\n10,2,a", &[number], None),
        ("router,snmp_id,interface_speed,name\n10.1.2.3,2,1000,a", &[address, number], Some("snmp_id")),
        ("scope_id,gateway_ip,name\n10.1.2.0/24,10.1.2.1,a", &[address], Some("scope_id")),
        ("name,network\na,10.1.0.0/16", &[address], None),
    ] {
        let (is_found, warning) = finds(text, keys);
        assert_eq!((is_found, warning.split('`').nth(3)), (true, chosen), "{text}");
    }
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
        let Format::Csv { networks, are_networks_named, .. } = &mut spec.format else { unreachable!() };
        (*networks, *are_networks_named) = (Some(named), true);
        let found = read(format!("ip,x\n{rows}").as_bytes(), &spec).inspect(|it| assert_eq!(it.warning, None));
        assert_eq!(found.map(|it| it.table.entry_count()).map_err(|error| error.0), expected, "{rows}");
    }
}

#[test]
fn an_update_keeps_the_reading_of_the_first_rows() {
    let path = std::env::temp_dir().join(format!("eventstream-update-{}.csv", std::process::id()));
    let spec = FileSpec { path: path.clone(), ..spec(&[("source", ColumnType::Address)]) };
    let (networks, hosts) = ("ip,mask\n10.1.0.0,16", "ip,mask\n10.1.0.0,16\n10.2.0.1,16");
    for (versions, count, mask) in
        [([networks, hosts], 2, "mask"), ([hosts, networks], 1, "none"), (["ip,mask", networks], 1, "mask")]
    {
        let file = crate::Loader::default().load(&spec, true).unwrap();
        for text in versions {
            std::fs::write(&path, text).unwrap();
            (0..2).for_each(|_| file.poll());
        }
        std::fs::remove_file(&path).unwrap();
        let expected = format!("{count} keys, read with key_columns: [ip], mask_column: {mask}; values: mask (number)");
        assert_eq!(file.reading().unwrap().split_once(": ").unwrap().1, expected);
    }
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
