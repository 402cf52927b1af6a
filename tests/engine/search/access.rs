//! A search needs the same permissions as a subscription, and the page follows the rule for summaries.

use std::io::BufRead as _;

use eventstream_client::{Endpoint, Search, SearchItem, Searcher};
use eventstream_tests::certificates::TestCa;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::http::{self, get, get_as};
use eventstream_tests::ports::free_ports;
use eventstream_tests::users::Users;

use super::{address, end_of, publish, publish_bulk, search};

fn page_path(filter: &str) -> String {
    format!("/events/data?search=%7B%22filter%22:%22{}%22%7D", filter.replace('#', "%23"))
}

fn live_view(port: u16, token: &str) -> http::Body {
    let path = page_path("#") + "&live=true";
    http::stream(port, &path, &[("authorization", &format!("Bearer {token}"))]).unwrap().into_body()
}

#[test]
fn a_search_needs_permission_for_its_whole_filter_until_its_end() {
    let (dir, users, ca) = (DataDir::new(), Users::new(), TestCa::new());
    let token = users.add("reader", &["--publish", "#", "--subscribe", "bulk", "--subscribe", "open/#"]);
    let engine =
        Setup::default().config(&(dir.storage("") + &users.section("") + &ca.sign("127.0.0.1").section(""))).start();
    let (address, ca_file) = (address(&engine), ca.file());
    let endpoint = Endpoint::new(&address).tls(ca.trusted()).token(&token);
    publish(&endpoint, "open/a", ["visible"]);
    publish(&endpoint, "secret", ["hidden"]);
    let run = |filter: &str, identity: &[&str]| {
        search(&[&[filter, "-p", "--address", &address, "--tls-ca", ca_file.to_str().unwrap()], identity].concat())
    };
    assert_eq!(run("open/+", &["--token", &token]).stdout, "visible\n");
    for (filter, identity, code) in [
        ("#", &["--token", &token][..], "not_allowed"),
        ("secret", &["--token", &token], "not_allowed"),
        ("open/a", &["--token", "esc_wrong"], "auth_failed"),
        ("open/a", &[], "auth_required"),
    ] {
        let refused = run(filter, identity);
        assert!(refused.code == Some(2) && refused.stdout.is_empty() && refused.stderr.contains(code), "{refused:?}");
    }

    let count = publish_bulk(&endpoint, "bulk");
    let [kept, revoked] = [(); 2].map(|()| Searcher::connect(&endpoint, &Search::new("bulk")).unwrap());
    engine.ask(&["reload"]);
    assert_eq!(end_of(kept).unwrap().matched, count);
    let text = std::fs::read_to_string(users.file()).unwrap();
    std::fs::write(users.file(), text.replace("\"bulk\"", "\"other\"")).unwrap();
    engine.ask(&["reload"]);
    engine.wait_until("the connection to close", |report| report["counters"]["searches_stopped"] == 1);
    let items: Vec<_> = revoked.collect();
    let event_count = items.iter().filter(|item| matches!(item, Ok(SearchItem::Event(_)))).count() as u64;
    assert!(event_count < count && items.last().unwrap().is_err(), "{event_count} events");
    engine.drain().assert_balanced();
}

#[test]
fn the_page_shows_only_the_topics_that_the_user_may_subscribe_to() {
    let (dir, users) = (DataDir::new(), Users::new());
    let viewer =
        users.add("viewer", &["--admin", "report", "--publish", "#", "--subscribe", "open/#", "--subscribe", "+/a"]);
    let subscriber = users.add("subscriber", &["--subscribe", "#"]);
    let input = |(port, topic)| format!("{{udp_port: {port}, format: lines, topic: {topic}}}");
    let inputs = Vec::from_iter(free_ports::<2>().into_iter().zip(["secret", "open/a"]).map(input)).join(", ");
    let config = format!("{}{}inputs: [{inputs}]\n", dir.storage(""), users.section(""));
    let engine = Setup::default().with_http().config(&config).start();
    let (endpoint, port) = (Endpoint::new(address(&engine)).token(&viewer), engine.http_port());
    let publish_both =
        || [("secret", "classified"), ("open/a", "visible")].map(|(to, text)| publish(&endpoint, to, [text]));
    publish_both();
    let body = get_as(port, &page_path("#"), &viewer).unwrap().body;
    assert!(body.contains("visible") && body.contains("restricted") && !body.contains("classified"), "{body}");
    assert_eq!(get_as(port, &page_path("secret"), &viewer).unwrap().status, 403);
    assert_eq!(get_as(port, &page_path("#"), &subscriber).unwrap().status, 403);
    assert_eq!(get(port, &page_path("#")).unwrap().status, 401);
    let by_topic = r#","since":"1h","until":"2100-01-01","every":"366d","by":["topic"],"top":5}"#.replace('"', "%22");
    for path in [page_path("#").replace("%7D", &by_topic) + "&chart=true", "/events/sources".to_owned()] {
        let body = get_as(port, &path, &viewer).unwrap().body;
        assert!(body.contains(r#""open/a""#) && !body.contains("secret"), "{body}");
    }

    let mut lines =
        live_view(port, &viewer).lines().map(Result::unwrap).inspect(|line| assert!(!line.contains("classified")));
    assert!(lines.any(|line| line.starts_with(r#"{"start""#)));
    publish_both();
    assert!(lines.any(|line| line.contains("visible")));
    // Both of the user's permissions match that event, but it is shown once.
    let progress: Vec<_> = lines.by_ref().take(2).collect();
    assert!(progress.iter().all(|line| line.contains(r#""matched":1}"#)), "{progress:?}");
    users.run(&["remove", "viewer"]);
    engine.ask(&["reload"]);
    assert!(lines.last().unwrap().contains("reloaded"));
    engine.drain().assert_balanced();

    let engine = Setup::default().with_http().admin("address: 0.0.0.0").config(&dir.storage("")).start();
    // A web page can point its own name at this host, and the port on a network accepts any name.
    for path in [&page_path("#"), "/events/sources"] {
        let status = |host| http::get_with(engine.http_port(), path, &[("host", host)]).unwrap().status;
        assert_eq!([status("localhost"), status("other.example")], [200, 403]);
    }
    engine.drain().assert_balanced();
}

#[test]
fn live_views_have_limits_of_their_own() {
    let (dir, users) = (DataDir::new(), Users::new());
    let [viewer, other] = ["viewer", "other"].map(|name| users.add(name, &["--admin", "report", "--subscribe", "#"]));
    let engine = Setup::default().with_http().config(&(dir.storage("") + &users.section(""))).start();
    let live_path = page_path("#") + "&live=true";
    let open = |token: &str| {
        let mut browser = live_view(engine.http_port(), token);
        let first = (&mut browser).lines().map(Result::unwrap).find(|line| line.starts_with('{')).unwrap();
        (first, browser)
    };
    let views = [(); 8].map(|()| open(&viewer));
    assert!(views.iter().all(|(first, _)| first.contains("start")));
    assert!(open(&viewer).0.contains("too many live views"));
    assert!(open(&other).0.contains("start"));
    assert_eq!(search(&["#", "--address", &address(&engine), "--token", &viewer]).code, Some(0));
    assert_eq!(engine.status()["counters"]["searches_refused"], 1);

    let aggregate = live_path.replace("%7D", ",%22by%22:%5B%22n%22%5D%7D");
    let refused = get_as(engine.http_port(), &aggregate, &other).unwrap();
    assert!(refused.status == 400 && refused.body.contains("takes only"), "{refused:?}");
    engine.drain().assert_balanced();
}
