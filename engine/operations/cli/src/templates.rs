//! `eventstream templates`: lists the flow exporters of a running engine, with their templates.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

use eventstream_admin::{Request, json_for_stdout};
use eventstream_decode::{ExporterInfo, TemplateField};
use eventstream_metrics::ExporterReport;

use crate::control_socket::ask;
use crate::print;

pub fn run(json: bool, config: Option<&Path>) -> Result<ExitCode, String> {
    if json {
        let response: Box<serde_json::value::RawValue> = ask(&Request::Templates, config)?;
        return print(json_for_stdout(Box::<str>::from(response).into())).map(|()| ExitCode::SUCCESS);
    }
    let inputs: BTreeMap<String, Vec<ExporterInfo>> = ask(&Request::Templates, config)?;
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
    if exporter.is_loss_incomplete {
        text.push_str("\n  the loss between the engine's crash and its start is unknown");
    }
    text.extend(exporter.dropped.iter().map(|(kind, count)| format!("\n  drops in the exporter: {count} {kind}")));
    let others = exporter.other_templates().map(|(port, template)| (format!(" from port {port}"), template));
    for (port, template) in exporter.templates.iter().map(|template| (String::new(), template)).chain(others) {
        let kind = if template.scope_count.is_some() { "options template" } else { "template" };
        let fields: Vec<String> = template.fields.iter().map(field).collect();
        // Writing to a string cannot fail.
        let _ = write!(text, "\n  {kind} {}{port}: {}", template.id, fields.join(" "));
    }
    text
}

/// Formats a field as `ID[LENGTH]`, or as `ENTERPRISE/ID[LENGTH]`.
fn field(&TemplateField { enterprise, id, length }: &TemplateField) -> String {
    let enterprise = if enterprise == 0 { String::new() } else { format!("{enterprise}/") };
    let length = if length == u16::MAX { "variable".to_owned() } else { length.to_string() };
    format!("{enterprise}{id}[{length}]")
}
