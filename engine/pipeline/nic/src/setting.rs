//! A NAPI setting of an interface in sysfs, which the engine changes while it runs.
//!
//! - **Thread**: control.
//! - **Invariant**: dropping a [`Setting`] restores the original value. If the engine is killed, a helper shell does.

use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use super::Interface;

const LOG_TARGET: &str = "eventstream::nic::napi";

/// A changed setting.
#[derive(Debug)]
pub(super) struct Setting {
    name: &'static str,
    /// The file in sysfs. It is kept open, because its path changes when the interface is renamed.
    file: File,
    before: String,
    /// A helper shell that restores the setting if this process is killed.
    guard: Option<Child>,
}

impl Setting {
    /// Returns the path of an interface's setting.
    pub fn path(interface: &Interface, name: &str) -> Result<PathBuf, String> {
        let directory = PathBuf::from("/sys/class/net").join(&interface.name);
        let index = fs::read_to_string(directory.join("ifindex")).unwrap_or_default();
        if index.trim().parse() != Ok(interface.index) {
            return Err(format!("sysfs belongs to a different network namespace than {}", interface.name));
        }
        Ok(directory.join(name))
    }

    /// Changes a setting. `program` is an XDP link that must stay attached until the setting is restored.
    pub fn change(
        interface: &Interface,
        name: &'static str,
        value: &str,
        program: Option<BorrowedFd<'_>>,
    ) -> Result<Self, String> {
        let path = Self::path(interface, name)?;
        let failed = |error| format!("{}: {error}", path.display());
        let file = File::options().read(true).write(true).open(&path).map_err(failed)?;
        let before = read(&file).map_err(failed)?;
        let guard = guard(&file, &before, program)
            .inspect_err(|error| {
                tracing::warn!(
                    target: LOG_TARGET, interface = %interface.name, %error,
                    "cannot start sh; the interface's `{name}` setting will not be restored if the engine is \
                     killed"
                );
            })
            .ok();
        let setting = Self { name, file, before, guard };
        setting.file.write_all_at(value.as_bytes(), 0).map_err(failed)?;
        Ok(setting)
    }

    /// Restores the original value.
    pub fn restore(&self) -> io::Result<()> {
        match read(&self.file) {
            Ok(now) if now != self.before => self.file.write_all_at(self.before.as_bytes(), 0),
            // Reading fails once the interface has been deleted.
            _ => Ok(()),
        }
    }
}

impl Drop for Setting {
    fn drop(&mut self) {
        if let Err(error) = self.restore() {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot restore the interface's NAPI setting; when it is up, write {} to /sys/class/net/NAME/{}",
                self.before, self.name
            );
        }
        if let Some(mut guard) = self.guard.take() {
            // This fails only if the shell has already exited.
            let _ = guard.kill();
            let _ = guard.wait();
        }
    }
}

fn read(file: &File) -> io::Result<String> {
    let mut text = [0; 24];
    let length = file.read_at(&mut text, 0)?;
    Ok(String::from_utf8_lossy(&text[..length]).trim().to_owned())
}

/// Starts a shell that restores the setting when its stdin closes. That happens when this process exits, even if it is
/// killed. Until then, the shell holds `program` open to keep the XDP program attached.
fn guard(file: &File, before: &str, program: Option<BorrowedFd<'_>>) -> io::Result<Child> {
    const SCRIPT: &str = r#"trap "" HUP INT TERM; read -r _; echo "$1" >&2"#;
    let mut command = Command::new("sh");
    command.args(["-c", SCRIPT, "eventstream-napi-guard", before]).stderr(file.try_clone()?).process_group(0);
    let kept_open = program.map(|program| program.try_clone_to_owned()).transpose()?;
    command.stdin(Stdio::piped()).stdout(kept_open.map_or_else(Stdio::null, Stdio::from)).spawn()
}
