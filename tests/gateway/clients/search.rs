//! `/v1/search`, with the caller's permissions.

use std::io::BufRead as _;

use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;
use eventstream_tests::users::Users;
use serde_json::{Value, json};

#[test]
fn a_search_returns_lines_that_end_with_its_outcome() {
    let (dir, users) = (DataDir::new(), Users::new());
    let bearer = format!("Bearer {}", users.add("shop", &["--publish", "#", "--subscribe", "orders/#"]));
    let engine = Setup::default().config(&(dir.storage("") + &users.section(""))).start();
    let (gateway, headers) = (Gateway::start(&engine, ""), [("authorization", &*bearer)]);
    let orders = super::lines((0..10).map(|number| json!({"n": number, "odd": number % 2}).to_string()));
    assert_eq!(gateway.post_with("/v1/events/lines", &orders, &headers).status, 200);
    let search = |query: &str, headers: &[(&str, &str)], status: &str| -> Vec<Value> {
        let (head, body) = gateway.get(&format!("/v1/search?{query}"), headers);
        assert!(head.contains(status), "{query}: {head}");
        let lines = body.lines().map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        lines.filter(|line| line.get("progress").is_none()).collect()
    };

    let lines = search("filter=orders/%23&since=1h&where=n+%3C+5&last=1", &headers, " 200 ");
    let [_, event, end] = &lines[..] else { panic!("{lines:?}") };
    assert_eq!((&event["payload"], &end["end"]["complete"]), (&json!(r#"{"n":4,"odd":0}"#), &json!(true)));
    let lines = search("filter=orders/new&by=odd,topic&sum=n&limit=1", &headers, " 200 ");
    let [start, row, end] = &lines[..] else { panic!("{lines:?}") };
    assert_eq!(start["start"]["columns"], json!(["odd", "topic", "count", "n"]));
    assert_eq!((&row["row"]["n"], &end["end"]["incomplete"][0]["reason"]), (&json!(25), &json!("limit")));

    let post = |format: &str, search: Value| {
        gateway.post_with(&format!("/v1/search?format={format}"), &search.to_string(), &headers)
    };
    let csv = post("csv", json!({"filter": "orders/#", "by": ["odd"], "sum": ["n"]}));
    assert_eq!((csv.status, &*csv.body), (200, "odd,count,n,other\n1,5,25,\n0,5,20,\n"));
    let lists = json!({"some": "1\n4..6 # a range\n".repeat(20_000)});
    let largest =
        post("json", json!({"filter": "orders/#", "where": "n in @some", "lists": lists, "sort": "n", "top": 2}))
            .json();
    assert_eq!(
        [0, 1, 2].map(|at| largest["events"][at]["fields"]["n"].as_u64()),
        [Some(6), Some(5), None],
        "{largest}"
    );
    let refused = post("json", json!({"filter": "orders/#", "where": "n in @some", "lists": {"some": "1\r\n2;3"}}));
    assert!(refused.status == 400 && refused.body.contains("list `some`: line 2"), "{}", refused.body);
    let too_long =
        post("json", json!({"filter": "orders/#", "where": "n in @some", "lists": {"some": "1 ".repeat(500_000)}}));
    assert!(too_long.body.contains("the limit is 1000000"), "{}", too_long.body);
    let cut = &search("filter=orders/new&by=odd&limit=1&format=json", &headers, " 207 ")[0];
    assert_eq!((&cut["rows"][0]["count"], &cut["end"]["complete"]), (&json!(5), &json!(false)));

    for (query, headers, status, code) in [
        ("filter=%23", &headers[..], " 403 ", "not_allowed"),
        ("filter=orders/new", &[], " 401 ", "auth_required"),
        ("filter=orders/new&since=soon", &headers, " 400 ", "bad_request"),
        ("filter=orders/new&colour=red", &headers, " 400 ", "invalid"),
    ] {
        assert_eq!(search(query, headers, status)[0]["error"]["code"], code, "{query}");
    }
    engine.drain().assert_balanced();
}
