//! Datagrams go through the real decoder to the page. Expected names follow statsd_exporter's README and source.

use std::sync::Arc;
use std::time::Duration;

use eventstream_decode::{Decoder, Exporters, Merger, Plan, Processor, Spec};
use eventstream_record::Window;

use crate::{Exporter, Mapping, Options, Outcome, Registry};

const SECOND_NS: i64 = 1_000_000_000;

struct Input {
    plan: Arc<Plan>,
    merger: Merger,
    exporter: Exporter,
    registry: Registry,
    now_ns: i64,
    sender: u8,
}

fn options(mapping: &str) -> Options {
    let mapping = if mapping.is_empty() { Mapping::default() } else { Mapping::parse(mapping).unwrap().0 };
    let (ttl, flush) = (Duration::from_secs(3600), Duration::from_secs(10));
    Options { mapping: Arc::new(mapping), ttl, max_series: 10, flush, max_bytes: None, scope: None }
}

impl Input {
    fn new(mapping: &str) -> Self {
        let plan =
            Plan::new(Spec { max_series: 100, max_values: 20, ..Spec::new(Decoder::Statsd, "m/{name}") }).unwrap();
        let merger = plan.aggregations()[0].merger();
        let (mut exporter, mut registry) = (Exporter::new(0, options(mapping)), Registry::default());
        exporter.adopt(&mut registry, false);
        Self { plan, merger, exporter, registry, now_ns: SECOND_NS, sender: 1 }
    }

    fn configure(&mut self, owner: usize, options: Options) {
        self.exporter = Exporter::new(owner, options);
        self.exporter.adopt(&mut self.registry, true);
    }

    fn flush(&mut self, lines: &str) -> Vec<Outcome> {
        let (mut agent, mut partial) =
            (Processor::new(&self.plan, &Exporters::default()), self.plan.aggregations()[0].partial());
        agent.start([self.sender; 16], 1, self.now_ns);
        let _ = agent.fill(lines.as_bytes(), &mut [0; 2048]);
        assert!(agent.swap(&mut partial) && self.merger.absorb(&mut partial));
        let (window, mut outcomes) = (Window::at(self.now_ns, Duration::from_secs(10)), Vec::new());
        drop(self.merger.finish_with(window, false, &mut |update| {
            outcomes.push(self.exporter.update(&mut self.registry, update, self.now_ns));
        }));
        self.exporter.evict(&mut self.registry, self.now_ns);
        outcomes
    }

    fn page(&self, may_read: impl Fn(&str) -> bool) -> Vec<String> {
        let page: String = self.registry.snapshot(self.now_ns).parts(&may_read).collect();
        page.lines().filter(|line| !line.starts_with("# HELP")).map(str::to_owned).collect()
    }

    fn samples(&self) -> Vec<String> {
        self.page(|_| true).into_iter().filter(|line| !line.starts_with('#')).collect()
    }

    #[track_caller]
    fn assert_has(&self, expected: &[&str]) {
        let page = self.page(|_| true);
        expected.iter().for_each(|line| assert!(page.iter().any(|found| found == line), "{line} in {page:#?}"));
    }
}

