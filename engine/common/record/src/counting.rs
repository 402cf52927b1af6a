//! Chooses the flows that a sum adds up, so that each packet counts once. Summaries, searches and the web page share this.
//!
//! A router can report a packet twice, and NAT gives the two records different addresses. The decoder therefore sets
//! several [marks](crate::vocabulary::FLOW_MARKS), and the fields that a sum selects or groups by decide among them.

use crate::error::SpecError;
use crate::filter::Filter;
use crate::schema::Schema;
use crate::value::Value;
use crate::vocabulary::{ADDRESS_MARKS, decoded_kind, is_flow_mark, sides};

const FOR_NETWORK: &str = "not uncounted";
/// The conditions for the input interface, which also serves for a whole router, and for the output interface.
const FOR_INTERFACE: [&str; 2] = ["not in_copy", "not out_copy"];

/// Facts about the inputs of some flows that the flows themselves do not show.
#[derive(Clone, Debug, Default)]
pub struct FlowInputs {
    /// Each looked-up field with each field of its key, in the order of the lookups. `None` if the inputs are unknown.
    pub lookup_keys: Option<Vec<(String, String)>>,
    /// The fields that are looked up for only one end of a flow.
    pub one_sided: Vec<String>,
    /// The fields from which the topics are made. `None` if the inputs are unknown.
    pub topic_fields: Option<Vec<String>>,
    /// The fields of which the choice of topics selects only some values.
    pub selected_fields: Vec<String>,
}

/// The parts of the network that some fields describe. Arrays have the source or input first.
#[derive(Clone, Copy, Default)]
struct Subjects {
    /// Whether a field is a mark or `direction`, so that the user chooses the records.
    has_mark: bool,
    has_router: bool,
    interfaces: [bool; 2],
    /// Whether a field is an address, or is looked up by one.
    addresses: [bool; 2],
    /// Whether a field is the address itself.
    is_exact: [bool; 2],
}

impl Subjects {
    fn of(name: &str, lookup_keys: Option<&[(String, String)]>) -> Self {
        let name = name.split_once('/').map_or(name, |(address, _)| address);
        if let Some(names) = sides(name) {
            return names.iter().map(|name| Self::of(name, lookup_keys)).collect();
        }
        let is_added = decoded_kind(name).is_none();
        let all = lookup_keys.filter(|_| is_added).unwrap_or_default();
        let keys = all.iter().enumerate().filter(|(_, (field, _))| field == name);
        let own = Self {
            has_mark: name == "direction" || is_flow_mark(name) && !name.ends_with("_external"),
            has_router: name.starts_with("exporter") || name == "source",
            interfaces: ["in_", "out_"]
                .map(|side| name.strip_prefix(side).is_some_and(|rest| rest.starts_with("if") || rest == "external")),
            // Without the configuration, only the prefix shows that a field was looked up by an address.
            addresses: ["src_", "dst_"].map(|side| {
                name.strip_prefix(side).is_some_and(|rest| rest == "addr" || is_added && lookup_keys.is_none())
            }),
            is_exact: ["src_addr", "dst_addr"].map(|address| name == address),
        };
        let of_key = |(index, (_, key)): (usize, &(String, String))| Self::of(key, Some(&all[..index]));
        keys.map(of_key).map(|key| Self { is_exact: [false; 2], ..key }).chain([own]).collect()
    }

    fn interface(self) -> Option<usize> {
        self.interfaces.iter().position(|is_named| *is_named)
    }
}

impl FromIterator<Self> for Subjects {
    fn from_iter<I: IntoIterator<Item = Self>>(all: I) -> Self {
        all.into_iter().fold(Self::default(), |one, other| Self {
            has_mark: one.has_mark || other.has_mark,
            has_router: one.has_router || other.has_router,
            interfaces: [0, 1].map(|side| one.interfaces[side] || other.interfaces[side]),
            addresses: [0, 1].map(|side| one.addresses[side] || other.addresses[side]),
            is_exact: [0, 1].map(|side| one.is_exact[side] || other.is_exact[side]),
        })
    }
}

