//! The gateway and the engine accept the same certificate files and report the same errors.

use std::fs;
use std::process::Command;

use eventstream_tests::binaries;
use eventstream_tests::certificates::{Signed, TestCa};
use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;

fn listen_keys(files: &Signed) -> String {
    format!("tls: {{cert_file: {}, key_file: {}}}", files.certificate.display(), files.key.display())
}

#[test]
fn files_are_accepted_as_windows_saves_them() {
    let authority = TestCa::new();
    let signed = authority.sign("127.0.0.1");
    let marked = |path| format!("\u{feff}{}", fs::read_to_string(path).unwrap().trim_end().replace('\n', "\r\n"));
    let utf16 = |text: String| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let [certificate, key, ca] = [signed.certificate.clone(), signed.key.clone(), authority.file()].map(marked);
    fs::write(&signed.certificate, certificate + &ca).unwrap();
    fs::write(&signed.key, utf16(key)).unwrap();
    fs::write(authority.file(), utf16(ca)).unwrap();
    let engine = Setup::default().config(&signed.section("")).start();
    let trusted = format!(", tls: {{ca_file: {}}}", authority.file().display());
    assert_eq!(Gateway::start_with(&engine, &trusted, "", "").post("/v1/events?topic=a", "").status, 200);
    Gateway::start_with(&engine, &trusted, &format!(", {}", listen_keys(&signed)), "");
    engine.drain().assert_balanced();
}

#[test]
fn an_expired_certificate_is_served_and_its_date_is_a_metric() {
    let authority = TestCa::new();
    let keys = format!(", {}", listen_keys(&authority.sign_until("127.0.0.1", 2021)));
    let gateway = Gateway::start_at("127.0.0.1:1", "", &keys, "status: {address: '127.0.0.1:0'}");
    // 2021-12-31 at midnight.
    let series = r#"expiry_timestamp_seconds{setting="listen.tls.cert_file",subject="CN=127.0.0.1"} 1640908800"#;
    let metrics = gateway.status("/metrics").body;
    assert!(metrics.contains(series), "{metrics}");
}

#[test]
fn check_config_explains_what_is_wrong_with_the_files() {
    let authority = TestCa::new();
    let good = authority.sign("127.0.0.1");
    let with_key = |name: &str, bytes: &[u8]| {
        let key = authority.dir().join(name);
        fs::write(&key, bytes).unwrap();
        Signed { key, ..good.clone() }
    };
    let pem = |label: &str, head: &str| format!("-----BEGIN {label}-----\n{head}MAA=\n-----END {label}-----\n");
    let missing = Signed { key: authority.dir().join("none.key"), ..good.clone() };
    for (files, options, exit_code, words) in [
        (good.clone(), &["--strict"][..], 0, "valid"),
        (missing.clone(), &[], 0, "none.key: cannot be read"),
        (missing, &["--strict"], 2, "none.key: cannot be read"),
        (authority.sign_until("127.0.0.1", 2021), &[], 2, "the certificate expired on"),
        (Signed { key: authority.sign("other").key, ..good.clone() }, &[], 2, "does not match the first certificate"),
        (with_key("a", pem("PRIVATE KEY", "").as_bytes()), &[], 2, "listen.tls.key_file"),
        (with_key("b", pem("EC PRIVATE KEY", "").as_bytes()), &[], 2, "use RSA with 2048 to 4096 bits"),
        (with_key("c", pem("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\n").as_bytes()), &[], 2, "has a password"),
        (with_key("d", b"\x30\x82\x04\xbd\x02"), &[], 2, "is binary"),
    ] {
        let config = authority.dir().join("serve.yaml");
        fs::write(&config, format!("engine: {{address: '127.0.0.1:1'}}\nlisten: {{{}}}\n", listen_keys(&files)))
            .unwrap();
        let mut command = Command::new(binaries::gateway());
        let output = command.args(["serve", "--check-config", "--config"]).arg(config).args(options).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.code() == Some(exit_code) && text.contains(words), "{words}: {text}");
    }
}
