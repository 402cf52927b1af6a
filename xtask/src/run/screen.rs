//! Shows a single status line alongside a run's other output.
//!
//! On a terminal, each status line overwrites the previous one. In a file or pipe, only every tenth status line is
//! printed.

use std::io::{self, IsTerminal as _, Write as _};

const CLEAR_LINE: &str = "\r\x1b[K";
/// When stdout is not a terminal, print every Nth status line. The engine emits one per second.
const KEEP_EVERY: u64 = 10;

/// Prints a line of ordinary output in place of the status line.
pub fn print(line: &str) {
    write(&format!("{}{line}\n", clear()));
}

/// Prints a line of the engine's log in place of the status line.
pub fn log(line: &str) {
    write(clear());
    let _ = writeln!(io::stderr(), "{line}");
}

/// Shows the `count`-th status line.
pub fn status(line: &str, count: u64) {
    if io::stdout().is_terminal() {
        // A line that wraps cannot be overwritten.
        let columns = rustix::termios::tcgetwinsize(io::stdout()).map_or(0, |size| size.ws_col);
        let width = if columns == 0 { 79 } else { usize::from(columns) - 1 };
        write(&format!("{CLEAR_LINE}{}", line.chars().take(width).collect::<String>()));
    } else if count % KEEP_EVERY == 2 {
        // Skip the first line, which may predate the load.
        print(line);
    }
}

fn clear() -> &'static str {
    if io::stdout().is_terminal() { CLEAR_LINE } else { "" }
}

/// Writes to stdout and ignores errors. If a closed terminal stopped the relay thread, the engine would block on its
/// full pipe.
fn write(text: &str) {
    let mut stdout = io::stdout().lock();
    let _ = stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush());
}