#[test]
fn all_tag_styles_become_labels_and_values_last_until_they_expire() {
    let mut input = Input::new("");
    input.flush("a.b:1|c|#k:v,bare\na.b,k=v:2|c\na.b#k=v:4|c\na.[k=v]b:4|c|@0.5\n5--x:7|g|#__name__:\"\\,q.r:1\nu:a|s");
    input.flush("a.b:16|c|#k:v");
    assert_eq!(input.samples(), [r#"_5_x{exported___name__="\"\\",q_r="1"} 7"#, r#"a_b{k="v"} 31"#, "u 1"]);
    input.now_ns += 3599 * SECOND_NS;
    input.flush("a.b:1|c|#k:v");
    input.assert_has(&["u 0"]);
    input.now_ns += SECOND_NS;
    input.registry.expire(input.now_ns, |_| true);
    assert_eq!((input.samples(), input.registry.series_count(0)), (vec![r#"a_b{k="v"} 32"#.to_owned()], 1));
}

#[test]
fn a_mapping_can_turn_expiry_off_and_has_the_regular_expressions_of_go() {
    let mut input =
        Input::new(r"{defaults: {ttl: 0}, mappings: [{match: '^a\.([\w-.]+)', match_type: regex, name: $1}]}");
    input.flush("a.b-c.d:1|c");
    input.now_ns += 7200 * SECOND_NS;
    assert_eq!(input.samples(), ["b_c_d 1"]);
}

#[test]
fn merged_gauges_add_changes_keep_the_last_value_and_expire_to_zero() {
    let mut input = Input::new("mappings: [{match: '*.*', name: $1}]");
    input.flush("sum.a:+3|g\nsum.b:+4|g\nlast.a:1|g\nlast.b:2|g\nlast.a:3|g\nmix.c:+5|g\nmix.b:10|g\nmix.a:-1|g");
    input.flush("sum.a:-1|g");
    assert_eq!(input.samples(), ["last 3", "mix 9", "sum 6"]);
    input.configure(0, options(""));
    input.flush("sum.b:+1|g");
    input.assert_has(&["sum_b 5"]);
    input.configure(0, options("mappings: [{match: sum.b, name: sum_b, scale: 10}]"));
    input.flush("sum.b:+1|g");
    input.assert_has(&["sum_b 60"]);
    input.configure(0, options(""));
    input.now_ns += 3601 * SECOND_NS;
    input.flush("sum.b:+1|g");
    assert_eq!(input.samples(), ["sum_b 1"]);
}

#[test]
fn buckets_are_exact_in_seconds_also_beyond_max_values() {
    let mut input = Input::new("");
    input.flush("t:100|ms|#le:x\nt:101|ms|@0.1|#le:x\nh:100|h");
    input.assert_has(&[
        r#"t_bucket{exported_le="x",le="0.1"} 1"#,
        r#"t_bucket{exported_le="x",le="0.25"} 11"#,
        r#"t_sum{exported_le="x"} 1.11"#,
        r#"h_bucket{le="10"} 0"#,
        r#"h_bucket{le="+Inf"} 1"#,
    ]);
    input.flush(&"many:250:251:1:999|ms|@0.5\n".repeat(50));
    input.assert_has(&[r#"many_bucket{le="0.25"} 200"#, r#"many_bucket{le="0.5"} 300"#, "many_count 400"]);
}

#[test]
fn conflicts_and_limits_leave_series_out() {
    use Outcome::{Conflict, Exported, Invalid, Limit};
    let mut input = Input::new("");
    assert_eq!(input.flush("a:1|c\nb_sum:1|c\nt:1|ms"), [Exported; 3]);
    assert_eq!(input.flush("a:1|g\nb:1|ms\nn:-1|c\nt_count:1|c"), [Conflict, Invalid, Conflict, Conflict]);
    let many: String = (0..9).map(|number| format!("a:1|c|#n:{number}\n")).collect();
    assert_eq!(input.flush(&many), [[Exported; 7].as_slice(), &[Limit; 2]].concat());
    assert_eq!(input.flush("a:1|c"), [Exported]);
}

#[test]
fn a_full_page_loses_the_series_of_its_largest_sender_and_recovers() {
    let mut input = Input::new("");
    input.flush("early:1|c");
    (input.sender, input.now_ns) = (2, 500 * SECOND_NS);
    (0..2).for_each(|_| _ = input.flush("regular:1|c"));
    input.now_ns += SECOND_NS;
    input.flush(&String::from_iter((0..50).map(|number| format!("id{number}:1|c\n"))));
    input.sender = 1;
    input.flush("late:1|c");
    assert_eq!(input.registry.series_count(0), 10);
    (input.sender, input.now_ns) = (2, 601 * SECOND_NS);
    input.flush("");
    input.flush("repaired:1|c");
    input.assert_has(&["early 1", "late 1", "regular 2", "repaired 1"]);
}

#[test]
fn a_new_mapping_removes_the_series_that_it_does_not_produce() {
    let mut input = Input::new("mappings: [{match: queue.*, name: depth, labels: {name: $1}}]");
    input.flush("queue.mail:40|g\nvisit.1:1|c\nkept,a=x[1]:1|c");
    input.configure(0, options("mappings: [{match: queue.*, name: depth}, {match: visit.*, action: drop}]"));
    assert_eq!(input.samples(), [r#"kept{a="x[1]"} 1"#]);
    input.configure(0, options("mappings: [{match: queue.*, name: depth}]"));
    input.flush("queue.a:+1|g\nqueue.b:+2|g");
    input.configure(0, options("mappings: [{match: queue.b, name: depth}]"));
    input.assert_has(&["depth 3"]);
}

#[test]
fn inputs_with_different_readers_share_no_series() {
    let mut input = Input::new("");
    input.flush("a:3|c");
    for (owner, scope) in ["m/{name}", "n"].into_iter().enumerate() {
        input.configure(owner, Options { scope: Some(scope.into()), ..options("") });
        input.flush("a:4|c");
    }
    assert_eq!(input.samples(), [r#"a{eventstream_topic="m/{name}"} 7"#, r#"a{eventstream_topic="n"} 4"#]);
    input.configure(2, Options { scope: Some("o".into()), ..options("") });
    input.flush("a:5|g|#b:c");
    assert_eq!(input.page(|_| true)[2..], [r#"a{b="c"} 5"#]);
}

const MAPPING: &str = r#"
defaults: {ttl: 1m, summary_options: {max_age: 30s, quantiles: [{quantile: 0.5, error: 0.05}]}}
mappings:
- {match: '^job\.(?P<kind>\w+)\.(.*)', match_type: regex, name: 'job_${kind}_total', labels: {rest: $2, code: 200}}
- {match: job.*.size, name: size_bytes, scale: 1024, labels: {job: $1, env: own}, honor_labels: yes}
- {match: job.noisy.*, action: drop}
- {match: 'req.*', match_metric_type: timer, timer_type: histogram, buckets: [1e6, .inf], name: req, ttl: 1h}
"#;

#[test]
fn rules_apply_as_in_statsd_exporter() {
    let mut input = Input::new(MAPPING);
    input.flush("job.a.size:2|g|#env:prod\njob.a.b.c:3|c|#code:1\njob.noisy.x:1|c\nreq.a:5|h\nreq.b:6|h\nlag:1:2:9|ms");
    let expected = [
        r#"job_a_total{code="200",rest="b.c"} 3"#,
        r#"lag{quantile="0.5"} 0.002"#,
        "lag_sum 0.012",
        "lag_count 3",
        r#"req_bucket{le="1e+06"} 2"#,
        r#"req_bucket{le="+Inf"} 2"#,
        "req_sum 11",
        "req_count 2",
        r#"size_bytes{env="prod",job="a"} 2048"#,
    ];
    assert_eq!(input.samples(), expected);
    assert!(input.page(|topic| topic == "m/req.a").is_empty(), "the series also has the values of req.b");
    assert_eq!(input.page(|topic| topic == "m/+")[0], "# TYPE req histogram");
    input.now_ns += 30 * SECOND_NS;
    input.assert_has(&[r#"lag{quantile="0.5"} NaN"#]);
    input.now_ns += 30 * SECOND_NS;
    assert_eq!(input.samples(), expected[4..8]);
}

#[test]
fn a_new_mapping_replaces_only_the_types_that_it_changes() {
    let mut input = Input::new("");
    input.flush("t:1|ms\nc:1|c");
    let saved = std::mem::take(&mut input.registry).save(0);
    input.registry.restore(0, saved);
    input.configure(0, options("mappings: []"));
    input.flush("t:1|ms\nc:1|c");
    input.assert_has(&["# TYPE t summary", "t_count 1", "c 2"]);
    assert_eq!(input.registry.series_count(0), 2);
}

#[test]
fn many_rules_can_share_an_anchor_but_a_bomb_is_refused() {
    let rules = "- {match: b, name: b, labels: *l}\n".repeat(200);
    Mapping::parse(&format!("mappings:\n- {{match: a, name: a, labels: &l {{env: x}}}}\n{rules}")).unwrap();
    let level = |number: u32| format!("a{}: &a{0} [{}]\n", number + 1, format!("*a{number},").repeat(200));
    let bomb = format!("a0: &a0 {}\n{}", "x".repeat(10_000), String::from_iter((0..5).map(level)));
    assert!(Mapping::parse(&bomb).unwrap_err().message.contains("invalid YAML"));
}

#[test]
fn errors_and_ignored_options_are_named() {
    let text =
        "mappings:\n- match: a.*\n  name: $1_b\n  colour: red\n  histogram_options: {native_histogram_max_buckets: 9}";
    let warnings = Vec::from_iter(Mapping::parse(text).unwrap().1.into_iter().map(|one| (one.at.line, one.key)));
    let keys = [(4, "colour"), (5, "histogram_options.native_histogram_max_buckets"), (3, "name")];
    assert_eq!(warnings, keys.map(|(line, key)| (line, format!("mappings[0].{key}"))));
    for (rule, expected) in [
        ("{match: a*, name: b}", "mappings[0].match: in a glob"),
        ("{match: '(', match_type: regex, name: b}", "unclosed group"),
        ("{match: a}", "`name` is missing"),
        ("{match: a, name: b, buckets: [2, 1]}", "buckets[1]: buckets must be in ascending order"),
        ("{match: a, name: b, action: skip}", "expected one of map | drop, found `skip`"),
        ("{match: a, name: b, labels: {a-b: c}}", "labels.a-b"),
    ] {
        let error = Mapping::parse(&format!("mappings: [{rule}]")).unwrap_err().to_string();
        assert!(error.starts_with("line 1") && error.contains(expected), "{error}");
    }
}
