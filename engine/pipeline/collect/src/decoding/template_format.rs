//! The format of the file `templates`: a JSON object with a list of exporters for each input.
//!
//! Released engines accept only such lists, so the version is the key of an empty one, as the checksum is.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

use eventstream_storage::inventory::{add_checksum, matches_checksum};
use eventstream_storage::version;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

const VERSION: u64 = 1;
const VERSION_KEY: &str = "#version ";

pub(super) fn encode<E: Serialize>(inputs: impl Iterator<Item = (String, Vec<E>)>) -> serde_json::Result<String> {
    let mut inputs: BTreeMap<_, _> = inputs.filter(|(_, exporters)| !exporters.is_empty()).collect();
    inputs.entry(format!("{VERSION_KEY}{VERSION}")).or_default();
    serde_json::to_string(&inputs).map(|text| add_checksum(&text))
}

/// Returns the inputs that have exporters. Fails with [`ErrorKind::Unsupported`] if the format is newer.
pub(super) fn decode<E: DeserializeOwned>(bytes: &[u8]) -> io::Result<BTreeMap<String, Vec<E>>> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_slice(bytes)?;
    let mut versions = members.keys().filter_map(|key| key.strip_prefix(VERSION_KEY)?.parse().ok());
    versions.try_for_each(|found| version::check(found, VERSION))?;
    if !matches_checksum(bytes) {
        return Err(io::Error::new(ErrorKind::InvalidData, "its checksum is wrong"));
    }
    let mut inputs = BTreeMap::new();
    for (name, value) in members {
        match serde_json::from_str::<Vec<E>>(value.get()) {
            Ok(exporters) => inputs.extend((!exporters.is_empty()).then_some((name, exporters))),
            // A later release has added a member that is not an input.
            Err(_) if name.starts_with('#') || !value.get().starts_with('[') => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(inputs)
}

#[cfg(test)]
mod tests {
    use eventstream_decode::ExporterInfo;

    use super::*;

    type Inputs = BTreeMap<String, Vec<ExporterInfo>>;

    #[test]
    fn a_released_file_is_written_back_in_a_form_that_the_release_reads() {
        let inputs: Inputs = decode(include_bytes!("templates-0.1.0.json")).unwrap();
        assert_eq!(inputs["routers"][0].templates[0].fields.len(), 2);
        let written = encode(inputs.clone().into_iter()).unwrap();
        assert_eq!(decode::<ExporterInfo>(written.as_bytes()).unwrap(), inputs);
        let as_released: Inputs = serde_json::from_str(&written).unwrap();
        assert!(as_released["routers"] == inputs["routers"] && as_released["#version 1"].is_empty());
    }

    #[test]
    fn fields_may_be_missing_or_unknown() {
        let file = br##"{"x":{},"#x":[1],"a":[{"source":"::1","agent":"::1","format":"ipfix","domain":0,"x":1,
            "templates":[{"id":256,"fields":[{"id":8,"length":4}]}]}]}"##;
        assert_eq!(decode::<ExporterInfo>(file).unwrap()["a"][0].templates[0].id, 256);
        assert_eq!(decode::<ExporterInfo>(br#"{"a":[{}]}"#).unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
