//! `cargo xtask screenshots`: regenerates the manual's images from the demo.
//!
//! To use binaries that are already built, set `EVENTSTREAM_TEST_PROGRAMS` to their directory.

mod camera;

use std::fmt::Write as _;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use eventstream_support::process::{capture, tool, workspace_root};
use eventstream_support::signals::Stop;
use eventstream_support::{Error, Result, browser};

use self::camera::Camera;
use crate::build::{Build, Profile};
use crate::demo::Demo;
use crate::setup::Installer;

/// Terminal size, in characters.
const COLUMNS: usize = 120;
const ROWS: usize = 32;
/// Time for the charts to fill.
const WARM_UP: Duration = Duration::from_secs(150);
/// Time for a view to load.
const LOADING: Duration = Duration::from_secs(25);
/// The file, the address and the rows of pixels of each picture of the web page.
const VIEWS: [(&str, &str, Range<u32>); 3] = [
    ("web.png", "", 0..538),
    ("links.png", "links?range=3m", 0..900),
    ("logs.png", "events?kind=syslog&range=3m&where=severity+<%3D+err", 0..900),
];
/// The same for the pictures of a fixed range of the demo's seconds. They are taken last, when the range's long flows
/// have been reported.
const PAST_VIEWS: [(&str, &str, Range<u32>, [u32; 2]); 2] = [
    // Around the spike.
    ("explore.png", "explore?by=src_addr/24/48&top=5", 0..968, [25, 70]),
    // From the spike to the failure of its router.
    ("network.png", "explore?by=service_port,protocol&top=10", 368..942, [58, 118]),
];

pub fn run(installer: Installer) -> Result<()> {
    let binaries = Build::new(Profile::Release).run(installer)?;
    let profile = tempfile::tempdir().map_err(|error| Error::of_io("temporary directory", &error))?;
    let failed = |error| Error::of_io("the browser", &error);
    let mut camera = Camera::start(&browser::command(profile.path()).map_err(Error::failed)?).map_err(failed)?;
    let (stop, images) = (Stop::on_signals()?, workspace_root().join("docs/images"));
    let Some(mut demo) = Demo::start(&binaries, &stop)? else { return Ok(()) };
    let mut views = Vec::from(VIEWS.map(|(file, address, rows)| (file, address.to_owned(), rows)));
    for (file, address, rows, [since, until]) in PAST_VIEWS {
        views.push((file, format!("{address}&since={}&until={}", time_in(since)?, time_in(until)?), rows));
    }
    demo.simulate(WARM_UP, &stop)?;
    if stop.requested() {
        return Ok(());
    }

    let mut top = std::process::Command::new(&binaries.eventstream);
    top.args(["top", "--once", "--size", &format!("{COLUMNS}x{ROWS}"), "--config"]).arg(demo.config_file());
    write(&images.join("top.svg"), svg(&capture(&mut top)?))?;
    for (file, address, rows) in views {
        camera.open(&(demo.page() + &address), rows.end).map_err(failed)?;
        demo.simulate(LOADING, &stop)?;
        write(&images.join(file), camera.png(rows).map_err(failed)?)?;
    }

    demo.stop()?;
    println!("Wrote the pictures to docs/images.");
    Ok(())
}

/// Returns a future time as the web page's addresses have it.
fn time_in(seconds: u32) -> Result<String> {
    let time = capture(tool("date").args(["--utc", "--date", &format!("{seconds} seconds"), "+%FT%TZ"]))?;
    Ok(time.trim().to_owned())
}

fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, content));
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
