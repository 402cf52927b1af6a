//! The admin port: tokens, certificates and TLS.

use std::net::TcpStream;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use eventstream_tests::certificates::{Signed, TestCa};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::http::{self, Answer, get_as, get_over};
use eventstream_tests::users::Users;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

const PATHS: [(&str, &str); 4] =
    [("/metrics", "metrics"), ("/report", "report"), ("/health", "health"), ("/readyz", "health")];

#[test]
fn each_path_requires_its_permission() {
    let users = Users::new();
    let tokens = ["metrics", "report", "health"].map(|action| (action, users.add(action, &["--admin", action])));
    let none = users.add("none", &["--publish", "#", "--subscribe", "#"]);
    let engine = Setup::default().config(&users.section("max_auth_failures: 0")).with_http().start();
    let port = engine.http_port();
    for (path, wanted) in PATHS {
        for (action, token) in &tokens {
            let answer = get_as(port, path, token).unwrap();
            assert_eq!(answer.status, if *action == wanted { 200 } else { 403 }, "{path} as {action}: {answer:?}");
        }
        let answer = get_as(port, path, &none).unwrap();
        assert!(answer.status == 403 && answer.body.contains(&format!("admin: [{wanted}]")), "{answer:?}");
        assert_eq!((http::get(port, path).unwrap().status, get_as(port, path, "esc_0").unwrap().status), (401, 401));
    }
    // An unauthenticated client cannot discover which paths exist.
    let refused = http::get(port, "/report").unwrap();
    assert_eq!(http::get(port, "/no/such/path").unwrap(), refused);
    assert_eq!(get_as(port, "/no/such/path", &none).unwrap().status, 403);
    assert_eq!(get_as(port, "/no/such/path", &tokens[1].1).unwrap().status, 404);
    // Browsers send the token as the Basic authentication password.
    for (password, status) in [(&*tokens[1].1, 200), ("esc_0", 401)] {
        let basic = format!("Basic {}", BASE64.encode(format!("any-user:{password}")));
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        assert_eq!(http::get_with(stream, "/report", Some(&basic)).unwrap().status, status);
    }
    // Liveness probes need no token.
    assert_eq!(http::get(port, "/livez").unwrap(), Answer { status: 200, body: "alive".into() });

    users.run(&["remove", "report"]);
    engine.ask(&["reload"]);
    assert_eq!(get_as(port, "/report", &tokens[1].1).unwrap().status, 401);
    engine.drain().assert_balanced();
}

/// Opens a TLS connection, optionally with a client certificate.
fn connect_tls(port: u16, authority: &TestCa, own: Option<&Signed>) -> StreamOwned<ClientConnection, TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority.file()).unwrap()).unwrap();
    #[allow(deprecated)] // the alternative takes far longer to build
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots);
    let config = match own {
        None => config.with_no_client_auth(),
        Some(own) => {
            let chain = vec![CertificateDer::from_pem_file(&own.certificate).unwrap()];
            config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&own.key).unwrap()).unwrap()
        }
    };
    let session = ClientConnection::new(Arc::new(config), std::net::Ipv4Addr::LOCALHOST.into()).unwrap();
    let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    StreamOwned::new(session, socket)
}

#[test]
fn the_admin_port_has_the_same_tls_as_the_tcp_port() {
    let (authority, users) = (TestCa::new(), Users::new());
    users.add("prometheus", &["--certificate", "prometheus.example", "--admin", "metrics"]);
    let token = users.add("operator", &["--admin", "report"]);
    let tls = authority.sign("127.0.0.1").section("").replace("}\n", "}");
    let with_clients = tls.replace(", }", &format!(", client_ca_file: {}}}", authority.file().display()));
    let prometheus = authority.sign("prometheus.example");

    let engine = Setup::default().admin(&tls).config(&users.section("")).with_http().start();
    let port = engine.http_port();
    assert_eq!(get_over(connect_tls(port, &authority, None), "/report", Some(&token)).unwrap().status, 200);
    assert_eq!(get_over(connect_tls(port, &authority, None), "/report", None).unwrap().status, 401);
    let plain = http::get(port, "/livez").unwrap();
    assert!(plain.status == 400 && plain.body.contains("use https"), "{plain:?}");
    engine.drain().assert_balanced();

    let engine = Setup::default().admin(&with_clients).config(&users.section("")).with_http().start();
    let port = engine.http_port();
    let as_prometheus = |path| get_over(connect_tls(port, &authority, Some(&prometheus)), path, None).unwrap();
    assert!(as_prometheus("/metrics").body.contains("eventstream_"));
    assert_eq!((as_prometheus("/metrics").status, as_prometheus("/report").status), (200, 403));
    let other = authority.sign("other.example");
    assert_eq!(get_over(connect_tls(port, &authority, Some(&other)), "/metrics", None).unwrap().status, 401);
    assert!(get_over(connect_tls(port, &authority, None), "/livez", None).is_err(), "without a certificate");
    engine.drain().assert_balanced();

    // Certificates alone protect the port as well.
    let engine = Setup::default().admin(&with_clients).with_http().start();
    let port = engine.http_port();
    assert_eq!(get_over(connect_tls(port, &authority, Some(&other)), "/report", None).unwrap().status, 200);
    assert!(get_over(connect_tls(port, &authority, None), "/report", None).is_err());
    engine.drain().assert_balanced();
}
