//! Authentication with client certificates.

use eventstream_client::{Endpoint, Subscription};
use eventstream_tests::certificates::TestCa;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::users::Users;

use super::{code, is_allowed, publish, publisher, subscriber};

#[test]
fn a_name_in_a_verified_certificate_is_an_identity() {
    let (authority, users) = (TestCa::new(), Users::new());
    users.add("press", &["--certificate", "press.example", "--publish", "press/#", "--subscribe", "press/#"]);
    let token = users.add("archive", &["--publish", "archive"]);
    let more = format!("client_ca_file: {}", authority.file().display());
    let config = authority.sign("127.0.0.1").section(&more) + &users.section("");
    let engine = Setup::default().config(&config).start();
    let with = |name: &str| {
        let signed = authority.sign(name);
        let tls = authority.trusted().client_certificate(signed.certificate, signed.key);
        Endpoint::new(format!("127.0.0.1:{}", engine.tcp_port())).tls(tls)
    };
    let press = with("press.example");
    let known = publisher(&press);
    assert!(is_allowed(&known, "press/7") && !is_allowed(&known, "archive"));
    assert!(subscriber(&press, Subscription::new("press/7")).is_ok());
    assert_eq!(code(subscriber(&press, Subscription::new("#"))), "not_allowed");

    // The CA signed this certificate, but its name matches no user.
    assert_eq!(code(publish(&publisher(&with("other.example")), "press/7")), "auth_required");
    assert_eq!(code(subscriber(&with("other.example"), Subscription::new("press/7"))), "auth_required");

    // A token takes precedence over the certificate, which several users of one machine may share.
    for name in ["press.example", "other.example"] {
        let archive = publisher(&with(name).token(&token));
        assert!(is_allowed(&archive, "archive") && !is_allowed(&archive, "press/7"));
    }
    drop(known);
    engine.drain().assert_balanced();
}
