//! Draws the stored rate against the offered rate, as SVG.
//!
//! The background is transparent, and the colors are legible on both white and black. Lines often coincide, so each
//! has its own dashes and marker size.

use std::fmt::Write;

use super::results::Measurement;

pub const TITLE: &str = "Flows stored against flows offered";
/// Name of the first candidate, which the rows do not record.
const OURS: &str = "engine, socket";
const TEXT_COLOR: &str = "#7d8590";
/// The color, dashes and marker radius of each line.
const STYLES: [(&str, &str, u8); 3] = [("#2f81f7", "none", 8), ("#d9730d", "9 6", 5), ("#2da44e", "2 5", 2)];
/// The edges of the plot, in pixels.
const LEFT: f64 = 64.0;
const RIGHT: f64 = 616.0;
const TOP: f64 = 44.0;
const BOTTOM: f64 = 344.0;
/// Distance between grid lines, in millions of flows per second.
const STEP: f64 = 0.5;

/// The name of a candidate, and its offered and stored rates.
type Line<'a> = (&'a str, Vec<(f64, f64)>);

/// Returns the chart, or `None` if no measurement has both rates.
pub fn render(measurements: &[Measurement]) -> Option<String> {
    let lines = lines(measurements);
    let highest = lines.iter().flat_map(|(_, points)| points).map(|(offered, _)| *offered).reduce(f64::max)?;
    // A measured rate can be slightly above the requested one, which must not add a grid line.
    let steps = (0.99 * highest / STEP).ceil().max(1.0);
    let x = |rate: f64| LEFT + (RIGHT - LEFT) * rate / (steps * STEP);
    let y = |rate: f64| BOTTOM - (BOTTOM - TOP) * rate / (steps * STEP);
    let (center, middle) = ((LEFT + RIGHT) / 2.0, (TOP + BOTTOM) / 2.0);
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="640" height="400" viewBox="0 0 640 400" role="img"
 font-family="sans-serif" font-size="14" fill="{TEXT_COLOR}" text-anchor="middle">
<title>{TITLE}</title>
<text x="{center}" y="22" font-size="16" font-weight="bold">{TITLE}</text>
<text x="{center}" y="388">offered, million flows/s</text>
<text transform="translate(18 {middle}) rotate(-90)">stored, million flows/s</text>
<path d="M{LEFT} {BOTTOM}L{RIGHT} {TOP}" stroke="{TEXT_COLOR}"/>
"#
    );
    for rate in (0..=steps as u32).map(|step| f64::from(step) * STEP) {
        let (x, y) = (x(rate), y(rate));
        let _ = writeln!(
            svg,
            r#"<path d="M{LEFT} {y:.1}H{RIGHT}M{x:.1} {TOP}V{BOTTOM}" stroke="{TEXT_COLOR}" stroke-opacity="0.25"/>
<text x="{x:.1}" y="{BOTTOM}" dy="20">{rate}</text>
<text x="{LEFT}" y="{y:.1}" dx="-8" dy="5" text-anchor="end">{rate}</text>"#
        );
    }
    let legend = |index: usize, name: &str| {
        let y = TOP + 18.0 + 22.0 * index as f64;
        format!(
            r#"<path d="M78 {y}h40"/><text x="126" y="{y}" dy="5" text-anchor="start" stroke="none" fill="{TEXT_COLOR}">{name}</text>"#
        )
    };
    let _ = writeln!(svg, r#"<g stroke="{TEXT_COLOR}">{}</g>"#, legend(0, "no loss"));
    for (index, ((name, points), (color, dashes, radius))) in lines.iter().zip(STYLES.iter().cycle()).enumerate() {
        let _ = writeln!(svg, r#"<g stroke="{color}" stroke-width="2.5" stroke-dasharray="{dashes}" fill="none">"#);
        let mut path = String::new();
        for (x, y) in points.iter().map(|(offered, stored)| (x(*offered), y(*stored))) {
            let _ = write!(path, "{x:.1},{y:.1} ");
            let _ = writeln!(svg, r#"<circle cx="{x:.1}" cy="{y:.1}" r="{radius}" stroke-dasharray="none"/>"#);
        }
        let _ = writeln!(svg, "<polyline points=\"{}\"/>\n{}\n</g>", path.trim_end(), legend(index + 1, name));
    }
    Some(svg + "</svg>\n")
}

fn lines(measurements: &[Measurement]) -> Vec<Line<'_>> {
    let mut lines: Vec<Line<'_>> = Vec::new();
    for measurement in measurements {
        let rows = |metric: &'static str| measurement.rows.iter().filter(move |row| row.metric == metric);
        let pairs = || rows("offered rate").zip(rows("stored rate"));
        let ours = pairs().next().map(|(offered, stored)| (OURS, (offered.ours.median, stored.ours.median)));
        let theirs = pairs().filter_map(|(offered, stored)| {
            Some((offered.baseline.as_str(), (offered.against?.theirs.median, stored.against?.theirs.median)))
        });
        for (name, point) in ours.into_iter().chain(theirs) {
            match lines.iter_mut().find(|(known, _)| *known == name) {
                Some((_, points)) => points.push(point),
                None => lines.push((name, vec![point])),
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::tests::measurement;
    use crate::row::{Better, Row};

    #[test]
    fn each_measured_candidate_gets_a_line() {
        let case = |offered: f64, ours: f64| {
            let row = |metric, ours, peer, theirs: &[f64]| {
                Row::of_rounds(("c", metric, ""), &[ours], peer, theirs, Better::More)
            };
            let all = [offered];
            let rows = [("offered rate", offered), ("stored rate", ours)]
                .map(|(metric, ours)| [row(metric, ours, "missing", &[]), row(metric, ours, "peer", &all)]);
            Measurement { rows: rows.concat(), ..Measurement::default() }
        };
        let other = measurement("a", "Monday", 1.0, &[("peer", &[2.0])]);
        let svg = render(&[case(1.0, 1.0), case(2.0, 1.0), other.clone()]).unwrap();
        let lines: Vec<&str> = svg.lines().filter_map(|line| line.strip_prefix("<polyline points=")).collect();
        assert_eq!(lines, [r#""340.0,194.0 616.0,194.0"/>"#, r#""340.0,194.0 616.0,44.0"/>"#]);
        assert_eq!(render(&[other]), None);
    }
}