/// A sum of flow counters.
pub(crate) struct Question<'a> {
    pub(crate) by: &'a [String],
    pub(crate) inputs: &'a FlowInputs,
    /// Whether the rows are stored, and so will be added up again. A router beside other keys then only divides the
    /// network's total.
    pub(crate) is_stored: bool,
}

/// The choice of flows for one sum.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Counted {
    /// The condition that leaves out the copies. It is empty if the user chooses the records.
    pub(crate) condition: String,
    /// The condition for each side of a key such as `*_addr`, if they differ.
    pub(crate) per_side: Option<[String; 2]>,
    /// The condition for the alternatives of a filter that ask for no address.
    usual: String,
}

impl Question<'_> {
    /// Extends a sum's filter, so that it leaves out the copies.
    pub(crate) fn restrict(&self, filter: &mut Option<Filter>, schema: &mut Schema) -> Result<Counted, SpecError> {
        let by_topic: Subjects = self.inputs.selected_fields.iter().map(|name| self.subjects(name)).collect();
        let tested = Subjects::from_iter([by_topic, self.tested(filter.as_ref(), schema)]);
        let grouped: Subjects = self.by.iter().map(|name| self.subjects(name)).collect();
        if tested.has_mark || grouped.has_mark {
            return Ok(Counted::default());
        }
        let is_router = |name: &String| self.subjects(name).has_router;
        let groups_routers = grouped.has_router && (!self.is_stored || self.by.iter().all(is_router));
        let interface = tested.interface().or(grouped.interface());
        // An input interface sees the same records as its router.
        let is_about_routers = tested.has_router || groups_routers || interface.is_some();
        let selected: Subjects = filter.iter().map(|filter| self.selected(filter, schema)).chain([by_topic]).collect();
        let is_exact = Subjects::from_iter([selected, grouped]).is_exact;
        let for_sides = |addresses| match interface {
            Some(1) => FOR_INTERFACE[1].to_owned(),
            _ => for_addresses(addresses, is_exact, is_about_routers),
        };
        let has_both_sides = |name: &String| sides(name).is_some() && self.subjects(name).addresses == [true; 2];
        let is_per_side = selected.addresses == [false; 2] && self.by.iter().any(has_both_sides);
        let usual = match grouped.addresses {
            _ if by_topic.addresses != [false; 2] => for_sides(by_topic.addresses),
            _ if is_per_side => for_sides([true; 2]),
            [true, false] | [false, true] => self.for_key(grouped.addresses, for_sides),
            _ => for_sides([false; 2]),
        };
        let condition_for = |addresses| if addresses == [false; 2] { usual.clone() } else { for_sides(addresses) };
        let per_side = is_per_side.then(|| [[true, false], [false, true]].map(for_sides));
        let own = filter.take().unwrap_or(Filter::All(Vec::new()));
        *filter = Some(self.add_conditions(own, &condition_for, schema)?);
        Ok(Counted { condition: condition_for(selected.addresses), per_side, usual })
    }

    /// Returns `name`, or for the topic, the fields from which it is made. An unknown topic is taken for a router's.
    fn fields_in<'a>(&'a self, name: &'a str) -> Vec<&'a str> {
        match (name, &self.inputs.topic_fields) {
            ("topic", Some(fields)) => fields.iter().map(String::as_str).collect(),
            ("topic", None) => vec!["source"],
            _ => vec![name],
        }
    }

    fn subjects(&self, name: &str) -> Subjects {
        self.fields_in(name).into_iter().map(|name| Subjects::of(name, self.inputs.lookup_keys.as_deref())).collect()
    }

    fn tested(&self, filter: Option<&Filter>, schema: &Schema) -> Subjects {
        filter.into_iter().flat_map(Filter::fields).map(|field| self.subjects(&schema.fields[field].0)).collect()
    }

    /// Returns the subjects of which a filter asks for certain values. One that only excludes some asks for none.
    fn selected(&self, filter: &Filter, schema: &Schema) -> Subjects {
        match filter {
            Filter::All(terms) | Filter::Any(terms) => terms.iter().map(|term| self.selected(term, schema)).collect(),
            _ if !filter.clearly_fails(Value::Absent) => Subjects::default(),
            _ => self.tested(Some(filter), schema),
        }
    }

    /// Returns the condition for a key that describes one side's address.
    fn for_key(&self, addresses: [bool; 2], for_sides: impl Fn([bool; 2]) -> String) -> String {
        let condition = for_sides(addresses);
        let fields = || self.by.iter().flat_map(|name| self.fields_in(name));
        let keys = || fields().filter(|name| self.subjects(name).addresses == addresses);
        if keys().any(|name| self.subjects(name).is_exact != [false; 2]) {
            return condition;
        }
        // An inside address has no country, so its copy would only add the traffic again, in the row without a key.
        let known = Vec::from_iter(keys().map(|name| format!("`{name}`"))).join(" or ");
        format!("({known}) and ({condition}) or not ({known}) and {}", for_sides([false; 2]))
    }

    /// Adds a condition to each alternative that asks for other addresses, as in `*_addr == 10.0.0.7`.
    fn add_conditions(
        &self,
        filter: Filter,
        condition_for: &impl Fn([bool; 2]) -> String,
        schema: &mut Schema,
    ) -> Result<Filter, SpecError> {
        let selected = self.selected(&filter, schema).addresses;
        let selects = |term: &Filter, schema: &Schema| self.selected(term, schema).addresses != [false; 2];
        match filter {
            Filter::Any(terms) if selected != [false; 2] => {
                let terms = terms.into_iter().map(|term| self.add_conditions(term, condition_for, schema));
                terms.collect::<Result<_, _>>().map(Filter::Any)
            }
            Filter::All(terms) if terms.iter().filter(|term| selects(term, schema)).count() == 1 => {
                let terms = terms.into_iter().map(|term| match selects(&term, schema) {
                    true => self.add_conditions(term, condition_for, schema),
                    false => Ok(term),
                });
                terms.collect::<Result<_, _>>().map(Filter::All)
            }
            Filter::All(terms) if terms.is_empty() => compile(&condition_for(selected), schema),
            other => Ok(Filter::All(vec![other, compile(&condition_for(selected), schema)?])),
        }
    }
}

