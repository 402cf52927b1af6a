//! `cargo xtask screenshots`: regenerates the manual's images from a real engine under light load on loopback.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use eventstream_support::process::{self, capture, child_command, target_directory, workspace_root};
use eventstream_support::signals::Stop;
use eventstream_support::{Error, NO_SHEDDING, Result, browser};

use crate::build::{self, Tools};
use crate::run::engine::{Engine, Settings, port_of};
use crate::setup::Installer;

/// Terminal size, in characters.
const COLUMNS: usize = 120;
const ROWS: usize = 28;
/// Arguments for `blast`: one load over UDP and one over TCP.
const LOADS: [&str; 2] = [
    "udp --rate 5k --topics 3 --topic-prefix sensors/ --priorities 2",
    "tcp --rate 500 --topics 1 --topic-prefix orders/ --priorities 2 --ids",
];

/// A child process that is stopped when dropped.
struct Client(Child);

impl Client {
    fn start(command: &mut Command) -> Result<Self> {
        command.stdout(Stdio::null()).spawn().map(Self).map_err(|error| Error::of_io(&process::shown(command), &error))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = process::terminate(&mut self.0, Duration::from_secs(5));
    }
}

pub fn run(installer: Installer) -> Result<()> {
    let binaries = build::release(installer, Tools::Blast, false)?;
    let (scratch, images) = (target_directory()?.join("screenshots"), workspace_root().join("docs/images"));
    let mut browser = browser::command(&scratch.join("browser")).map_err(Error::failed)?;
    let _ = fs::remove_dir_all(&scratch);
    let config = scratch.join("engine.yaml");
    write(&config, &configuration(&scratch))?;

    let stop = Stop::on_signals()?;
    let mut engine = Engine::start(Settings {
        binary: binaries.eventstream.clone(),
        config: config.clone(),
        config_is_default: false,
        iface: None,
        cpus: None,
        report: scratch.join("report.json"),
        is_verbose: false,
    })?;
    let Some(ready) = engine.wait_until_ready(&stop)? else { return Ok(()) };
    let port = |key: &str| port_of(&ready, key).ok_or_else(|| Error::failed(format!("no {key} port in `{ready}`")));

    let mut consumer = child_command(&binaries.eventstream);
    consumer.args(["tail", "orders/#", "--group", "billing", "--address", &format!("127.0.0.1:{}", port("tcp")?)]);
    let mut clients = vec![Client::start(&mut consumer)?];
    for (protocol, load) in ["udp", "tcp"].into_iter().zip(LOADS) {
        let mut blast = child_command(&binaries.blast);
        blast.args(load.split(' ')).args(["--quiet", "--seconds", "600", "--timestamps", "--dst", "127.0.0.1"]);
        clients.push(Client::start(blast.args(["--port", &port(protocol)?.to_string()]))?);
    }
    if !process::sleep(Duration::from_secs(3), &stop) {
        return Ok(());
    }

    let mut top = Command::new(&binaries.eventstream);
    top.args(["top", "--once", "--size", &format!("{COLUMNS}x{ROWS}"), "--config"]).arg(&config);
    write(&images.join("top.svg"), &svg(&capture(&mut top)?))?;
    browser.args(["--window-size=1280,900", "--hide-scrollbars", "--virtual-time-budget=3000"]);
    browser.arg(format!("--screenshot={}", images.join("web.png").display()));
    browser.arg(format!("http://127.0.0.1:{}/", port("admin")?));
    // The engine measures rates between requests, so the first visit shows none.
    capture(&mut browser)?;
    process::sleep(Duration::from_secs(1), &stop);
    capture(&mut browser)?;

    drop(clients);
    engine.stop()?;
    println!("Wrote top.svg and web.png to docs/images.");
    Ok(())
}

fn configuration(scratch: &Path) -> String {
    let scratch = scratch.display();
    format!(
        "listen: {{udp_port: 0, tcp_port: 0}}\nadmin: {{port: 0}}\nstorage: {{directory: '{scratch}/data'}}\n\
         control: {{socket: '{scratch}/control.sock', {NO_SHEDDING}}}\n"
    )
}

fn write(path: &Path, text: &str) -> Result<()> {
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, text));
    written.map_err(|error| Error::of_io(&path.display().to_string(), &error))
}

/// Draws the text of a terminal screen as an SVG image.
fn svg(screen: &str) -> String {
    // The size of a character cell, and the margin, in pixels.
    const WIDTH: usize = 8;
    const HEIGHT: usize = 17;
    const MARGIN: usize = 16;
    let (width, height) = (COLUMNS * WIDTH + 2 * MARGIN, screen.lines().count() * HEIGHT + 2 * MARGIN);
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' viewBox='0 0 {width} {height}' \
         font-family='DejaVu Sans Mono, Menlo, Consolas, monospace' font-size='13' fill='gainsboro'>\n\
         <rect width='100%' height='100%' rx='6' fill='rgb(24,28,33)'/>\n"
    );
    for (row, line) in screen.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        let text = line.trim_end().replace('&', "&amp;").replace('<', "&lt;");
        let baseline = MARGIN + (row + 1) * HEIGHT - 4;
        let _ = writeln!(svg, "<text x='{MARGIN}' y='{baseline}' xml:space='preserve'>{text}</text>");
    }
    svg + "</svg>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_image_contains_the_screen_as_text() {
        let image = svg("a  <b> & c\n\n  d  \n");
        let image = roxmltree::Document::parse(&image).unwrap();
        let lines: Vec<_> = image.descendants().filter(|node| node.has_tag_name("text")).collect();
        assert_eq!(lines.iter().filter_map(|line| line.text()).collect::<Vec<_>>(), ["a  <b> & c", "  d"]);
    }
}
