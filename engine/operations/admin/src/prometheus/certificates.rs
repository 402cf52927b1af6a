//! The metrics of the certificates and CAs in use.

use super::table::{Metric, gauge};

pub(super) const METRICS: &[Metric] = &[gauge(
    "certificate_expiry_timestamp_seconds",
    "Expiry time of each certificate and CA in use, in seconds since the UNIX epoch.",
)
.samples(&["setting", "subject"], |all, out| {
    all.report.certificates.iter().for_each(|it| out.add(&[&it.setting, &it.subject], it.expires_s))
})];