/// Returns the condition under which a flow counts for any of these sides, or without one, for a total.
fn for_addresses(addresses: [bool; 2], is_exact: [bool; 2], is_about_routers: bool) -> String {
    let unmarked = (0..2).filter(|&side| addresses[side]).map(|side| {
        let (mark, exception) = (ADDRESS_MARKS[side].0, ADDRESS_MARKS[2 + side].0);
        match is_exact[side] {
            true => format!("(not {mark} and not {exception} or {mark} and {exception})"),
            false => format!("not {mark}"),
        }
    });
    // Older flows lack the marks for addresses, so `counts_by_address` must confirm an exception to `uncounted`.
    let alternatives = Vec::from_iter(unmarked.map(|unmarked| match is_about_routers {
        true => format!("not in_copy and (uncounted or {unmarked}) or counts_by_address and {unmarked}"),
        false => format!("{unmarked} and (not uncounted or counts_by_address)"),
    }));
    match (alternatives.is_empty(), is_about_routers) {
        (false, _) => alternatives.join(" or "),
        (true, true) => FOR_INTERFACE[0].to_owned(),
        (true, false) => FOR_NETWORK.to_owned(),
    }
}

pub(crate) fn compile(condition: &str, schema: &mut Schema) -> Result<Filter, SpecError> {
    Filter::compile(condition, schema).map_err(|error| SpecError::new("sum", error.message))
}

