//! `--check-config`: checks the files and client settings of a configuration, without using the network.

use std::fs::File;
use std::io::ErrorKind;

use crate::config::{Config, NamedFile, ServeConfig, Snmp, TlsFiles};
use crate::targets;

#[derive(Default)]
pub struct Findings {
    /// Problems that `--strict` turns into errors.
    pub warnings: Vec<String>,
    pub errors: Vec<String>,
    /// The warnings about a file that cannot be opened.
    pub missing_files: Vec<String>,
}

impl Findings {
    pub fn of_bridges(config: &Config, writing_user: Option<&str>) -> Self {
        let mut findings = Self { warnings: config.warnings(), errors: config.mistakes(), ..Self::default() };
        findings.check_address(&config.engine.address);
        let token_file = config.engine.token_file.as_deref();
        if findings.has_files("engine", token_file.map(|path| ("token_file", path))) {
            findings.check("engine.token_file", token_file.map(targets::read_secret).transpose());
        }
        findings.check_tls("engine", config.engine.tls.as_ref());
        for (key, path) in config.snmp.iter().flat_map(Snmp::files) {
            if findings.has_files("snmp", [(key, path)]) {
                findings.check(&format!("snmp: {key}"), targets::read_secret(path));
            }
        }
        for bridge in &config.bridges {
            let place = format!("bridge {}: target", bridge.name);
            let destination = bridge.target.destination();
            let has_secrets = findings.has_files(&place, destination.files);
            let has_certificates = findings.check_tls(&place, destination.tls.as_ref());
            findings.check(&place, targets::check(&bridge.target, has_secrets && has_certificates));
            findings.warnings.extend(targets::warning(&bridge.target).map(|warning| format!("{place}: {warning}")));
            let unwritable = targets::unwritable_paths(&bridge.target, writing_user);
            findings.warnings.extend(unwritable.iter().map(|warning| format!("{place}.{warning}")));
            findings
                .warnings
                .extend(bridge.check_group().err().map(|error| format!("bridge {}: {error}", bridge.name)));
        }
        findings
    }

    pub fn of_serve(config: &ServeConfig) -> Self {
        let mut findings =
            Self { warnings: config.yaml_warnings.clone(), errors: config.mistakes(), ..Self::default() };
        findings.check_address(&config.engine.address);
        findings.check("engine", config.engine.tls.as_ref().map(TlsFiles::check_server_name).transpose());
        match config.check_files() {
            Ok(warnings) => findings.warnings.extend(warnings),
            Err(error) => findings.errors.push(error),
        }
        findings
    }

    fn check<T>(&mut self, place: &str, result: Result<T, String>) {
        self.errors.extend(result.err().map(|error| format!("{place}: {error}")));
    }

    fn check_address(&mut self, addresses: &str) {
        let has_port =
            |address: &str| address.trim().rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if !addresses.split(',').all(has_port) {
            self.errors.push("engine.address: each address needs a host and a port, such as 127.0.0.1:8081".to_owned());
        }
    }

    /// Checks the TLS settings. Returns whether all files exist and are valid.
    fn check_tls(&mut self, place: &str, tls: Option<&TlsFiles>) -> bool {
        let Some(tls) = tls else { return true };
        let error_count = self.errors.len();
        self.check(place, tls.check_server_name());
        let has_files = self.has_files(place, tls.files());
        if has_files {
            self.check(place, tls.settings().client_config().map_err(|error| error.to_string()));
        }
        has_files && self.errors.len() == error_count
    }

    /// Returns whether all files can be opened. A missing file is only a warning, because configurations are often
    /// checked on hosts that do not have the secret files.
    fn has_files<'a>(&mut self, place: &str, files: impl IntoIterator<Item = NamedFile<'a>>) -> bool {
        let mut has_all = true;
        for (key, path) in files {
            if let Err(error) = File::open(path) {
                let is_missing = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied);
                let list = if is_missing { &mut self.warnings } else { &mut self.errors };
                list.push(format!("{place}: {key} {}: {error}", path.display()));
                self.missing_files.extend(list.last().filter(|_| is_missing).cloned());
                has_all = false;
            }
        }
        has_all
    }
}
