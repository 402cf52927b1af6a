//! Conditions of the parts that could not start or are closed, of the data directory's path, and of the certificates' dates.

use eventstream_core::clock::unix_now;
use eventstream_metrics::{CertificateReport, Severity};

use super::cluster::EXPIRES_SOON_S;
use super::{Alert, Condition, Evidence, Findings, PROBLEM, WARNING};

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "input_down",
        unready_reason: Some("input_down"),
        title: "No events are received through {}",
        remedy: "Provide the missing address, interface, port or file. The engine retries every few seconds.",
        alert: Alert::AfterMinutes(1),
        detect: |all, out| down(all, out, "input"),
        ..PROBLEM
    },
    Condition {
        name: "port_down",
        title: "The port of {} is not open",
        remedy: "Provide the missing address, port or file. The port is retried every few seconds.",
        detect: |all, out| down(all, out, "port"),
        ..WARNING
    },
    Condition {
        name: "remote_clients_refused",
        title: "{} is not on loopback, but other hosts get only metrics and health, because there are no users",
        remedy: "Set access.users_file, or require client certificates. To admit every host, set \
                 `access.allow_anonymous: true`.",
        detect: |all, out| {
            for key in &all.report.local_only_ports {
                out.add(key, "Clients on other hosts can neither publish nor read events.");
            }
        },
        ..WARNING
    },
    Condition {
        name: "allow_anonymous_ignored",
        title: "access.allow_anonymous has no effect, because there are users",
        remedy: "Remove the key. Give each client a token, or add the user `anonymous`. See docs/access.md#users.",
        detect: |all, out| {
            out.add_some(all.report.ignores_allow_anonymous.then(|| "Only the users file admits clients.".to_owned()));
        },
        ..WARNING
    },
    Condition {
        name: "xdp_not_started",
        title: "XDP has not started on an interface, so the kernel socket receives its datagrams",
        remedy: "Restart the engine once the interface exists.",
        detect: |all, out| down(all, out, "xdp"),
        ..WARNING
    },
    Condition {
        name: "data_directory_replaced",
        unready_reason: Some("data_directory_replaced"),
        title: "storage.directory no longer leads to the directory in use",
        remedy: "Restart the engine, unless it exits by itself. See docs/durability.md#a-disk-is-mounted-late.",
        alert: Alert::AfterMinutes(1),
        detect: |all, out| {
            let replaced = all.report.storage.as_ref().filter(|storage| storage.is_directory_replaced);
            out.add_some(replaced.map(|it| format!("Events still go to the directory that was at {}.", it.directory)));
        },
        ..PROBLEM
    },
    Condition {
        name: "certificate_expires",
        title: "A certificate or CA expires within 14 days, or is not valid",
        remedy: "Replace the file, then run `eventstream reload`. If the dates are right, correct the clock.",
        detect: |all, out| all.report.certificates.iter().for_each(|certificate| dates(all, out, certificate)),
        ..WARNING
    },
];

fn down(all: &Evidence<'_>, out: &mut Findings, kind: &str) {
    for part in all.report.down_parts.iter().filter(|part| part.kind == kind) {
        out.add(&part.name, format!("Cause: {}.", part.error));
    }
}

fn dates(all: &Evidence<'_>, out: &mut Findings, certificate: &CertificateReport) {
    let CertificateReport { setting, file, subject, valid_from_s, expires_s, .. } = certificate;
    let now_s = unix_now() / 1_000_000_000;
    let node_expires_s = all.report.cluster.as_ref().and_then(|cluster| cluster.certificate_expires_s);
    let (severity, state) = match expires_s.saturating_sub(now_s) {
        _ if now_s < *valid_from_s => (Severity::Problem, "is not valid yet".to_owned()),
        // `cluster_certificate_expires` covers it.
        _ if setting == "cluster.tls.cert_file" && node_expires_s == Some(*expires_s) => return,
        0 => (Severity::Problem, "has expired".to_owned()),
        left_s @ ..EXPIRES_SOON_S => (Severity::Warning, format!("expires in {} h", left_s / 3600)),
        _ => return,
    };
    let detail = format!("Peers that verify {subject}, from {file}, reject it outside of its dates.");
    let finding = out.add(&format!("{setting}: {subject}"), detail);
    finding.severity = severity;
    finding.title = format!("A certificate in {setting} {state}");
}