/// Returns whether a filter chooses among the copies itself.
pub fn names_mark(filter: &Filter, schema: &Schema) -> bool {
    filter.fields().into_iter().any(|field| Subjects::of(&schema.fields[field].0, None).has_mark)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filter::compile_filter;
    use crate::json::Scanner;

    /// Returns the names of the flows that a sum adds up. A host behind NAT downloads through a router that reports both
    /// directions, and a core router passes the same packets.
    fn counted(condition: &str, by: &[&str], is_stored: bool) -> String {
        let flows = [
            ("ingress", r#""dst_addr":"192.0.2.5","dst_country":"NL","in_external":true,"out_copy":true"#),
            (
                "egress",
                r#""dst_addr":"10.0.0.7","dst_customer":"Acme","in_external":true,"in_copy":true,"uncounted":true,
                   "src_uncounted":true,"counts_by_address":true"#,
            ),
            ("core", r#""dst_addr":"10.0.0.7","uncounted":true,"src_uncounted":true,"dst_uncounted":true"#),
        ];
        let mut schema = Schema::json();
        let mut filter = compile_filter(Some(condition).filter(|text| !text.is_empty()), &mut schema).unwrap();
        let by = Vec::from_iter(by.iter().map(|name| name.to_string()));
        Question { by: &by, inputs: &FlowInputs::default(), is_stored }.restrict(&mut filter, &mut schema).unwrap();
        let mut scanner = Scanner::new(&schema, 0);
        let mut counts = |members: &str| {
            let json = format!(r#"{{"src_addr":"198.51.100.1","exporter":"192.0.2.1","out_if":2,{members}}}"#);
            let record = scanner.scan(json.as_bytes(), None).ok().unwrap();
            filter.as_ref().is_none_or(|filter| filter.matches(&record))
        };
        Vec::from_iter(flows.into_iter().filter(|(_, members)| counts(members)).map(|(name, _)| name)).join(" ")
    }

    #[test]
    fn the_filter_and_the_keys_choose_the_flows() {
        for (condition, by, flows) in [
            ("", &[][..], "ingress"),
            ("", &["dst_port"], "ingress"),
            ("", &["src_addr"], "ingress"),
            ("", &["src_addr", "dst_addr"], "ingress"),
            ("", &["dst_addr/24"], "ingress egress"),
            ("", &["dst_customer"], "ingress egress"),
            ("", &["topic"], "ingress core"),
            ("", &["dst_country"], "ingress"),
            ("", &["exporter", "protocol"], "ingress core"),
            ("", &["in_if_name"], "ingress core"),
            ("", &["out_if"], "egress core"),
            ("", &["direction"], "ingress egress core"),
            ("out_if == 2", &["in_if"], "egress core"),
            ("in_copy", &[], "egress"),
            ("dst_addr == 10.0.0.7", &["src_addr"], "egress"),
            ("dst_addr != 10.0.0.8", &[], "ingress"),
            ("*_addr == 10.0.0.7 and not discarded", &[], "egress"),
            ("*_addr == 198.51.100.1", &[], "ingress"),
            ("src_addr == 198.51.100.1 and dst_addr == 10.0.0.7", &[], "egress"),
            ("*_addr == 10.0.0.7", &["*_addr"], "egress"),
            ("exporter == 192.0.2.1", &["dst_addr"], "ingress egress core"),
            ("exporter == 192.0.2.1", &["*_addr"], "ingress egress core"),
            ("dst_addr == 10.0.0.7", &["in_if"], "egress core"),
        ] {
            assert_eq!(counted(condition, by, false), flows, "where {condition} by {by:?}");
        }
    }

    #[test]
    fn the_rows_of_a_summary_add_up_to_the_total_unless_it_is_only_about_routers() {
        assert_eq!(counted("", &["exporter", "protocol"], true), "ingress");
        assert_eq!(counted("", &["exporter"], true), "ingress core");
    }
}
