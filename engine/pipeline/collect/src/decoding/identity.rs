//! Recognizes an input after its settings have changed, so that it keeps its state.

use std::net::IpAddr;

use eventstream_config::Input;
use eventstream_decode::Decoder;
use serde::{Deserialize, Serialize};

/// The settings by which an input is recognized.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputIdentity {
    pub name: String,
    /// The transport and the port, such as `udp-514`.
    port: Option<String>,
    channels: Vec<(IpAddr, Option<IpAddr>)>,
    interface: Option<String>,
    /// The kind of state that the input has, if any.
    state: Option<String>,
    topic: Option<String>,
}

/// Returns the transport and the port in a default name, such as `udp-514` or `udp-514-2`.
fn port_in_name(name: &str) -> Option<String> {
    let (transport, numbers) = name.split_once('-').filter(|(transport, _)| matches!(*transport, "udp" | "tcp"))?;
    let numbers: Vec<u16> = numbers.split('-').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    Some(format!("{transport}-{}", numbers.first()?))
}

impl InputIdentity {
    pub fn of(input: &Input) -> Self {
        let decoded = input.decoding.as_ref().and_then(|decoding| decoding.decode.properties().state);
        Self {
            name: input.name.to_string(),
            port: Some(format!("{}-{}", if input.udp_port.is_some() { "udp" } else { "tcp" }, input.port())),
            channels: input.channels(),
            interface: input.multicast_interface.as_ref().map(ToString::to_string),
            state: decoded.or(input.id.map(|_| "ids")).map(str::to_owned),
            topic: Some(input.topic.as_str().to_owned()),
        }
    }

    /// Describes an input whose state an older version has saved under its name alone.
    pub fn named(name: &str, decoder: Option<Decoder>) -> Self {
        let state = decoder.and_then(|decoder| decoder.properties().state).map(str::to_owned);
        Self { name: name.to_owned(), port: port_in_name(name), state, ..Self::default() }
    }

    /// Returns for each of the `new` inputs the index of the `old` one that it continues.
    pub fn predecessors(old: &[Self], new: &[Self]) -> Vec<Option<usize>> {
        // A default name comes after the multicast groups, because it depends on the order of the inputs.
        let rules: [fn(&Self, &Self) -> bool; 6] = [
            |old, new| old.name == new.name && port_in_name(&old.name).is_none(),
            |old, new| {
                old.topic.is_some()
                    && (&old.port, &old.channels, &old.interface) == (&new.port, &new.channels, &new.interface)
            },
            |old, new| old.name == new.name,
            |old, new| old.port == new.port,
            |old, new| old.state.is_some() && old.state == new.state && old.topic == new.topic,
            |old, new| old.state.is_some() && old.state == new.state && old.topic.is_none(),
        ];
        let mut found = vec![None; new.len()];
        for rule in rules {
            for index in 0..new.len() {
                let mut candidates =
                    (0..old.len()).filter(|at| rule(&old[*at], &new[index]) && !found.contains(&Some(*at)));
                let (None, Some(only), None) = (found[index], candidates.next(), candidates.next()) else { continue };
                // Another input's templates would misread the data, so an ambiguous match is none.
                if new.iter().zip(&found).filter(|(new, found)| found.is_none() && rule(&old[only], new)).count() == 1 {
                    found[index] = Some(only);
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use eventstream_config::Config;

    use super::*;

    fn flows(inputs: &[&str]) -> Vec<InputIdentity> {
        let inputs: Vec<_> =
            inputs.iter().map(|keys| format!("{{decode: flow, topic: t, udp_port: {keys}}}")).collect();
        let config = Config::parse(&format!("inputs: [{}]", inputs.join(", ")), "c.yaml").unwrap();
        config.inputs.iter().map(InputIdentity::of).collect()
    }

    #[test]
    fn an_input_is_recognized_by_its_name_its_traffic_or_its_topic() {
        let [one, two] = ["1, multicast_groups: [239.1.1.1]", "1, multicast_groups: [239.1.1.2]"];
        for (old, new, expected) in [
            (["1, name: a", "2, name: b"], ["1, name: b", "3, name: a"], [Some(1), Some(0)]),
            (["1", "2, name: b"], ["2, name: c", "1, name: a"], [Some(1), Some(0)]),
            ([one, two], [two, one], [Some(1), Some(0)]),
            (["1", "2"], ["3", "1"], [Some(1), Some(0)]),
            (["1", "2"], ["3", "4"], [None, None]),
        ] {
            assert_eq!(InputIdentity::predecessors(&flows(&old), &flows(&new)), expected, "{old:?} to {new:?}");
        }
        let old = ["udp-1", "routers"].map(|name| InputIdentity::named(name, Some(Decoder::Flow)));
        assert_eq!(InputIdentity::predecessors(&old, &flows(&["2, name: b", "1, name: a"])), [Some(1), Some(0)]);
    }
}
