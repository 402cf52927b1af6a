//! Shows what a target would receive for one event. It uses the targets' own encoders, and does no I/O.

use std::sync::{Arc, Mutex};

use eventstream_text::escape::escaped;

use super::{Merger, http, metrics, syslog};
use crate::config::{Bridge, RecordKey, Target};
use crate::item::Item;
use crate::template::{Names, Naming};

/// Returns each destination with its bytes, or the reason why the event would become a dead letter.
pub fn preview(
    bridge: &Bridge,
    item: &Item<'_>,
    merger: &Arc<Mutex<Merger>>,
) -> Result<Vec<(String, Vec<u8>)>, String> {
    let (mut place, payload) = (bridge.target.destination().description, item.event.payload.to_vec());
    let (mut bytes, mut text) = (Vec::new(), String::new());
    let sent = match &bridge.target {
        Target::File(_) => {
            return Ok(item.file_lines().map(|line| (line.path.to_owned(), line.text.to_vec())).collect());
        }
        Target::Graphite(config) => {
            metrics::Paths::new(config, &bridge.shape, merger).append(item, &mut text).map(|()| text.into())?
        }
        Target::Http(config) => http::body(config, &mut Names::new(Naming::Elasticsearch), std::slice::from_ref(item))?,
        Target::Influxdb(config) => {
            metrics::append_points(config, item, &mut metrics::Remainders::default(), &mut text)
                .map(|()| text.into())?
        }
        Target::Kafka(config) => {
            let by_topic = (config.key == RecordKey::Topic).then_some(item.event.topic);
            let key = by_topic.or(item.record_key());
            let key = key.map_or("no key".to_owned(), |key| format!("the key {}", escaped(key.as_bytes())));
            place =
                format!("the Kafka topic {}, with {key}", Names::new(Naming::Kafka).of(&config.topic, item.route()));
            payload
        }
        Target::Nats(config) => {
            place = format!("the NATS subject {}", Names::new(Naming::Nats).of(&config.subject, item.route()));
            payload
        }
        Target::Syslog(config) => {
            syslog::Formatter::new(config).append(item, &mut bytes).map(|()| bytes).map_err(|failure| failure.reason)?
        }
        Target::Clickhouse(_) | Target::Parquet(_) | Target::Postgres(_) => {
            place += ", whose columns are filled from this record";
            payload
        }
    };
    Ok(vec![(place, sent)])
}
