//! Settings that cannot have their effect get one warning, which following its advice removes.

use super::parse;

fn assert_cured(text: &str, warning: &str, [wrong, right]: [&str; 2]) {
    let warnings = |text: &str| parse(text).unwrap().warnings();
    let found = warnings(text);
    assert!(matches!(&found[..], [only] if only.contains(warning)), "{text}: {found:?}");
    assert_eq!(warnings(&text.replace(wrong, right)), [""; 0], "{text}");
}

#[test]
fn unreachable_inputs_and_outputs() {
    let statsd = "udp_port: 1, decode: statsd, topic: a, prometheus: {ttl: 0}";
    let open = "admin: {address: '::'}\naccess: {allow_anonymous: true}";
    for (input, sections, warning, edit) in [
        (statsd, open, "only users can read", ["'::'", "'::1'"]),
        (statsd, "admin: {enabled: false}", "`admin.enabled: true`", ["false", "true"]),
        (&format!("{statsd}, keep: none"), "", "remove `keep`", [", keep: none", ""]),
        ("tcp_port: 1, format: lines, topic: a, allow: [10.0.0.0/8]", "", "other hosts", ["8]", "8], address: '::'"]),
    ] {
        assert_cured(&format!("inputs: [{{{input}}}]\n{sections}"), warning, edit);
    }
}

#[test]
fn ids_that_keys_share() {
    let keys = "key: {at: 8, bytes: 4}, id: {at: 2, bytes: 2, scope: sender}";
    let input = format!("inputs: [{{udp_port: 1, format: datagram, topic: 'rtp/{{key}}', {keys}}}]");
    assert_cured(&input, "`scope: sender_and_key`", ["sender", "sender_and_key"]);
    assert_cured(&input, "the format in `sequence`", ["sender", "sender, sequence: big_endian"]);
}

#[test]
fn a_flow_element_that_no_template_can_have() {
    let input = "inputs: [{udp_port: 1, decode: flow, topic: a, elements: [{name: b, enterprise: 9, id: 32768}]}]";
    assert_cured(input, "elements[0]: no template can have", ["enterprise: 9, ", ""]);
    assert_cured(input, "`id: 0`", ["32768", "0"]);
}

#[test]
fn xdp_with_a_loopback_address() {
    let text = "xdp: {interface: eth0}\nlisten: {udp_address: 127.0.0.1}\nudp: {allow: [192.0.2.0/24]}";
    assert_cured(text, "XDP receives nothing", ["127.0.0.1", "192.0.2.1"]);
}
