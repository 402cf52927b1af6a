//! `eventstream templates`: lists the flow exporters of a running engine, with their templates.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

use eventstream::admin::{DecodingRequest, json_for_stdout};
use eventstream::metrics::ExporterReport;
use eventstream_decode::{ExporterInfo, TemplateField};

use crate::control_socket::request;
use crate::print;

pub fn run(json: bool, config: Option<&Path>) -> Result<ExitCode, String> {
    let response = request(&DecodingRequest::Templates, config, &mut |_| Ok(()))?;
    if json {
        return print(json_for_stdout(response.to_string())).map(|()| ExitCode::SUCCESS);
    }
    let inputs: BTreeMap<String, Vec<ExporterInfo>> =
        serde_json::from_value(response).map_err(|error| format!("cannot parse the engine's response: {error}"))?;
    if inputs.is_empty() {
        print("no flow exporter has sent data")?;
    }
    for (input, exporters) in &inputs {
        exporters.iter().try_for_each(|exporter| print(describe(input, exporter)))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn describe(input: &str, exporter: &ExporterInfo) -> String {
    let ExporterReport { source, agent, format, domain, datagrams, lost, lost_unit, waiting_sets, .. } =
        ExporterReport::new(input, exporter);
    let agent = if agent == source { String::new() } else { format!(" (agent {agent})") };
    let mut text = format!(
        "{input}: {source}{agent} {format} domain {domain}: {datagrams} datagrams, {lost} {lost_unit} lost, \
         {waiting_sets} sets waiting for a template"
    );
    for template in &exporter.templates {
        let kind = if template.scope_count.is_some() { "options template" } else { "template" };
        let fields: Vec<String> = template.fields.iter().map(field).collect();
        // Writing to a string cannot fail.
        let _ = write!(text, "\n  {kind} {}: {}", template.id, fields.join(" "));
    }
    text
}

/// Formats a field as `ID[LENGTH]`, or as `ENTERPRISE/ID[LENGTH]`.
fn field(&TemplateField { enterprise, id, length }: &TemplateField) -> String {
    let enterprise = if enterprise == 0 { String::new() } else { format!("{enterprise}/") };
    let length = if length == u16::MAX { "variable".to_owned() } else { length.to_string() };
    format!("{enterprise}{id}[{length}]")
}
